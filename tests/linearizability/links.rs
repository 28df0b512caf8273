//! Links between nodes that can be cut or slowed, one direction at a time, without root. Each node
//! is reached through a relay, which learns the sender from the first message of a connection. That
//! needs unencrypted traffic. With encryption the relays are blind: they know only their own node,
//! but can still tamper with the bytes.
//!
//! A cut link holds its data, as TCP does when packets are lost: the data arrives when the link is
//! repaired, unless the connection has been closed by then.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use aspen::internal::protocol::Hello;
use common::seed::rng;
use rand::RngExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// The most bytes that are forwarded at once. A slow link delays each such piece.
const PIECE: usize = 16 << 10;
/// Pieces that may be on their way in one direction of a connection.
const MAX_IN_FLIGHT: usize = 256;

/// The fault of a link. A link that is not listed works normally.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LinkFault {
    Cut,
    /// Each piece waits for the one before it, and then so long.
    Slow(Duration),
    /// Each piece is on its way for so long, with any number of others.
    Far(Duration),
    Tampered,
}

/// The id of a sender that a blind relay cannot identify.
const UNKNOWN_SENDER: u64 = 0;

/// A tampered link changes one piece in this many.
const TAMPER_ONE_IN: u32 = 20;

#[derive(Clone, Debug, Default)]
struct LinkState {
    /// By sender and receiver.
    faults: BTreeMap<(u64, u64), LinkFault>,
    /// Changes when all connections break.
    broken: u64,
}

/// All links between all nodes. They close when this is dropped.
pub(crate) struct Links {
    runtime: Option<Runtime>,
    state: watch::Sender<LinkState>,
    blind: bool,
}

impl Links {
    pub(crate) fn new() -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        Self {
            runtime: Some(runtime),
            state: watch::Sender::default(),
            blind: false,
        }
    }

    /// Relays that cannot read what they pass on.
    pub(crate) fn blind() -> Self {
        let mut links = Self::new();
        links.blind = true;
        links
    }

    pub(crate) fn is_blind(&self) -> bool {
        self.blind
    }

    /// Relays connections from `public` to `real`, where node `id` listens.
    pub(crate) fn relay(&self, id: u64, public: SocketAddr, real: SocketAddr) {
        let known = self.blind.then_some((UNKNOWN_SENDER, id));
        let (runtime, state) = (self.runtime.as_ref().unwrap(), self.state.subscribe());
        let listener = runtime.block_on(TcpListener::bind(public)).unwrap();
        runtime.spawn(async move {
            loop {
                // An error is a connection that was gone before it was taken.
                if let Ok((near, _)) = listener.accept().await {
                    tokio::spawn(relay_connection(near, real, known, state.clone()));
                }
            }
        });
    }

    /// Lets nothing through from one node to another.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.set(from, to, LinkFault::Cut);
    }

    /// Delays whatever goes from one node to another.
    pub(crate) fn slow(&self, from: u64, to: u64, delay: Duration) {
        self.set(from, to, LinkFault::Slow(delay));
    }

    /// Gives the link from one node to another a latency.
    pub(crate) fn set_latency(&self, from: u64, to: u64, time: Duration) {
        self.set(from, to, LinkFault::Far(time));
    }

    /// Changes some of the bytes to and from a node.
    pub(crate) fn tamper(&self, id: u64) {
        assert!(self.blind, "nothing would keep it from being believed");
        self.set(UNKNOWN_SENDER, id, LinkFault::Tampered);
        self.set(id, UNKNOWN_SENDER, LinkFault::Tampered);
    }

    fn set(&self, from: u64, to: u64, fault: LinkFault) {
        self.state.send_modify(|state| {
            state.faults.insert((from, to), fault);
        });
    }

    /// Repairs all links. Held data arrives, unless `connections_break`: then it is lost.
    pub(crate) fn heal(&self, connections_break: bool) {
        self.state.send_modify(|state| {
            state.faults.clear();
            state.broken += u64::from(connections_break);
        });
    }
}

