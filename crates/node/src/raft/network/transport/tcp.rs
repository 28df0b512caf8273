//! The transport below the peer protocol: TCP, unless a test replaces it.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::{Arc, Once};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::happy_eyeballs::connect_to_any;
use crate::raft::timing::LOOK_UP_TIME;
use aspen_base::os::blocking_pool::NAMES;
use aspen_base::telemetry::events;

/// A connection.
pub trait Connection: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Connection for T {}

/// Makes connections.
pub trait Transport: Debug + Send + Sync {
    /// Connects to the first of these addresses that can be reached.
    ///
    /// # Errors
    /// When none can be reached.
    fn connect(&self, to: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Box<dyn Connection>>>;

    /// Listens on the address `on`.
    ///
    /// # Errors
    /// When the address cannot be bound.
    fn listen(&self, on: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>>;
}

/// The last addresses that each name resolved to. With them, nodes can reconnect while no name
/// server answers. An outdated address is safe: the handshake checks which node answers there.
static LAST_KNOWN: Mutex<BTreeMap<String, Vec<SocketAddr>>> = Mutex::new(BTreeMap::new());

/// Resolves `host`, which has the form `HOST:PORT`. An IP address needs no lookup. If the lookup
/// of a name fails or is slow, returns the name's last known addresses, if it has any.
pub(super) async fn resolve(host: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![address]);
    }
    resolve_with(host, |host| host.to_socket_addrs().map(Iterator::collect)).await
}

async fn resolve_with(
    host: &str,
    resolver: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let cached = LAST_KNOWN.lock().get(host).cloned();
    let lookup = look_up(host, resolver);
    let Some(cached) = cached else {
        return lookup.await;
    };
    match timeout(LOOK_UP_TIME, lookup).await {
        Ok(Ok(addresses)) => Ok(addresses),
        _ => Ok(cached),
    }
}

/// The state of a lookup: `None` while it is pending, then its result.
type LookupState = Option<Result<Vec<SocketAddr>, Arc<io::Error>>>;

/// The lookups in progress, by name.
static LOOKUPS: Mutex<BTreeMap<String, watch::Receiver<LookupState>>> = Mutex::new(BTreeMap::new());

/// Resolves a name with `resolver`, on a thread that may block. Only one lookup per name runs at a
/// time, and all callers wait for it. This limit is needed because connections are retried much
/// faster than a lookup times out. Without it, the lookups of one name that gets no response would
/// occupy every thread, and no other name could be resolved.
async fn look_up(
    host: &str,
    resolver: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
) -> io::Result<Vec<SocketAddr>> {
    let mut state = {
        let mut lookups = LOOKUPS.lock();
        // If the sender is gone, the runtime of that lookup has ended.
        let running = lookups
            .get(host)
            .filter(|state| state.has_changed().is_ok());
        match running {
            Some(state) => state.clone(),
            None => {
                let (sender, state) = watch::channel(None);
                lookups.insert(host.to_owned(), state.clone());
                tokio::spawn(run_lookup(host.to_owned(), resolver, sender));
                state
            }
        }
    };
    let finished = state.wait_for(Option::is_some).await;
    let result = finished.map_err(io::Error::other)?.clone();
    result
        .unwrap_or_else(|| Ok(Vec::new()))
        .map_err(|error| io::Error::new(error.kind(), error))
}

async fn run_lookup(
    host: String,
    resolver: impl FnOnce(&str) -> io::Result<Vec<SocketAddr>> + Send + 'static,
    sender: watch::Sender<LookupState>,
) {
    let name = host.clone();
    let joined = NAMES.run(move || resolver(&name)).await;
    let result = joined.unwrap_or_else(|error| Err(io::Error::other(error)));
    if let Ok(addresses) = &result {
        // Cache the result even if no caller waits for it any more.
        LAST_KNOWN.lock().insert(host.clone(), addresses.clone());
    }
    LOOKUPS.lock().remove(&host);
    sender.send_replace(Some(result.map_err(Arc::new)));
}

/// Accepts connections.
pub trait Listener: Send + Sync {
    /// Returns the next connection and its remote address. The future may be dropped at any time.
    ///
    /// # Errors
    /// When the system cannot accept another connection at the moment.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Connection>, SocketAddr)>>;
}

/// TCP with `TCP_NODELAY`, so that small messages are sent at once.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Tcp;

impl Transport for Tcp {
    fn connect(&self, to: Vec<SocketAddr>) -> BoxFuture<'_, io::Result<Box<dyn Connection>>> {
        async move {
            let to: Vec<_> = to.into_iter().map(address_to_dial).collect();
            configure(connect_to_any(to, TcpStream::connect).await?)
        }
        .boxed()
    }

    fn listen(&self, on: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        async move {
            let listener = TcpListener::bind(on).await?;
            Ok(Box::new(listener) as Box<dyn Listener>)
        }
        .boxed()
    }
}

