//! The text log: to the journal with fields, or to standard error as text or
//! JSON, and also to a file if one is configured. In this module it is just "the log".
//!
//! `init_section` is called once, when the settings are known; from then on the macros of `tracing` write
//! to the log. [`events`] lists the events that an operator may want to find.
//!
//! Logging never fails, never waits and never stops the node: each output has its own queue and
//! thread, and only that thread blocks when the output is slow (`queue`). A line that cannot be
//! written is lost and counted. A warning reports the count once the output accepts lines again.
//! Call [`flush`] before the process ends.

mod captured;
pub mod counters;
pub mod events;
mod file;
mod journal;
mod queue;
pub mod rate_limit;
pub mod recent_events;
pub mod storage_failure;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod text;

use crate::config::log_filter::{self, FilterError};
use crate::config::settings::LogSection;
use crate::config::values::LogFormat;
use crate::os::exit::Exit;
use crate::os::panics;
use crate::os::threads::{self, NoThread};
use file::{StandardStream, TextLogFile};
use queue::Queue;
use std::backtrace::{Backtrace, BacktraceStatus};
use std::error::Error;
use std::fmt;
use std::io::{self, IsTerminal, Write as _};
use std::panic::PanicHookInfo;
use std::path::{Path, PathBuf};
use std::sync::mpsc::channel;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
pub use text::{visible, visible_json, visible_lines};
use tracing::Subscriber;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{Layer, Layered, SubscriberExt};
use tracing_subscriber::util::{SubscriberInitExt, TryInitError};
use tracing_subscriber::{Registry, fmt as lines, reload};

/// The longest wait for the log's readers when the process ends, and for the disk when the log file
/// is opened. A responsive reader needs a fraction of this time.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// The queues of this process's log outputs.
static OUTPUTS: OnceLock<Vec<Queue>> = OnceLock::new();

/// Why the log cannot be set up or changed.
#[derive(Debug, thiserror::Error)]
pub enum TelemetryError {
    /// The filter is invalid.
    #[error(transparent)]
    Filter(#[from] FilterError),
    /// The log file could not be opened.
    #[error("Cannot open the log file {path}; {}", file_advice(source))]
    File {
        /// The log file.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// The process has a log already: `init_section` was called twice.
    #[error("Cannot set up the log; please report this as a bug")]
    Init(#[source] TryInitError),
    /// The thread of an output could not be started.
    #[error(transparent)]
    Thread(#[from] NoThread),
    /// The subscriber that holds the filter no longer exists.
    #[error("Cannot change the log filter; restart the node to change it")]
    Reload(#[source] reload::Error),
}

fn file_advice(error: &io::Error) -> &'static str {
    use io::ErrorKind::{NotFound, PermissionDenied, ReadOnlyFilesystem};
    match error.kind() {
        NotFound | PermissionDenied | ReadOnlyFilesystem => {
            "create its directory, or let the node write to it"
        }
        _ => "check that log.file names a file, on a disk that works",
    }
}

impl TelemetryError {
    /// The exit code for this error.
    #[must_use]
    pub fn exit(&self) -> Exit {
        match self {
            Self::Filter(_) => Exit::Config,
            Self::File { source, .. } => Exit::of_io(source),
            Self::Thread(_) => Exit::Io,
            Self::Init(_) | Self::Reload(_) => Exit::Software,
        }
    }
}

/// A duration in whole milliseconds, the unit of logs, settings and answers.
#[must_use]
pub fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// An error and what caused it, in one line: `Display` of an error never
/// repeats its source, so a log line needs both.
#[derive(Clone, Copy, Debug)]
pub struct Chain<'a>(pub &'a (dyn Error + 'static));

impl fmt::Display for Chain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        let mut previous = format!(": {}", self.0);
        for source in std::iter::successors(self.0.source(), |&error| error.source()) {
            // rustls appends a link for programmers when a peer is killed.
            let text = source.to_string();
            let text = text.split(": https://docs.rs/").next().unwrap_or_default();
            // rusqlite repeats its message after the error code.
            write!(f, ": {}", text.trim_suffix(&previous))?;
            previous = format!(": {text}");
        }
        Ok(())
    }
}

/// What can be changed about the log while the node runs. Clones change the same log.
#[derive(Clone)]
pub struct LoggingHandle {
    filter: reload::Handle<Targets, Registry>,
    file: Option<(Arc<TextLogFile>, Queue)>,
}

impl LoggingHandle {
    /// Replaces the filter at once.
    ///
    /// # Errors
    ///
    /// When the filter is invalid; the previous filter stays.
    pub fn set_filter(&self, filter: &str) -> Result<(), TelemetryError> {
        let filter = log_filter::parse(filter)?;
        self.filter.reload(filter).map_err(TelemetryError::Reload)
    }

    /// Reopens the log file by name, after it has been rotated or a problem with it has been fixed.
    /// Does nothing if no file is configured. Waits for the disk for a second at most.
    ///
    /// # Errors
    ///
    /// When the file cannot be opened; the file that was open stays in use. Also when the second
    /// has passed; the file may then still be opened later.
    pub fn reopen_file(&self) -> Result<(), TelemetryError> {
        let Some((file, queue)) = &self.file else {
            return Ok(());
        };
        let (done, opened) = channel();
        let opening = Arc::clone(file);
        queue.run(move || {
            // The receiver is gone if the disk took too long.
            let _ = done.send(opening.reopen());
        });
        let timed_out = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "its disk hangs"));
        let opened = opened
            .recv_timeout(OUTPUT_TIMEOUT)
            .unwrap_or_else(timed_out);
        opened.map_err(|source| TelemetryError::File {
            path: file.path().to_owned(),
            source,
        })
    }
}

/// Whether `init_section` has succeeded in this process.
#[must_use]
pub fn is_set_up() -> bool {
    OUTPUTS.get().is_some()
}

/// Waits, for a limited time, until all logged lines are written. Call this before the process
/// ends, or its last lines may be missing.
pub fn flush() {
    let end = Instant::now() + OUTPUT_TIMEOUT;
    for output in OUTPUTS.get().into_iter().flatten() {
        output.flush(end);
    }
}

/// Like `flush`, but skips an output that is still stalled since an earlier flush timed out. Call
/// this before an operation is reported as done, because an operator or a script may then search
/// for the operation's log lines.
pub fn flush_unless_stuck() {
    let end = Instant::now() + OUTPUT_TIMEOUT;
    for output in OUTPUTS.get().into_iter().flatten() {
        output.flush_unless_stuck(end);
    }
}

/// Calls [`flush`] when it is dropped.
#[derive(Debug)]
pub struct FlushOnDrop;

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        flush();
    }
}

