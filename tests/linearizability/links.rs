//! Ways between nodes that can be cut and slowed down, one direction at a time,
//! by anybody: each node is reached through a relay, which learns from the first
//! message on a connection who is at its other end. So nothing is encrypted, or the relays are
//! blind: they know whom they lead to, and can change what passes.
//!
//! A way that is cut keeps what was sent, as a network whose packets are lost
//! does: it arrives when the way is open again, unless the connection has been
//! given up by then.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use aspen::format::peer::Hello;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// Bytes that are passed on at once: a slow way delays each such piece.
const PIECE: usize = 16 << 10;
/// Pieces that may be on their way in one direction of a connection.
const ON_THE_WAY: usize = 256;

/// What a way is like; one that is not listed is open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Cut,
    /// Each piece waits for the one before it, and then so long.
    Slow(Duration),
    /// Each piece is on its way for so long, with any number of others.
    Far(Duration),
    Meddled,
}

/// Whoever speaks to a node, where that cannot be read.
const ANYBODY: u64 = 0;

/// One piece of so many is changed by who meddles.
const MEDDLES: u32 = 20;

#[derive(Clone, Debug, Default)]
struct Ways {
    /// By where they begin and end.
    ways: BTreeMap<(u64, u64), Way>,
    /// Changes when all connections break.
    broken: u64,
}

/// All ways between all nodes; they end when it is dropped.
pub(crate) struct Links {
    runtime: Option<Runtime>,
    ways: watch::Sender<Ways>,
    blind: bool,
}

impl Links {
    pub(crate) fn new() -> Self {
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        let runtime = runtime.worker_threads(1).enable_all().build().unwrap();
        Self {
            runtime: Some(runtime),
            ways: watch::Sender::default(),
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

    /// Has whoever connects to `public` reach `real`, which is node `id`.
    pub(crate) fn relay(&self, id: u64, public: SocketAddr, real: SocketAddr) {
        let known = self.blind.then_some((ANYBODY, id));
        let (runtime, ways) = (self.runtime.as_ref().unwrap(), self.ways.subscribe());
        let listener = runtime.block_on(TcpListener::bind(public)).unwrap();
        runtime.spawn(async move {
            loop {
                // An error is a connection that was gone before it was taken.
                if let Ok((near, _)) = listener.accept().await {
                    tokio::spawn(carry(near, real, known, ways.clone()));
                }
            }
        });
    }

    /// Lets nothing through from one node to another.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.set(from, to, Way::Cut);
    }

    /// Delays whatever goes from one node to another.
    pub(crate) fn slow(&self, from: u64, to: u64, delay: Duration) {
        self.set(from, to, Way::Slow(delay));
    }

    /// Makes the way from one node to another long.
    pub(crate) fn far(&self, from: u64, to: u64, time: Duration) {
        self.set(from, to, Way::Far(time));
    }

    /// Changes some of what is said to a node and by it.
    pub(crate) fn meddle(&self, id: u64) {
        assert!(self.blind, "nothing would keep it from being believed");
        self.set(ANYBODY, id, Way::Meddled);
        self.set(id, ANYBODY, Way::Meddled);
    }

    fn set(&self, from: u64, to: u64, way: Way) {
        self.ways.send_modify(|ways| {
            ways.ways.insert((from, to), way);
        });
    }

    /// Opens all ways. What waited arrives, unless all connections break: then it is lost.
    pub(crate) fn heal(&self, connections_break: bool) {
        self.ways.send_modify(|ways| {
            ways.ways.clear();
            ways.broken += u64::from(connections_break);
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

/// A connection from its beginning to its end.
async fn carry(
    mut near: TcpStream,
    real: SocketAddr,
    known: Option<(u64, u64)>,
    mut ways: watch::Receiver<Ways>,
) {
    let broken = ways.borrow().broken;
    let open = ways.clone();
    tokio::select! {
        // Whatever ends it, both ends hear of it when this returns.
        _ = async {
            let (first, (from, to)) = match known {
                Some(way) => (Vec::new(), way),
                None => first_message(&mut near).await?,
            };
            // A connection needs both directions.
            let (mut there, mut back) = (open.clone(), open);
            passable(&mut there, (from, to)).await?;
            passable(&mut back, (to, from)).await?;
            let mut far = TcpStream::connect(real).await?;
            near.set_nodelay(true)?;
            far.set_nodelay(true)?;
            far.write_all(&first).await?;
            let (from_near, to_near) = near.split();
            let (from_far, to_far) = far.split();
            tokio::select! {
                ended = pass(from_near, to_far, there, (from, to)) => ended,
                ended = pass(from_far, to_near, back, (to, from)) => ended,
            }
        } => {}
        _ = ways.wait_for(|ways| ways.broken != broken) => {}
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

/// Waits until the way is not cut; how slow it then is.
async fn passable(ways: &mut watch::Receiver<Ways>, way: (u64, u64)) -> io::Result<Duration> {
    let open = ways.wait_for(|ways| ways.ways.get(&way) != Some(&Way::Cut));
    let ways = open.await.map_err(io::Error::other)?;
    Ok(match ways.ways.get(&way) {
        Some(Way::Slow(delay)) => *delay,
        _ => Duration::ZERO,
    })
}

/// Passes on what comes; not even its end gets through while the way is cut.
async fn pass(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut ways: watch::Receiver<Ways>,
    way: (u64, u64),
) -> io::Result<()> {
    let (sender, mut on_the_way) = mpsc::channel(ON_THE_WAY);
    let now = ways.clone();
    let departures = async move {
        let mut piece = vec![0; PIECE];
        loop {
            let read = from.read(&mut piece).await;
            let is_over = !matches!(read, Ok(1..));
            let distance = match now.borrow().ways.get(&way) {
                Some(Way::Far(time)) => *time,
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
        while let Some((arrives, read)) = on_the_way.recv().await {
            sleep_until(arrives).await;
            let delay = passable(&mut ways, way).await?;
            if !delay.is_zero() {
                sleep(delay).await;
                passable(&mut ways, way).await?;
            }
            let piece: Vec<u8> = read?;
            if piece.is_empty() {
                break;
            }
            let meddled = ways.borrow().ways.get(&way) == Some(&Way::Meddled);
            match meddled && rand::random_ratio(1, MEDDLES) {
                true => to.write_all(&changed(&piece)).await?,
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

/// With a bit that is wrong, without its end, twice, or with something else behind it.
fn changed(piece: &[u8]) -> Vec<u8> {
    let (mut changed, at) = (piece.to_vec(), rand::random_range(0..piece.len()));
    match rand::random_range(0..4) {
        0 => changed[at] ^= 1 << rand::random_range(0..8),
        1 => changed.truncate(at),
        2 => changed.extend(piece),
        _ => changed.extend(rand::random::<[u8; 32]>()),
    }
    changed
}