/// How much data may wait unsent in the kernel. The kernel's default is megabytes, and on a slow link,
/// small requests would time out behind that much data. Data in flight does not count, so this does not
/// limit a fast link.
const MAX_UNSENT_BYTES: u32 = 32 << 10;

pub(super) fn configure(stream: TcpStream) -> io::Result<Box<dyn Connection>> {
    stream.set_nodelay(true)?;
    // Some sandboxes lack this option, and only slow links need it.
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
    Ok(Box::new(stream))
}

/// The address to connect to in place of `address`. If `ASPEN_TEST_OTHER_HOSTS` holds an address, that
/// address replaces every address that is not loopback. Tests need this, because their stored data
/// names members on hosts that they do not own. Release builds honor the variable too, because the
/// tests may run on them.
fn address_to_dial(address: SocketAddr) -> SocketAddr {
    static WARNED: Once = Once::new();
    if address.ip().is_loopback() {
        return address;
    }
    let stand_in = std::env::var("ASPEN_TEST_OTHER_HOSTS").ok();
    let Some(stand_in) = stand_in.and_then(|text| text.parse::<SocketAddr>().ok()) else {
        return address;
    };
    WARNED.call_once(|| {
        tracing::warn!(
            target: "aspen::raft",
            MESSAGE_ID = events::CONFIG_DOUBTFUL,
            ASPEN_SETTING = "ASPEN_TEST_OTHER_HOSTS",
            "ASPEN_TEST_OTHER_HOSTS is set, so this node connects to {stand_in} instead of any member \
             on another host. Unless this is a test, unset the variable and restart the node"
        );
    });
    stand_in
}

impl Listener for TcpListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Box<dyn Connection>, SocketAddr)>> {
        async move {
            let (stream, from) = TcpListener::accept(self).await?;
            Ok((configure(stream)?, from))
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
    use std::sync::mpsc::channel;
    use std::time::Duration;

    use futures_util::future::join_all;

    use super::*;

    /// Regression test: a broken connection could not be reopened while the name server was down.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_name_resolves_to_its_last_address_while_no_name_server_answers() {
        const HOST: &str = "node-1.example:7000";
        let [first, moved] = ["127.0.0.8:7000", "127.0.0.9:7000"].map(|at| at.parse().unwrap());
        let away = |_: &str| Err(io::ErrorKind::TimedOut.into());
        assert!(resolve_with(HOST, away).await.is_err());
        assert_eq!(
            resolve_with(HOST, move |_| Ok(vec![first])).await.unwrap(),
            [first]
        );
        assert_eq!(resolve_with(HOST, away).await.unwrap(), [first]);
        let (response, hangs) = channel();
        let late = move |_: &str| hangs.recv().map_err(io::Error::other);
        assert_eq!(resolve_with(HOST, late).await.unwrap(), [first]);
        response.send(vec![moved]).unwrap();
        while resolve_with(HOST, away).await.unwrap() != [moved] {}
    }

    #[tokio::test]
    async fn a_name_is_looked_up_and_an_address_is_taken_as_it_is() {
        let there: SocketAddr = "127.0.0.9:7000".parse().unwrap();
        assert_eq!(resolve("127.0.0.9:7000").await.unwrap(), [there]);
        // Only the C library's resolver knows this form, and it needs neither /etc/hosts nor DNS.
        assert!("127.9:7000".parse::<SocketAddr>().is_err());
        assert_eq!(resolve("127.9:7000").await.unwrap(), [there]);
        assert!(resolve("127.9").await.is_err());
    }

    /// Regression test: repeated lookups of a name that got no response blocked the lookups of all
    /// other names.
    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_name_without_a_response_takes_one_thread_however_often_it_is_asked_for() {
        static ASKED: AtomicU32 = AtomicU32::new(0);
        static ANSWERED: AtomicBool = AtomicBool::new(false);
        let there: SocketAddr = "127.0.0.9:7000".parse().unwrap();
        let silent = |_: &str| {
            ASKED.fetch_add(1, Ordering::Relaxed);
            while !ANSWERED.load(Ordering::Relaxed) {
                std::thread::sleep(Duration::from_millis(1));
            }
            Err(io::Error::other("no answer"))
        };
        // More lookups than there are resolver threads.
        let tries = join_all((0..20).map(|_| look_up("silent:7000", silent)));
        let other = async {
            let found = look_up("other:7000", move |_| Ok(vec![there]));
            let found = timeout(Duration::from_secs(60), found).await;
            ANSWERED.store(true, Ordering::Relaxed);
            found
        };
        let (tries, other) = tokio::join!(tries, other);
        assert_eq!(other.unwrap().unwrap(), [there]);
        assert_eq!(ASKED.load(Ordering::Relaxed), 1);
        for refused in tries {
            assert_eq!(refused.unwrap_err().to_string(), "no answer");
        }
    }
}