/// Prints a fatal error to standard error, for a process that has not set up its log. Waits a
/// second at most for a slow reader, unless no thread can be started. If standard error goes to the
/// journal, each line begins with its priority, as in `sd-daemon(3)`. Control characters are
/// escaped: the error may hold text from elsewhere, such as a node that `aspenctl` asked.
pub fn print_failure(program: &str, error: &(dyn Error + 'static)) {
    let priority = if journal::is_stderr() { "<3>" } else { "" };
    let text = format!("{program}: {}", Chain(error));
    let text: String = text
        .lines()
        .map(|line| format!("{priority}{}\n", visible(line)))
        .collect();
    let (done, printed) = channel();
    let print = {
        let text = text.clone();
        move || {
            let _ = io::stderr().write_all(text.as_bytes());
            let _ = done.send(());
        }
    };
    match threads::start("log", print) {
        Ok(_) => drop(printed.recv_timeout(OUTPUT_TIMEOUT)),
        // A lack of threads may be the very error to print.
        Err(_) => drop(io::stderr().write_all(text.as_bytes())),
    }
}

/// Whether the log is text on standard error. That folds each message into one line, from which no
/// setting or command can be copied.
pub fn folds_lines(settings: &LogSection) -> bool {
    let (main, _) = main_output(settings.format, journal::is_stderr, journal::check_socket);
    matches!(main, MainOutput::Text)
}

/// Sets up the log of this process.
///
/// A journal that cannot be reached is replaced by text on standard error, and a
/// log file that cannot be opened is left out until [`LoggingHandle::reopen_file`]; each
/// of them is logged as a warning. Panics are logged too.
///
/// # Errors
///
/// When the filter is invalid, the process has a log already, or the system cannot start a thread.
pub fn init_section(settings: &LogSection) -> Result<LoggingHandle, TelemetryError> {
    let filter = log_filter::parse(&settings.filter)?;
    let (main, journal_error) =
        main_output(settings.format, journal::is_stderr, journal::check_socket);
    let (main, main_queue) = start_main_output(main)?;
    // Standard error has every line already, unless the journal is asked for by name.
    let file = settings.file.as_deref().filter(|path| {
        let is_stderr = StandardStream::named(path) == Some(StandardStream::Error);
        !is_stderr || settings.format == LogFormat::Journald && !journal::is_stderr()
    });
    let (subscriber, handle) = assemble(filter, main, file)?;
    let opened = handle.reopen_file();
    subscriber.try_init().map_err(TelemetryError::Init)?;
    let file_queue = handle.file.as_ref().map(|(_, queue)| queue.clone());
    // The file is flushed first, because its errors add lines to the main output.
    let outputs = file_queue.into_iter().chain([main_queue]).collect();
    // This is the first call: otherwise `try_init` would have failed.
    let _ = OUTPUTS.set(outputs);
    panics::report_with(log_panic);

    if let Some(error) = journal_error {
        tracing::warn!(
            target: "aspen::telemetry",
            "Cannot reach the journal: {error}; logging to standard error instead",
        );
    }
    if let (Err(error), Some(path)) = (opened, &settings.file) {
        tracing::warn!(
            target: "aspen::telemetry",
            MESSAGE_ID = events::LOG_FILE_UNAVAILABLE,
            ASPEN_LOG_FILE = %path.display(),
            "{}; going on without it",
            Chain(&error),
        );
    }
    Ok(handle)
}

/// Logs a panic. It is not written directly to standard error, because a slow reader would then
/// block the panicking thread.
fn log_panic(panic: &PanicHookInfo<'_>) {
    let backtrace = Backtrace::capture();
    let backtrace = match backtrace.status() {
        BacktraceStatus::Captured => format!("\n{backtrace}"),
        _ => String::new(),
    };
    let thread = std::thread::current();
    tracing::error!(
        target: "aspen",
        MESSAGE_ID = events::PANICKED,
        "Thread {}: {panic}; please report this as a bug{backtrace}",
        thread.name().unwrap_or("without a name"),
    );
    if panics::is_ending() {
        flush();
    }
}

/// The part of the subscriber that filters, on which the outputs are stacked.
type Filtered = Layered<reload::Layer<Targets, Registry>, Registry>;
type OutputLayer = Box<dyn Layer<Filtered> + Send + Sync>;

/// Builds the subscriber, and starts the thread of the log file. The file is not opened yet.
fn assemble(
    filter: Targets,
    main: OutputLayer,
    file: Option<&Path>,
) -> Result<(impl Subscriber + Send + Sync + use<>, LoggingHandle), NoThread> {
    let (filter, filter_handle) = reload::Layer::new(filter);
    let file = file.map(|path| {
        let file = Arc::new(TextLogFile::new(path));
        let writer = Arc::clone(&file);
        let queue = Queue::start("the log file", "log-file", move |line| {
            writer.write(line);
            // The file counts and reports its lost lines itself.
            true
        })?;
        Ok((file, queue))
    });
    let handle = LoggingHandle {
        filter: filter_handle,
        file: file.transpose()?,
    };
    let file = handle.file.clone();
    let file = file.map(|(_, queue)| text_output(move || queue.clone(), false));
    let outputs = [main, recent_events::RecentEventsLayer.boxed()]
        .into_iter()
        .chain(file);
    let outputs: Vec<OutputLayer> = outputs.collect();
    let subscriber = tracing_subscriber::registry().with(filter).with(outputs);
    Ok((subscriber, handle))
}

/// The main output of the log, and its format.
#[derive(Debug)]
enum MainOutput {
    Journal,
    Text,
    Json,
}

/// Chooses the main output. Also returns the error if the journal is wanted but unreachable.
fn main_output(
    format: LogFormat,
    stderr_is_journal: impl FnOnce() -> bool,
    check_journal: impl FnOnce() -> io::Result<()>,
) -> (MainOutput, Option<io::Error>) {
    let wants_journal = match format {
        LogFormat::Json => return (MainOutput::Json, None),
        LogFormat::Text => false,
        LogFormat::Journald => true,
        LogFormat::Auto => stderr_is_journal(),
    };
    match wants_journal.then(check_journal) {
        Some(Ok(())) => (MainOutput::Journal, None),
        checked => (MainOutput::Text, checked.and_then(Result::err)),
    }
}

/// Starts the thread of the main output.
fn start_main_output(main: MainOutput) -> Result<(OutputLayer, Queue), NoThread> {
    let to_stderr = || {
        // If the reader has closed the pipe, the line counts as lost and the node keeps running.
        Queue::start("standard error", "log", |line| {
            io::stderr().write_all(line).is_ok()
        })
    };
    Ok(match main {
        MainOutput::Journal => {
            // This closure is never called: `JournalLayer` queues each entry with its own function
            // to send it.
            let queue = Queue::start("the journal", "log", |_| true)?;
            (journal::JournalLayer::new(queue.clone()).boxed(), queue)
        }
        MainOutput::Text => {
            let queue = to_stderr()?;
            let writer = queue.clone();
            let output = text_output(move || writer.clone(), stderr_has_colours());
            (output, queue)
        }
        MainOutput::Json => {
            let queue = to_stderr()?;
            let writer = queue.clone();
            (json_output(move || writer.clone()), queue)
        }
    })
}

/// Colours only on a terminal, and only if the user has not opted out (<https://no-color.org>).
fn stderr_has_colours() -> bool {
    let declined = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    io::stderr().is_terminal() && !declined
}

/// Lines of text. Errors of the writer are dropped: `tracing-subscriber` would report them on
/// standard error, and panic if standard error itself has failed.
fn text_output<W>(writer: W, colours: bool) -> OutputLayer
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    lines::layer()
        .event_format(text::TextFormatter)
        .fmt_fields(text::TextFormatter)
        .with_ansi(colours)
        .with_writer(writer)
        .log_internal_errors(false)
        .boxed()
}

/// One JSON object per line. Errors of the writer are dropped, as for text.
fn json_output<W>(writer: W) -> OutputLayer
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    lines::layer()
        .json()
        .map_event_format(captured::FormatCaptured)
        .with_writer(writer)
        .log_internal_errors(false)
        .boxed()
}

#[cfg(test)]
mod tests;