impl Drop for Links {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Relays one connection until it ends.
async fn relay_connection(
    mut near: TcpStream,
    real: SocketAddr,
    known: Option<(u64, u64)>,
    mut state: watch::Receiver<LinkState>,
) {
    let broken = state.borrow().broken;
    let open = state.clone();
    tokio::select! {
        // Whatever ends it, both ends hear of it when this returns.
        _ = async {
            let (first, (from, to)) = match known {
                Some(link) => (Vec::new(), link),
                None => first_message(&mut near).await?,
            };
            // A connection needs both directions.
            let (mut there, mut back) = (open.clone(), open);
            wait_until_open(&mut there, (from, to)).await?;
            wait_until_open(&mut back, (to, from)).await?;
            let mut far = TcpStream::connect(real).await?;
            near.set_nodelay(true)?;
            far.set_nodelay(true)?;
            far.write_all(&first).await?;
            let (from_near, to_near) = near.split();
            let (from_far, to_far) = far.split();
            tokio::select! {
                ended = forward(from_near, to_far, there, (from, to)) => ended,
                ended = forward(from_far, to_near, back, (to, from)) => ended,
            }
        } => {}
        _ = state.wait_for(|state| state.broken != broken) => {}
    }
}

/// The first message of the peer protocol, as it was sent, and who says it to whom.
async fn first_message(stream: &mut TcpStream) -> io::Result<(Vec<u8>, (u64, u64))> {
    let length = stream.read_u16_le().await?;
    let mut bytes = length.to_le_bytes().to_vec();
    bytes.resize(usize::from(length) + 2, 0);
    stream.read_exact(&mut bytes[2..]).await?;
    let hello: Hello = serde_json::from_slice(&bytes[2..])?;
    Ok((bytes, (hello.from, hello.to)))
}

/// Waits until the link is not cut, and returns its delay.
async fn wait_until_open(
    state: &mut watch::Receiver<LinkState>,
    link: (u64, u64),
) -> io::Result<Duration> {
    let open = state.wait_for(|state| state.faults.get(&link) != Some(&LinkFault::Cut));
    let state = open.await.map_err(io::Error::other)?;
    Ok(match state.faults.get(&link) {
        Some(LinkFault::Slow(delay)) => *delay,
        _ => Duration::ZERO,
    })
}

/// Forwards one direction of a connection. A cut link holds back even the end of the stream.
async fn forward(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut state: watch::Receiver<LinkState>,
    link: (u64, u64),
) -> io::Result<()> {
    let (sender, mut in_flight) = mpsc::channel(MAX_IN_FLIGHT);
    let now = state.clone();
    let departures = async move {
        let mut piece = vec![0; PIECE];
        loop {
            let read = from.read(&mut piece).await;
            let is_over = !matches!(read, Ok(1..));
            let distance = match now.borrow().faults.get(&link) {
                Some(LinkFault::Far(time)) => *time,
                _ => Duration::ZERO,
            };
            let read = read.map(|length| piece[..length].to_vec());
            let left = sender.send((Instant::now() + distance, read)).await;
            if is_over || left.is_err() {
                return;
            }
        }
    };
    let mut arrivals = pin!(async move {
        while let Some((arrives, read)) = in_flight.recv().await {
            sleep_until(arrives).await;
            let delay = wait_until_open(&mut state, link).await?;
            if !delay.is_zero() {
                sleep(delay).await;
                wait_until_open(&mut state, link).await?;
            }
            let piece: Vec<u8> = read?;
            if piece.is_empty() {
                break;
            }
            let tampered = state.borrow().faults.get(&link) == Some(&LinkFault::Tampered);
            let tampered = tampered && rng().random_ratio(1, TAMPER_ONE_IN);
            match tampered {
                true => to.write_all(&corrupted(&piece)).await?,
                false => to.write_all(&piece).await?,
            }
        }
        Ok(())
    });
    tokio::select! {
        ended = &mut arrivals => ended,
        // What is on its way still arrives.
        () = departures => arrivals.await,
    }
}

/// The piece with a bit flipped, truncated, repeated, or with random bytes appended.
fn corrupted(piece: &[u8]) -> Vec<u8> {
    let mut rng = rng();
    let (mut corrupted, at) = (piece.to_vec(), rng.random_range(0..piece.len()));
    match rng.random_range(0..4) {
        0 => corrupted[at] ^= 1 << rng.random_range(0..8),
        1 => corrupted.truncate(at),
        2 => corrupted.extend(piece),
        _ => corrupted.extend(rng.random::<[u8; 32]>()),
    }
    corrupted
}
