//! Tests of the log as a whole.

#![allow(clippy::unwrap_used, clippy::expect_used)]

use super::*;
use std::fs;
use std::process::{Command, Stdio};

use super::testing::{Buffer, json_of, untimed};

#[test]
fn the_filter_decides_by_level_and_target_and_can_be_replaced_while_running() {
    let kept = Buffer::default();
    let writer = kept.clone();
    let main = text_output(move || writer.clone(), false);
    let filter = log_filter::parse("warn,aspen::raft=info").unwrap();
    let (subscriber, handle) = assemble(filter, main, None).unwrap();
    let emit = |when: &str| {
        tracing::info!(target: "aspen::raft", "{when} raft");
        tracing::info!(target: "aspen::http", "{when} http");
        tracing::debug!(target: "aspen::http", "{when} detail");
    };
    tracing::subscriber::with_default(subscriber, || {
        emit("before");
        handle.set_filter("debug,aspen::raft=off").unwrap();
        emit("after");
        handle.set_filter("inof").unwrap_err();
        emit("still");
    });
    assert_eq!(
        untimed(&kept.text()),
        [
            " INFO aspen::raft: before raft",
            " INFO aspen::http: after http",
            "DEBUG aspen::http: after detail",
            " INFO aspen::http: still http",
            "DEBUG aspen::http: still detail",
        ]
    );
}

#[test]
fn json_is_one_object_a_line_with_every_field() {
    let objects = json_of(|| {
        events::storage_initialized(crate::config::values::Backend::Sqlite);
        tracing::info!(target: "aspen", ASPEN_KEYS = 7_u64, "two\nlines");
    });
    assert_eq!(objects.len(), 2);
    assert_eq!(objects[0]["level"], "INFO");
    assert_eq!(objects[0]["target"], "aspen::raft");
    assert_eq!(
        objects[0]["fields"],
        serde_json::json!({
            "message": "Storage backend initialized: sqlite",
            "MESSAGE_ID": events::STORAGE_INITIALIZED,
            "ASPEN_EVENT": "STORAGE_INITIALIZED",
            "ASPEN_STORAGE": "sqlite",
        })
    );
    assert_eq!(objects[1]["fields"]["message"], "two\nlines");
    assert_eq!(objects[1]["fields"]["ASPEN_KEYS"], 7);
}

/// Logs an error that has a source, as a field.
pub(super) fn log_error_with_source() {
    let error = TelemetryError::File {
        path: "node.log".into(),
        source: io::Error::other("the reason"),
    };
    let error: &dyn Error = &error;
    tracing::warn!(target: "aspen", MESSAGE_ID = "0", error, is_kept = true, "Failed");
}

#[test]
fn json_has_an_error_with_what_caused_it() {
    let kept = Buffer::default();
    let writer = kept.clone();
    let subscriber = tracing_subscriber::registry()
        .with(reload::Layer::new(log_filter::parse("info").unwrap()).0)
        .with(json_output(move || writer.clone()));
    tracing::subscriber::with_default(subscriber, log_error_with_source);
    let line: serde_json::Value = serde_json::from_str(&kept.text()).unwrap();
    let error = line["fields"]["error"].as_str().unwrap();
    assert!(error.ends_with(": the reason"), "{error}");
    assert_eq!(line["fields"]["is_kept"], true);
}

#[test]
fn the_file_gets_the_same_lines_as_the_main_output_without_colours() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.log");
    let kept = Buffer::default();
    let writer = kept.clone();
    let main = text_output(move || writer.clone(), true);
    let (subscriber, handle) =
        assemble(log_filter::parse("info").unwrap(), main, Some(&path)).unwrap();
    handle.reopen_file().unwrap();
    tracing::subscriber::with_default(subscriber, || {
        let _span = tracing::info_span!("request", number = 7).entered();
        tracing::info!(target: "aspen", rows = 3, "Hello");
        fs::rename(&path, dir.path().join("node.log.1")).unwrap();
        handle.reopen_file().unwrap();
        tracing::info!(target: "aspen", "Hello again");
    });
    let (_, queue) = handle.file.unwrap();
    queue.flush(Instant::now() + Duration::from_secs(60));
    assert!(kept.text().contains('\x1b'));
    let rotated = fs::read_to_string(dir.path().join("node.log.1")).unwrap();
    let current = fs::read_to_string(&path).unwrap();
    assert_eq!(untimed(&rotated), [" INFO aspen: Hello rows=3 number=7"]);
    assert_eq!(untimed(&current), [" INFO aspen: Hello again number=7"]);
}

