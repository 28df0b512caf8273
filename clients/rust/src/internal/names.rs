//! Looks host names up, and outlasts a failure of DNS.
//!
//! ureq asks for the addresses before every request, even if it has an open connection. So the last
//! addresses of a name stay in use while lookups fail or hang. A lookup cannot be interrupted, so it
//! runs in a thread, and each name has at most one at a time.

use std::collections::HashMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::thread::Builder;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

/// How long the result of a lookup is used without another one.
const FRESH: Duration = Duration::from_secs(1);
/// How long a lookup may delay requests that have earlier addresses to use.
const REFRESH_WAIT: Duration = Duration::from_millis(100);

type Lookup = dyn Fn(&str) -> io::Result<Vec<SocketAddr>> + Send + Sync;

pub(super) struct Names {
    lookup: Box<Lookup>,
    names: Mutex<HashMap<String, Name>>,
    lookup_ended: Condvar,
}

#[derive(Default)]
struct Name {
    /// Those of the last lookup that has succeeded.
    addresses: Vec<SocketAddr>,
    /// That of the last lookup.
    error: Option<Arc<io::Error>>,
    running_since: Option<Instant>,
    ended_at: Option<Instant>,
}

impl Names {
    pub(super) fn of_system() -> Arc<Self> {
        Self::new(Box::new(|name| Ok(name.to_socket_addrs()?.collect())))
    }

    fn new(lookup: Box<Lookup>) -> Arc<Self> {
        Arc::new(Self {
            lookup,
            names: Mutex::default(),
            lookup_ended: Condvar::new(),
        })
    }

    /// The addresses of `host_and_port`. There are none if the name is not resolved within `limit`.
    pub(super) fn resolve(
        self: &Arc<Self>,
        host_and_port: &str,
        limit: Duration,
    ) -> io::Result<Vec<SocketAddr>> {
        let mut names = self.names.lock();
        let name = names.entry(host_and_port.to_owned()).or_default();
        let is_known = !name.addresses.is_empty();
        let is_fresh = is_known && name.ended_at.is_some_and(|end| end.elapsed() < FRESH);
        if !is_fresh && name.running_since.is_none() {
            match self.start_lookup(host_and_port.to_owned()) {
                Ok(()) => name.running_since = Some(Instant::now()),
                Err(error) => name.error = Some(Arc::new(error)),
            }
        }
        let wait = match name.running_since {
            Some(start) if is_known => REFRESH_WAIT.saturating_sub(start.elapsed()).min(limit / 2),
            _ => limit,
        };
        self.lookup_ended.wait_while_for(
            &mut names,
            |names| names[host_and_port].running_since.is_some(),
            wait,
        );
        let name = &names[host_and_port];
        match &name.error {
            Some(error) if name.addresses.is_empty() => {
                Err(io::Error::new(error.kind(), Arc::clone(error)))
            }
            _ => Ok(name.addresses.clone()),
        }
    }

    fn start_lookup(self: &Arc<Self>, host_and_port: String) -> io::Result<()> {
        let this = Arc::clone(self);
        let thread = Builder::new().name("aspen-lookup".to_owned());
        thread.spawn(move || {
            let result = (this.lookup)(&host_and_port);
            let mut names = this.names.lock();
            let name = names.entry(host_and_port).or_default();
            name.running_since = None;
            name.ended_at = Some(Instant::now());
            name.error = None;
            match result {
                Ok(addresses) => name.addresses = addresses,
                Err(error) => name.error = Some(Arc::new(error)),
            }
            this.lookup_ended.notify_all();
        })?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::mpsc::{Sender, channel};

    use super::*;

    const LONG: Duration = Duration::from_secs(3600);

    /// Each lookup hangs until it is sent its result.
    fn scripted() -> (Arc<Names>, Sender<io::Result<Vec<SocketAddr>>>) {
        let (results, receiver) = channel();
        let receiver = Mutex::new(receiver);
        let lookup = move |_: &str| receiver.lock().recv().map_err(io::Error::other)?;
        (Names::new(Box::new(lookup)), results)
    }

    fn port(port: u16) -> Vec<SocketAddr> {
        vec![SocketAddr::from(([127, 0, 0, 1], port))]
    }

    fn resolve_again(names: &Arc<Names>) -> Vec<SocketAddr> {
        names.names.lock().get_mut("a:1").unwrap().ended_at = None;
        names.resolve("a:1", LONG).unwrap()
    }

    #[test]
    fn the_last_addresses_are_used_until_a_lookup_succeeds() {
        let (names, results) = scripted();
        results.send(Ok(port(1))).unwrap();
        assert_eq!(names.resolve("a:1", LONG).unwrap(), port(1));
        assert_eq!(resolve_again(&names), port(1), "while the lookup hangs");
        results.send(Err(io::Error::other("no DNS"))).unwrap();
        while names.names.lock()["a:1"].error.is_none() {
            std::thread::yield_now();
        }
        assert_eq!(resolve_again(&names), port(1), "after it has failed");
        results.send(Ok(port(2))).unwrap();
        while resolve_again(&names) != port(2) {}
    }

    #[test]
    fn a_lookup_that_outlasts_one_request_serves_the_next() {
        let (names, results) = scripted();
        assert_eq!(names.resolve("a:1", Duration::ZERO).unwrap(), []);
        results.send(Ok(port(1))).unwrap();
        assert_eq!(names.resolve("a:1", LONG).unwrap(), port(1));
    }

    #[test]
    fn a_name_that_was_never_resolved_reports_the_reason() {
        let (names, results) = scripted();
        results.send(Err(io::Error::other("no DNS"))).unwrap();
        let error = names.resolve("a:1", LONG).unwrap_err();
        assert_eq!(error.to_string(), "no DNS");
    }
}
