//! Distinguishes a slow connection from a dead one: a connection fails only when no byte has arrived
//! for 6 s.
//!
//! On an idle connection, HTTP/2's pings provide those bytes. But a ping waits behind the data in all
//! buffers along the path, so a timeout on pings would close a slow link. Therefore the end that
//! receives data sends *receipts*, empty messages on a stream of their own, which show the sender that
//! the connection is alive.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt as _};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior, interval, sleep};
use tonic::{Status, Streaming};

use super::grpc::{Http2, RECEIPTS};
use super::traffic::{DATA_BYTES, Traffic};
use super::transport::tcp::Connection;

/// A ping is sent when no frame has arrived on a connection for this long.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(2);

/// hyper sends pings only with a timeout. This timeout is so long that it never matters.
pub(crate) const PING_TIMEOUT: Duration = Duration::from_secs(3600);

/// The interval of receipts, and of the checks for silence.
const TICK: Duration = Duration::from_millis(500);

/// After how many ticks without a byte the connection fails. Silence is counted in ticks and not by the
/// clock, so that a pause of this process is not blamed on the peer.
const MAX_SILENT_TICKS: u32 = 12;

/// The most that is read in one tick while a write is blocked.
const READ_AHEAD_BYTES: usize = 64 << 10;

/// Wraps `stream` so that it fails when the peer is silent. The wrapper belongs below TLS, because TLS
/// passes on only whole records, and would hide bytes that arrive slowly.
pub(crate) fn monitor(stream: Box<dyn Connection>) -> (Box<dyn Connection>, Receipts) {
    let receipts = Receipts::default();
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let monitored = Monitored {
        stream,
        receipts: receipts.clone(),
        ticks,
        silent_ticks: 0,
        unread: BytesMut::new(),
    };
    (Box::new(monitored), receipts)
}

/// The receipts that one end of a connection sends; a cheap handle.
#[derive(Clone, Default)]
pub(crate) struct Receipts {
    /// Whether data has arrived since the last receipt was sent.
    is_due: Arc<AtomicBool>,
}

impl Receipts {
    /// Sends and receives receipts on the client's end. An open stream keeps its connection open, so
    /// the stream ends when the last receiver of `users`, and so the last `Link`, is dropped.
    pub(super) async fn exchange(self, http: Http2, traffic: Traffic, users: watch::Sender<()>) {
        let unused = async move { users.closed().await };
        let outgoing = self.outgoing().take_until(unused);
        if let Ok(incoming) = http.stream(RECEIPTS, outgoing).await {
            record(incoming, traffic).await;
        }
    }

    /// Sends and receives receipts on the server's end.
    pub(crate) fn respond(
        self,
        incoming: Streaming<Bytes>,
        traffic: Traffic,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        let outgoing = self.outgoing().map(Ok);
        outgoing.take_until(record(incoming, traffic)).boxed()
    }

    fn outgoing(self) -> impl Stream<Item = Bytes> {
        stream::unfold(self, async |receipts| {
            loop {
                sleep(TICK).await;
                if receipts.is_due.swap(false, Ordering::Relaxed) {
                    return Some((Bytes::new(), receipts));
                }
            }
        })
    }
}

/// Counts each of the peer's receipts as traffic. A receipt shows that data is still on its way to the
/// peer, even after this node has written its last byte.
async fn record(mut receipts: Streaming<Bytes>, traffic: Traffic) {
    while let Ok(Some(_)) = receipts.message().await {
        traffic.record_data();
    }
}

/// A connection whose reads and writes fail once the peer has been silent for too long.
struct Monitored {
    stream: Box<dyn Connection>,
    receipts: Receipts,
    ticks: Interval,
    silent_ticks: u32,
    /// What [`Self::poll_silence`] has read ahead.
    unread: BytesMut,
}

impl Monitored {
    fn read_stream(&mut self, cx: &mut Context<'_>, to: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = to.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, to);
        let bytes = to.filled().len() - before;
        if bytes > 0 {
            self.silent_ticks = 0;
        }
        if bytes >= DATA_BYTES {
            self.receipts.is_due.store(true, Ordering::Relaxed);
        }
        result
    }

    /// Called when a read or write is blocked. Stays pending, or fails if the peer has been silent for
    /// too long.
    fn poll_silence<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        while self.ticks.poll_tick(cx).is_ready() {
            self.silent_ticks += 1;
            if self.silent_ticks > MAX_SILENT_TICKS / 2 {
                self.read_ahead(cx)?;
            }
        }
        if self.silent_ticks > MAX_SILENT_TICKS {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        Poll::Pending
    }

    /// Reads into `unread`, to find out whether the peer is really silent. h2 reads nothing while it
    /// cannot write a ping or the response to a ping, so the peer's receipts may be waiting in the
    /// socket.
    fn read_ahead(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        let mut bytes = vec![0; READ_AHEAD_BYTES];
        let mut buffer = ReadBuf::new(&mut bytes);
        if self.read_stream(cx, &mut buffer)?.is_ready() {
            self.unread.extend_from_slice(buffer.filled());
            cx.waker().wake_by_ref();
        }
        Ok(())
    }
}

impl AsyncRead for Monitored {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.unread.is_empty() {
            let bytes = self.unread.len().min(to.remaining());
            to.put_slice(&self.unread.split_to(bytes));
            return Poll::Ready(Ok(()));
        }
        match self.read_stream(cx, to) {
            Poll::Pending => self.poll_silence(cx),
            ready => ready,
        }
    }
}

impl AsyncWrite for Monitored {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[u8],
    ) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.stream).poll_write(cx, data) {
            Poll::Pending => self.poll_silence(cx),
            ready => ready,
        }
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        data: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match Pin::new(&mut self.stream).poll_write_vectored(cx, data) {
            Poll::Pending => self.poll_silence(cx),
            ready => ready,
        }
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reads_and_writes_fail_if_the_peer_is_silent() {
        for writes in [false, true] {
            let (stream, _peer) = duplex(64);
            let (mut stream, _) = monitor(Box::new(stream));
            let result = if writes {
                stream.write_all(&[0; 100]).await
            } else {
                stream.read_u8().await.map(drop)
            };
            assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_write_waits_while_bytes_arrive_that_nobody_reads_yet() {
        let (stream, mut peer) = duplex(64);
        let (mut stream, _) = monitor(Box::new(stream));
        let sent: Vec<u8> = (0..20).collect();
        let slow_peer = async {
            for byte in &sent {
                sleep(PING_INTERVAL).await;
                peer.write_u8(*byte).await?;
            }
            peer.read_exact(&mut [0; 100]).await
        };
        tokio::try_join!(stream.write_all(&[0; 100]), slow_peer).unwrap();
        let mut received = vec![0; sent.len()];
        stream.read_exact(&mut received).await.unwrap();
        assert_eq!(received, sent);
    }
}