#[test]
fn a_journal_that_cannot_be_reached_is_reported_and_replaced() {
    let unreachable = || Err(io::ErrorKind::NotFound.into());
    for (format, stderr_is_journal, reported) in [
        (LogFormat::Journald, false, true),
        (LogFormat::Auto, true, true),
        (LogFormat::Auto, false, false),
        (LogFormat::Text, true, false),
        (LogFormat::Json, true, false),
    ] {
        let (_output, error) = main_output(format, || stderr_is_journal, unreachable);
        assert_eq!(error.is_some(), reported, "{format:?}");
    }
}

#[test]
fn a_journal_that_can_be_reached_is_the_only_main_output() {
    let (main, error) = main_output(LogFormat::Auto, || true, || Ok(()));
    assert!(error.is_none());
    assert!(matches!(main, MainOutput::Journal));
}

#[test]
fn exit_codes_distinguish_a_wrong_filter_from_an_unwritable_file() {
    let filter = TelemetryError::from(crate::config::log_filter::parse("inof").unwrap_err());
    assert_eq!(filter.exit(), Exit::Config);
    let file = TelemetryError::File {
        path: "/var/log/aspen/node.log".into(),
        source: io::ErrorKind::PermissionDenied.into(),
    };
    assert_eq!(file.exit(), Exit::Permission);
}

/// Runs [`a_process_that_logs`] as a process of its own, since a process has one log.
fn logging_process(file: &Path) -> Command {
    let mut command = Command::new(std::env::current_exe().unwrap());
    command
        .args(["--exact", "telemetry::tests::a_process_that_logs"])
        .arg("--nocapture")
        .env("ASPEN_TEST_LOG_FILE", file)
        .env("JOURNAL_STREAM", "1:1")
        .stdout(Stdio::null());
    command
}

/// Does its work only in the process that [`logging_process`] starts.
#[test]
fn a_process_that_logs() {
    let Some(file) = std::env::var_os("ASPEN_TEST_LOG_FILE").map(PathBuf::from) else {
        return;
    };
    let options = LogSection {
        filter: "info".into(),
        format: LogFormat::Auto,
        file: Some(file),
    };
    init_section(&options).unwrap();
    events::storage_initialized(crate::config::values::Backend::Sqlite);
    tracing::info!(target: "aspen", "Going on");
    assert!(matches!(
        init_section(&options),
        Err(TelemetryError::Init(_))
    ));
    flush();
}

#[test]
fn a_log_file_on_a_full_disk_costs_one_warning() {
    let output = logging_process(Path::new("/dev/full")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let mut lines = untimed(&String::from_utf8(output.stderr).unwrap());
    // The file has a thread of its own, which notices at any time.
    lines.sort_unstable();
    assert_eq!(
        lines,
        [
            " INFO aspen: Going on",
            " INFO aspen::raft: Storage backend initialized: sqlite",
            " WARN aspen::telemetry: Cannot write to the log file /dev/full: No space left on device (os error 28); lines are missing from it until the problem is fixed",
        ]
    );
}

#[test]
fn a_log_file_that_cannot_be_opened_costs_one_warning() {
    let output = logging_process(Path::new("/nonexistent/node.log"))
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    assert_eq!(
        untimed(&String::from_utf8(output.stderr).unwrap()),
        [
            " WARN aspen::telemetry: Cannot open the log file /nonexistent/node.log; create its directory, or let the node write to it: No such file or directory (os error 2); going on without it",
            " INFO aspen::raft: Storage backend initialized: sqlite",
            " INFO aspen: Going on",
        ]
    );
}

#[test]
fn a_standard_error_that_nobody_reads_stops_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("node.log");
    let (reader, writer) = io::pipe().unwrap();
    drop(reader);
    let status = logging_process(&file).stderr(writer).status().unwrap();
    assert!(status.success(), "{status:?}");
    assert_eq!(
        untimed(&fs::read_to_string(&file).unwrap()),
        [
            " INFO aspen::raft: Storage backend initialized: sqlite",
            " INFO aspen: Going on",
        ]
    );
}

#[test]
fn an_error_of_sqlite_has_its_message_once_and_its_code() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("text.db");
    fs::write(&file, "text ".repeat(200)).unwrap();
    let connection = rusqlite::Connection::open(file).unwrap();
    let error = connection.execute_batch("VACUUM").unwrap_err();
    assert_eq!(
        Chain(&error).to_string(),
        "file is not a database: Error code 26"
    );
}
