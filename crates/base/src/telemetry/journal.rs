//! Logging to the journal: when it is used, and in which format.
//!
//! `tracing-journald` builds the entries. It sends them on the thread that emits the event, and
//! sending blocks while the journal's queue is full: a stalled `systemd-journald` would stop the
//! node. So each event is captured, and an output thread passes it to `tracing-journald`.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, OnceLock};

use tracing::{Event, Subscriber};
use tracing_journald::{Priority, PriorityMappings};
use tracing_subscriber::Registry;
use tracing_subscriber::layer::{Context, Layer, Layered, SubscriberExt as _};

use super::captured::CapturedEvent;
use super::queue::Queue;

/// Where the journal listens.
const SOCKET: &str = "/run/systemd/journal/socket";

/// Whether standard error is the stream that systemd connected to the journal.
///
/// `JOURNAL_STREAM` alone proves nothing: it is inherited by children whose
/// standard error goes elsewhere. See systemd.exec(5).
pub(super) fn is_stderr() -> bool {
    let Ok(stderr) = nix::sys::stat::fstat(io::stderr()) else {
        return false;
    };
    std::env::var("JOURNAL_STREAM")
        .is_ok_and(|stream| is_same_file(&stream, stderr.st_dev, stderr.st_ino))
}

/// Whether `stream`, which is `DEVICE:INODE` in decimal, has this device and this inode.
fn is_same_file(stream: &str, device: u64, inode: u64) -> bool {
    stream
        .split_once(':')
        .is_some_and(|(d, i)| d.parse() == Ok(device) && i.parse() == Ok(inode))
}

/// Checks that the journal listens on its socket, even if its queue is full.
pub(super) fn check_socket() -> io::Result<()> {
    UnixDatagram::unbound()?.connect(SOCKET)
}

/// Whether the journal may be listening. The check needs a new descriptor. If none is free, returns
/// true: the entry to be sent may be the one that reports the lack of descriptors.
fn may_listen() -> bool {
    let Ok(socket) = UnixDatagram::unbound() else {
        return true;
    };
    socket.connect(SOCKET).is_ok()
}

/// The subscriber that sends captured events to the journal. It is called directly, and not through
/// a `tracing::Dispatch`: creating one would change which events the whole process logs.
type JournalSubscriber = Layered<tracing_journald::Layer, Registry>;

/// Connects to the journal. Blocks while the journal's queue is full, as sending an entry does.
///
/// `tracing-journald` must not add its prefix to field names: `MESSAGE_ID` works only under exactly
/// that name, and Aspen's other fields already begin with `ASPEN_`. `SYSLOG_IDENTIFIER` is the name
/// of the program.
fn connect() -> io::Result<JournalSubscriber> {
    let layer = tracing_journald::layer()?;
    let layer = layer
        .with_field_prefix(None)
        .with_priority_mappings(PriorityMappings {
            error: Priority::Error,
            warn: Priority::Warning,
            info: Priority::Informational,
            debug: Priority::Debug,
            trace: Priority::Debug,
        });
    Ok(tracing_subscriber::registry().with(layer))
}

/// Passes each event to the thread of `queue`, which sends it to the journal. Spans are left out:
/// Aspen has none.
pub(super) struct JournalLayer {
    queue: Queue,
    subscriber: Arc<OnceLock<JournalSubscriber>>,
}

impl JournalLayer {
    pub(super) fn new(queue: Queue) -> Self {
        let subscriber = Arc::default();
        Self { queue, subscriber }
    }
}

impl<S: Subscriber> Layer<S> for JournalLayer {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        let (captured, subscriber) = (CapturedEvent::of(event), Arc::clone(&self.subscriber));
        self.queue.push_work(captured.bytes, move || {
            match connect_once(&subscriber) {
                // `tracing-journald` does not report that the journal is not listening.
                Some(subscriber) if may_listen() => {
                    captured.emit(|event| subscriber.event(event));
                    true
                }
                _ => false,
            }
        });
    }
}

/// Connects on first use. If the journal is restarting, the next entry tries again.
fn connect_once(subscriber: &OnceLock<JournalSubscriber>) -> Option<&JournalSubscriber> {
    if subscriber.get().is_none() {
        let _ = subscriber.set(connect().ok()?);
    }
    subscriber.get()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fmt::Debug;
    use std::sync::Mutex;

    use tracing::field::Field;

    use super::*;

    #[test]
    fn the_journal_stream_is_compared_by_device_and_inode() {
        assert!(is_same_file("8:34567", 8, 34567));
        assert!(!is_same_file("9:34567", 8, 34567));
        assert!(!is_same_file("8:34568", 8, 34567));
        for nonsense in ["", "8", "8:", ":34567", "8:34567:1", "x:y"] {
            assert!(!is_same_file(nonsense, 8, 34567), "{nonsense:?}");
        }
    }

    /// The copy of every event, as text.
    struct Received(Arc<Mutex<String>>);

    impl<S: Subscriber> Layer<S> for Received {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let mut text = self.0.lock().unwrap();
            CapturedEvent::of(event).emit(|copy| {
                *text += &format!("{} {} ", copy.metadata().level(), copy.metadata().target());
                copy.record(&mut |field: &Field, value: &dyn Debug| {
                    *text += &format!("{field}={value:?} ");
                });
            });
        }
    }

    fn received(emit: impl FnOnce()) -> String {
        let text = Arc::<Mutex<String>>::default();
        let subscriber = tracing_subscriber::registry().with(Received(Arc::clone(&text)));
        tracing::subscriber::with_default(subscriber, emit);
        text.lock().unwrap().clone()
    }

    #[test]
    fn an_error_is_kept_with_what_caused_it() {
        let text = received(super::super::tests::log_error_with_source);
        assert!(text.contains(": the reason\" "), "{text}");
    }

    #[test]
    fn an_event_that_was_kept_is_emitted_as_it_was() {
        let text = received(|| {
            let none: Option<u64> = None;
            tracing::warn!(target: "aspen::x", A_TEXT = "a b", A_NUMBER = 7, NONE = none, "Hello {}", 1);
        });
        let expected = r#"WARN aspen::x message="Hello 1" A_TEXT="a b" A_NUMBER=7 "#;
        assert_eq!(text, expected);
    }
}
