//! How long a node may be silent in the middle of an answer.
//!
//! Before an answer begins, a node may need an hour: for a backup it reads all its data. After that
//! it sends continuously. A machine that has lost power sends nothing more, and only this silence
//! shows that it is gone.

use std::time::Duration;

use ureq::Timeout;
use ureq::unversioned::transport::{Buffers, ConnectionDetails, Connector, NextTimeout, Transport};

/// The longest silence. A node waits equally long for a client that stops reading a backup.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes a connection fail when a node is silent in the middle of an answer.
#[derive(Debug)]
pub(super) struct IdleTimeout;

impl<T: Transport> Connector<T> for IdleTimeout {
    type Out = WithIdleTimeout<T>;

    fn connect(
        &self,
        _: &ConnectionDetails<'_>,
        connected: Option<T>,
    ) -> Result<Option<Self::Out>, ureq::Error> {
        Ok(connected.map(WithIdleTimeout))
    }
}

#[derive(Debug)]
pub(super) struct WithIdleTimeout<T>(T);

impl<T: Transport> Transport for WithIdleTimeout<T> {
    fn buffers(&mut self) -> &mut dyn Buffers {
        self.0.buffers()
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), ureq::Error> {
        self.0.transmit_output(amount, timeout)
    }

    fn await_input(&mut self, mut timeout: NextTimeout) -> Result<bool, ureq::Error> {
        // Until the response headers have arrived, the client's own timeout applies.
        if timeout.reason != Timeout::RecvResponse {
            timeout.per_read = Some(IDLE_TIMEOUT.into());
        }
        self.0.await_input(timeout)
    }

    fn is_open(&mut self) -> bool {
        self.0.is_open()
    }
}
