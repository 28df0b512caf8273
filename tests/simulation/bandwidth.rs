//! Limits on the bandwidth, the packet size and the direction of connections, which turmoil does not have.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};
use turmoil::net::TcpStream;

use crate::machine::address;

/// Connections take turns on a link, with so many bytes each.
const PACKET_BYTES: usize = 1500;

/// A larger write needs a full-size packet.
const SMALL_PACKET_BYTES: usize = 1400;
pub(crate) const LARGE_VALUE_BYTES: usize = 2 * SMALL_PACKET_BYTES;
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// One direction between two machines.
struct Link {
    bits_per_second: u32,
    /// The simulated time at which it has sent all that it was given.
    free_at: Duration,
}

thread_local! {
    static LINKS: RefCell<BTreeMap<(IpAddr, IpAddr), Link>> = RefCell::default();
    static WRONG_MTU: RefCell<BTreeSet<IpAddr>> = RefCell::default();
    /// Pairs of a client and a server.
    static BLOCKED: RefCell<BTreeSet<(IpAddr, IpAddr)>> = RefCell::default();
}

/// Stalls the present and future connections that node `client` opens to node `server`, as a firewall would.
/// The connections that `server` opens carry packets in both directions.
pub(crate) fn block_connections(client: u64, server: u64) {
    let ends = (address(client).into(), address(server).into());
    BLOCKED.with_borrow_mut(|blocked| blocked.insert(ends));
}

/// Whether the full-size packets that node `id` sends are lost. As in TCP, the rest of their connection
/// waits behind them.
pub(crate) fn drop_large_packets(id: u64, drops: bool) {
    let sender = IpAddr::from(address(id));
    WRONG_MTU.with_borrow_mut(|senders| {
        if drops {
            senders.insert(sender)
        } else {
            senders.remove(&sender)
        }
    });
}

/// Limits both directions between two nodes.
pub(crate) fn limit(one: u64, other: u64, bits_per_second: u32) {
    for (from, to) in [(one, other), (other, one)] {
        let link = Link {
            bits_per_second,
            free_at: Duration::ZERO,
        };
        LINKS.with_borrow_mut(|links| {
            links.insert((address(from).into(), address(to).into()), link)
        });
    }
}

pub(crate) struct Limited {
    stream: TcpStream,
    ends: (IpAddr, IpAddr),
    /// Whether this end has opened the connection.
    is_client: bool,
    /// The length of the next packet, and the wait until it has crossed the link.
    packet: Option<(usize, Pin<Box<Sleep>>)>,
    retransmission: Option<Pin<Box<Sleep>>>,
}

impl Limited {
    pub(crate) fn new(stream: TcpStream, is_client: bool) -> io::Result<Self> {
        let ends = (stream.local_addr()?.ip(), stream.peer_addr()?.ip());
        Ok(Self {
            stream,
            ends,
            is_client,
            packet: None,
            retransmission: None,
        })
    }

    fn is_blocked(&self) -> bool {
        let (own, other) = self.ends;
        let ends = if self.is_client {
            (own, other)
        } else {
            (other, own)
        };
        BLOCKED.with_borrow(|blocked| blocked.contains(&ends))
    }

    /// `None` if the link has no limit.
    fn enqueue(&self, bytes: usize) -> Option<Duration> {
        LINKS.with_borrow_mut(|links| {
            let link = links.get_mut(&self.ends)?;
            let now = turmoil::sim_elapsed()?;
            let takes = Duration::from_secs(8 * bytes as u64) / link.bits_per_second;
            link.free_at = link.free_at.max(now) + takes;
            link.free_at.checked_sub(now)
        })
    }
}

impl AsyncWrite for Limited {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        mut data: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_blocked() {
            return Poll::Pending;
        }
        while data.len() > SMALL_PACKET_BYTES
            && WRONG_MTU.with_borrow(|senders| senders.contains(&self.ends.0))
        {
            let wait = self
                .retransmission
                .get_or_insert_with(|| Box::pin(sleep(RETRANSMISSION)));
            ready!(wait.as_mut().poll(cx));
            self.retransmission = None;
        }
        if self.packet.is_none() {
            let bytes = data.len().min(PACKET_BYTES);
            self.packet = self
                .enqueue(bytes)
                .map(|wait| (bytes, Box::pin(sleep(wait))));
        }
        if let Some((bytes, wait)) = &mut self.packet {
            ready!(wait.as_mut().poll(cx));
            data = &data[..data.len().min(*bytes)];
        }
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, data));
        self.packet = None;
        Poll::Ready(written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl AsyncRead for Limited {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        to: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, to)
    }
}
