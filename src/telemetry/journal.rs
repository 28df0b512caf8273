//! Logging to the journal: when it is used, and in which format.
//!
//! `tracing-journald` builds the entries. It sends them on the thread that emits the event, and
//! sending blocks while the journal's queue is full: a stalled `systemd-journald` would stop the
//! node. So each event is captured, and an output thread passes it to `tracing-journald`.

use std::fmt;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::sync::{Arc, OnceLock};

use tracing::field::{Field, Value, Visit};
use tracing::{Event, Metadata, Subscriber};
use tracing_journald::{Priority, PriorityMappings};
use tracing_subscriber::Registry;
use tracing_subscriber::layer::{Context, Layer, Layered, SubscriberExt as _};

use super::queue::Queue;

/// Where the journal listens.
const SOCKET: &str = "/run/systemd/journal/socket";
/// The maximum number of fields of an event that are sent; further fields are dropped.
const MAX_FIELDS: usize = 32;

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
        self.queue.push_work(captured.bytes(), move || {
            match connect_once(&subscriber) {
                // `tracing-journald` does not report that the journal is not listening.
                Some(subscriber) if may_listen() => {
                    captured.emit_to(subscriber);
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

/// A copy of an event that another thread can emit later.
struct CapturedEvent {
    metadata: &'static Metadata<'static>,
    values: Vec<(Field, String)>,
}

impl CapturedEvent {
    fn of(event: &Event<'_>) -> Self {
        let mut captured = Self {
            metadata: event.metadata(),
            values: Vec::with_capacity(8),
        };
        event.record(&mut captured);
        captured
    }

    /// The approximate size in memory.
    fn bytes(&self) -> usize {
        let values = self.values.iter().map(|(_, value)| value.len());
        size_of::<Self>() + values.sum::<usize>()
    }

    fn emit_to(&self, subscriber: &impl Subscriber) {
        let Some((first, _)) = self.values.first() else {
            return;
        };
        let mut values: [(&Field, Option<&dyn Value>); MAX_FIELDS] = [(first, None); MAX_FIELDS];
        for (slot, (field, value)) in values.iter_mut().zip(&self.values) {
            *slot = (field, Some(value as &dyn Value));
        }
        let values = self.metadata.fields().value_set(&values);
        subscriber.event(&Event::new(self.metadata, &values));
    }
}

impl Visit for CapturedEvent {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.values.push((field.clone(), value.to_owned()));
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.values.push((field.clone(), format!("{value:?}")));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Mutex;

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

    /// Every event that a subscriber gets, as text.
    struct Received(Arc<Mutex<Vec<String>>>);

    impl<S: Subscriber> Layer<S> for Received {
        fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
            let captured = CapturedEvent::of(event);
            let fields = captured.values.iter();
            let fields: String = fields.map(|(f, value)| format!("{f}={value} ")).collect();
            let (level, target) = (captured.metadata.level(), captured.metadata.target());
            self.0
                .lock()
                .unwrap()
                .push(format!("{level} {target} {fields}"));
        }
    }

    #[test]
    fn an_event_that_was_kept_is_emitted_as_it_was() {
        struct Again(Received);
        impl<S: Subscriber> Layer<S> for Again {
            fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
                let received = Received(Arc::clone(&self.0.0));
                CapturedEvent::of(event).emit_to(&tracing_subscriber::registry().with(received));
            }
        }
        let received = Arc::<Mutex<Vec<String>>>::default();
        let both = tracing_subscriber::registry()
            .with(Received(Arc::clone(&received)))
            .with(Again(Received(Arc::clone(&received))));
        tracing::subscriber::with_default(both, || {
            let none: Option<u64> = None;
            tracing::warn!(target: "aspen::x", A_TEXT = "a b", A_NUMBER = 7, NONE = none, "Hello {}", 1);
        });
        let received = received.lock().unwrap();
        assert_eq!(
            received[0],
            "WARN aspen::x message=Hello 1 A_TEXT=a b A_NUMBER=7 "
        );
        assert_eq!(received[0], received[1]);
    }
}
