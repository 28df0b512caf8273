//! Tells a node that is busy from one that hangs.
//!
//! A node may need an hour until its response begins: for a backup it reads all its data. A stopped
//! process, or a machine that has lost power, is just as silent. So whenever a read times out, the
//! client asks `/livez` on another connection, and goes on waiting only if that is answered.

use std::fmt;
use std::time::{Duration, Instant};

use ureq::unversioned::transport::{Buffers, ConnectionDetails, Connector, NextTimeout, Transport};
use ureq::{Agent, Error, Timeout};

/// The longest silence of a live node in the middle of a response. A node waits equally long for a
/// client that stops reading a backup.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The error of a request that has timed out while its node answered the probes.
#[derive(Debug)]
pub(super) struct Busy;

impl fmt::Display for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("no answer in time, although the node runs")
    }
}

impl std::error::Error for Busy {}

/// Makes connections outlast their per-read timeout while their node answers the probes of this
/// agent.
#[derive(Debug)]
pub(crate) struct WhileAlive(pub(super) Agent);

impl<T: Transport> Connector<T> for WhileAlive {
    type Out = Probed<T>;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        connected: Option<T>,
    ) -> Result<Option<Self::Out>, Error> {
        let scheme = details.uri.scheme_str().unwrap_or_default();
        let address = details.uri.authority().map_or("", |it| it.as_str());
        Ok(connected.map(|transport| Probed {
            transport,
            agent: self.0.clone(),
            url: format!("{scheme}://{address}/livez"),
        }))
    }
}

#[derive(Debug)]
pub(crate) struct Probed<T> {
    transport: T,
    agent: Agent,
    url: String,
}

impl<T: Transport> Transport for Probed<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.transport.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        self.transport.transmit_output(amount, timeout)
    }

    fn await_input(&mut self, mut timeout: NextTimeout) -> Result<bool, Error> {
        let limit = match timeout.reason {
            Timeout::RecvResponse => *timeout.after,
            _ => IDLE_TIMEOUT.min(*timeout.after),
        };
        let began = Instant::now();
        let left = || limit.saturating_sub(began.elapsed());
        let (mut is_alive, mut is_busy) = (true, false);
        loop {
            timeout.after = left().into();
            match self.transport.await_input(timeout) {
                Err(Error::Timeout(Timeout::PerRead)) if is_alive => {}
                Err(Error::Timeout(_)) if is_busy => return Err(std::io::Error::other(Busy).into()),
                result => return result,
            }
            let silence_timeout = timeout
                .per_read
                .map(|silence_timeout| left().min(*silence_timeout));
            let probe = self
                .agent
                .get(&self.url)
                .config()
                .timeout_global(silence_timeout);
            // Any status will do: it may be that of a proxy.
            is_alive = probe.build().call().is_ok();
            // A probe that the limit has cut short proves nothing.
            is_busy = is_alive || is_busy && left().is_zero();
            if !is_alive {
                // The response may have arrived during the probe.
                timeout.per_read = Some(Duration::from_millis(1).into());
            }
        }
    }

    fn is_open(&mut self) -> bool {
        self.transport.is_open()
    }
}
