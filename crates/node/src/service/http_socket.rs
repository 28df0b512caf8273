//! The API's listening socket. A single node passes it to its next process through systemd's
//! descriptor store, so that a restart delays new connections and refuses none.
//!
//! systemd holds the socket only from a clean stop to the next start, and closes it if no start
//! follows. So a node that fails refuses connections, and does not let them wait. And the unit of
//! an earlier release, whose program binds the port itself, has no store and does not take it.
//!
//! A socket keeps the IP filter and the network namespace under which it was made. So it is passed on
//! only if the unit's settings for those have not changed since this process started.
//!
//! Without D-Bus, the node cannot ask systemd for those settings, so every restart makes a new socket. A socket
//! that is passed on may escape systemd's IP accounting.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{Shutdown, shutdown};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;

use crate::http::{AppState, NodePhase};
use crate::raft::Node;
use aspen_base::os::blocking_pool::PROCESS;
use aspen_base::os::own_unit;
use aspen_base::os::systemd_notify::Notify;

/// Its name in the descriptor store.
const NAME: &str = "aspen-http";
/// How long clients wait for a start. After that they are better served by 503 with its progress.
const LONGEST_DELAY: Duration = Duration::from_secs(2);
/// How often the start is checked meanwhile.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long systemd may take to report the unit's settings.
const QUERY_TIME: Duration = Duration::from_secs(10);

/// A socket that listens, and accepts nothing yet.
pub(super) struct HttpSocket {
    pub(super) listener: TcpListener,
    is_inherited: bool,
}

impl HttpSocket {
    /// Takes the socket of the process before, if there is one.
    pub(super) fn inherit(notify: &Notify) -> Option<std::net::TcpListener> {
        notify.take_stored(NAME).map(Into::into)
    }

    /// Goes on with the `inherited` socket if that has the `address`, and else binds a new one.
    pub(super) async fn open(
        address: SocketAddr,
        inherited: Option<std::net::TcpListener>,
    ) -> io::Result<Self> {
        let (listener, is_inherited) = match inherited {
            Some(old) if old.local_addr().is_ok_and(|old| old == address) => {
                old.set_nonblocking(true)?;
                (TcpListener::from_std(old)?, true)
            }
            old => {
                // This frees the port even if systemd has not closed its descriptor yet.
                let _ = old.map(|old| shutdown(old.as_raw_fd(), Shutdown::Both));
                (TcpListener::bind(address).await?, false)
            }
        };
        Ok(Self {
            listener,
            is_inherited,
        })
    }

    /// A second descriptor for the next process; `None` if there is no store to pass it through.
    pub(super) fn for_next_process(&self, notify: &Notify) -> io::Result<Option<SocketToPass>> {
        if !notify.has_store() {
            return Ok(None);
        }
        Ok(Some(SocketToPass {
            descriptor: self.listener.as_fd().try_clone_to_owned()?,
            settings_at_start: tokio::spawn(network_settings()),
        }))
    }

    /// The listener, once it is time to accept connections.
    pub(super) async fn wait_before_accepting(self, app: &AppState) -> TcpListener {
        let started = async {
            while self.is_inherited && !matches!(app.phase(), NodePhase::Serving(_)) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(LONGEST_DELAY, started).await;
        self.listener
    }
}

/// Whether the clients of `node` should wait for its next process. Those of a cluster need the
/// refusal: it sends them to another node.
pub(super) fn is_single_node(node: &Node) -> bool {
    let status = node.status();
    status.members.len() == 1 && status.membership == "voter"
}

/// A descriptor of the listening socket, which the next process may get.
pub(super) struct SocketToPass {
    descriptor: OwnedFd,
    settings_at_start: JoinHandle<Option<BTreeSet<String>>>,
}

impl SocketToPass {
    /// Leaves the socket to the next process, or closes it if that process may have other network settings.
    pub(super) async fn pass(self, notify: &Notify) {
        let at_start = self.settings_at_start.await.ok().flatten();
        if at_start.is_some() && at_start == network_settings().await {
            notify.store(NAME, &self.descriptor);
        }
    }
}

/// `None` if the settings are unknown. Outside a system service, there are none.
async fn network_settings() -> Option<BTreeSet<String>> {
    let query = PROCESS.run(|| match own_unit::enclosing_service() {
        Some(service) => own_unit::network_settings(service),
        None => Some(BTreeSet::new()),
    });
    tokio::time::timeout(QUERY_TIME, query).await.ok()?.ok()?
}
