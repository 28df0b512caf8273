//! Closes a connection so that the other end can still read the data that was sent last.
//!
//! If a connection is closed while the other end sends, the kernel resets it. The other end may
//! then give up without reading earlier data: the responses to completed writes. So this end stops
//! sending first. Then it reads and discards incoming data until the other end has closed, too.

use std::future::Future as _;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

/// How long the other end may take to close, or to send the next [`PROGRESS_BYTES`].
pub const LINGER_TIME: Duration = Duration::from_secs(1);
/// Maximum bytes that are read and discarded. It is large, because many clients send their whole
/// request before they read the response.
const MAX_DRAINED_BYTES: usize = 64 << 20;
/// The timeout restarts each time this many bytes have been read, so a slower sender is cut off.
const PROGRESS_BYTES: usize = 256 << 10;

/// Reads and discards incoming data after this end has stopped sending.
pub struct Drain {
    timeout: Duration,
    deadline: Option<Pin<Box<Sleep>>>,
    drained: usize,
}

impl Drain {
    pub fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            deadline: None,
            drained: 0,
        }
    }

    /// Whether this end has begun to wait for the other one.
    fn has_begun(&self) -> bool {
        self.deadline.is_some()
    }

    /// Ready once the other end has closed or is gone, the timeout has expired, or
    /// [`MAX_DRAINED_BYTES`] have been read.
    pub fn poll<S>(&mut self, stream: &mut S, cx: &mut Context<'_>) -> Poll<()>
    where
        S: AsyncRead + Unpin,
    {
        let timeout = self.timeout;
        let deadline = self
            .deadline
            .get_or_insert_with(|| Box::pin(sleep(timeout)));
        let mut bytes = [0; 16 << 10];
        while self.drained < MAX_DRAINED_BYTES && deadline.as_mut().poll(cx).is_pending() {
            let mut into = ReadBuf::new(&mut bytes);
            let result = ready!(Pin::new(&mut *stream).poll_read(cx, &mut into));
            let length = into.filled().len();
            if result.is_err() || length == 0 {
                // The other end has closed, or is gone.
                break;
            }
            let drained_before = self.drained;
            self.drained += length;
            if drained_before / PROGRESS_BYTES < self.drained / PROGRESS_BYTES {
                deadline.as_mut().reset(Instant::now() + timeout);
            }
        }
        Poll::Ready(())
    }
}

/// A connection whose shutdown waits until the other end has closed, too, within the limits of
/// [`Drain`].
pub struct LingeringClose<S> {
    inner: S,
    drain: Drain,
}

impl<S> LingeringClose<S> {
    pub fn new(inner: S) -> Self {
        let drain = Drain::new(LINGER_TIME);
        Self { inner, drain }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for LingeringClose<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_read(cx, into)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for LingeringClose<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, bytes)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.drain.has_begun() {
            ready!(Pin::new(&mut this.inner).poll_shutdown(cx))?;
        }
        this.drain.poll(&mut this.inner, cx).map(Ok)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, TcpStream};

    use super::*;

    /// Both ends of a connection.
    async fn connection() -> (TcpStream, TcpStream) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await;
        (near.unwrap(), listener.accept().await.unwrap().0)
    }

    /// Returns the data that a client receives from a closing end while the client still sends.
    async fn receive_while_sending() -> io::Result<String> {
        let (mut near, far) = connection().await;
        let closing = tokio::spawn(async move {
            let mut far = LingeringClose::new(far);
            far.write_all(b"the answer").await?;
            far.shutdown().await
        });
        // If the other end did not read this data, the kernel would answer with a reset.
        for _ in 0..100 {
            near.write_all(&[0; 10_000]).await?;
        }
        let mut received = String::new();
        near.read_to_string(&mut received).await?;
        near.write_all(b"more").await?;
        if closing.is_finished() {
            return Err(io::Error::other("the other end did not wait"));
        }
        drop(near);
        closing.await.unwrap()?;
        Ok(received)
    }

    /// A stopping node used to reset the connection of a client that had just sent another write.
    /// The responses to earlier writes were lost in about one of fifty hand-overs.
    #[tokio::test]
    async fn a_client_that_still_sends_receives_the_last_response() {
        for _ in 0..20 {
            let began = std::time::Instant::now();
            match receive_while_sending().await {
                Ok(received) => return assert_eq!(received, "the answer"),
                // On a busy machine the timeout may expire before this end is scheduled.
                Err(error) => assert!(began.elapsed() >= LINGER_TIME, "{error}"),
            }
        }
        panic!("each time took longer than {LINGER_TIME:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn the_wait_for_a_client_that_never_closes_times_out() {
        let (near, far) = connection().await;
        let began = tokio::time::Instant::now();
        LingeringClose::new(far).shutdown().await.unwrap();
        assert!(began.elapsed() >= LINGER_TIME);
        drop(near);
    }
}
