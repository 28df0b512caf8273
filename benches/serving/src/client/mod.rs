//! Minimal clients for both protocols: one connection, one request at a time, both on hyper. Client
//! and server share the processors, so neither client may have more layers than the other.

pub(crate) mod aspen;
pub(crate) mod etcd;
pub(crate) mod tls;
pub(crate) mod watcher;

use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use self::aspen::KeyForm;
use crate::data::Pair;
use crate::server::Peer;

/// Why a request failed; its text is all that matters.
pub(crate) type Failure = Box<dyn std::error::Error + Send + Sync>;

/// How long a server may take until it serves; a large store is recovered or migrated.
const READY_WITHIN: Duration = Duration::from_secs(600);

/// Where a server takes requests, on the loopback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) port: u16,
    /// Whether it needs TLS and a token. Only [`aspen::Client`] has them.
    pub(crate) is_secured: bool,
}

impl Endpoint {
    /// Of a server that is not secured.
    pub(crate) fn url(self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }
}

/// One connection, kept alive.
pub(crate) enum Client {
    Aspen(aspen::Client),
    Etcd(etcd::Client),
}

impl Client {
    pub(crate) async fn connect(peer: Peer, api: Endpoint) -> Result<Self, Failure> {
        Ok(match peer {
            Peer::Etcd => Self::Etcd(etcd::Client::connect(api.port).await?),
            Peer::Sqlite | Peer::Redb | Peer::Baseline => {
                Self::Aspen(aspen::Client::connect(api).await?)
            }
        })
    }

    /// Waits until the server serves.
    pub(crate) async fn connect_when_ready(peer: Peer, api: Endpoint) -> Result<Self, Failure> {
        let began = Instant::now();
        loop {
            let connected = async {
                let mut client = Self::connect(peer, api).await?;
                match &mut client {
                    Self::Aspen(client) => client.ready().await?,
                    Self::Etcd(client) => drop(client.get("nothing").await?),
                }
                Ok::<_, Failure>(client)
            };
            match connected.await {
                Ok(client) => return Ok(client),
                Err(error) if began.elapsed() > READY_WITHIN => return Err(error),
                Err(_) => sleep(Duration::from_millis(20)).await,
            }
        }
    }

    /// Whether this server leads its cluster, as it says itself.
    pub(crate) async fn leads(&mut self) -> Result<bool, Failure> {
        match self {
            Self::Aspen(client) => client.leads().await,
            Self::Etcd(client) => client.leads().await,
        }
    }

    /// Returns once the server says that the pair is durable.
    pub(crate) async fn put(&mut self, pair: &Pair) -> Result<(), Failure> {
        match self {
            Self::Aspen(client) => client.put(pair).await,
            Self::Etcd(client) => client.put(pair).await,
        }
    }

    /// Like `put`, but Aspen gets an idempotent write. etcd has none.
    pub(crate) async fn put_once(&mut self, pair: &Pair, form: KeyForm) -> Result<(), Failure> {
        match self {
            Self::Aspen(client) => client.commit(std::slice::from_ref(pair), form).await,
            Self::Etcd(client) => client.put(pair).await,
        }
    }

    /// All pairs in one atomic request, as each system's libraries send it.
    pub(crate) async fn put_all(&mut self, pairs: &[Pair]) -> Result<(), Failure> {
        match self {
            Self::Aspen(client) => client.commit(pairs, KeyForm::Timed).await,
            Self::Etcd(client) => client.put_all(pairs).await,
        }
    }

    /// The value, read linearizably; `None` where there is no such key.
    pub(crate) async fn get(&mut self, key: &str) -> Result<Option<String>, Failure> {
        match self {
            Self::Aspen(client) => client.get(key).await,
            Self::Etcd(client) => client.get(key).await,
        }
    }
}

async fn stream(port: u16) -> Result<TokioIo<TcpStream>, Failure> {
    let stream = TcpStream::connect(("127.0.0.1", port)).await?;
    stream.set_nodelay(true)?;
    Ok(TokioIo::new(stream))
}
