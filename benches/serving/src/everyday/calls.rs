//! One call at a time, through the Rust library or over HTTP. etcd has no library of its own for Rust,
//! so both are compared with this benchmark's minimal gRPC client.

use std::time::Instant;

use aspen_client::Batch;

use super::laps::Laps;
use super::operations::VALUE_BYTES;
use crate::client::aspen::KeyForm;
use crate::client::{Client, Failure, etcd};
use crate::common::Result;
use crate::data::{PREFIX, Pair, Shape};
use crate::server::{Peer, Server};

/// The amount is the size of a value, or the keys of a batch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Call {
    Get,
    Put,
    Batch,
}

enum Caller {
    Library(aspen_client::Client),
    Minimal(Client),
}

impl Caller {
    async fn require(&mut self, pair: &Pair) -> std::result::Result<(), Failure> {
        let found = match self {
            Self::Library(client) => client.get(&pair.key)?,
            Self::Minimal(client) => client.get(&pair.key).await?,
        };
        match found.as_ref() == Some(&pair.value) {
            true => Ok(()),
            false => Err(format!("{} does not have the value that was put", pair.key).into()),
        }
    }

    async fn write(&mut self, pairs: &[Pair]) -> std::result::Result<(), Failure> {
        match (self, pairs) {
            (Self::Library(client), [pair]) => drop(client.put(&pair.key, &pair.value)?),
            (Self::Library(client), _) => {
                let put = |batch: Batch, pair: &Pair| batch.put(&pair.key, &pair.value);
                client.commit(&pairs.iter().fold(Batch::new(), put))?;
            }
            (Self::Minimal(client), [pair]) => client.put_once(pair, KeyForm::Timed).await?,
            (Self::Minimal(client), _) => client.put_all(pairs).await?,
        }
        Ok(())
    }

    async fn repeat(mut self, call: Call, amount: u64) -> std::result::Result<f64, Failure> {
        let writes = match call {
            Call::Get | Call::Put => writes(1, amount as usize),
            Call::Batch => writes(amount, VALUE_BYTES),
        };
        let write = |lap: usize| &writes[lap % writes.len()];
        self.write(write(0)).await?;
        let mut laps = Laps::new();
        for lap in &mut laps {
            match call {
                Call::Get => self.require(&write(0)[0]).await?,
                Call::Put | Call::Batch => self.write(write(lap)).await?,
            }
        }
        let seconds = laps.seconds_each();
        if call != Call::Get {
            for pair in write(laps.latest()) {
                self.require(pair).await?;
            }
        }
        Ok(seconds)
    }

    async fn time(self, server: &Server, call: Call, amount: u64) -> Result<f64> {
        // On the thread that drives the connections, or each call would wake another thread.
        let seconds = tokio::spawn(self.repeat(call, amount)).await?;
        Ok(seconds.map_err(|error| server.with_output(error))?)
    }
}

/// Writes of `keys` pairs each, to be repeated in order. Each one changes its keys, because SQLite does
/// not write a page that stays the same.
pub(super) fn writes(keys: u64, value_bytes: usize) -> Vec<Vec<Pair>> {
    const GROUPS_OF_KEYS: u64 = 5;
    let shape = Shape { keys, value_bytes };
    let first_put = u64::from(rand::random::<u32>());
    let write = |n| {
        let first_key = n % GROUPS_OF_KEYS * keys;
        Vec::from_iter((0..keys).map(|id| shape.pair(first_key + id, first_put + n)))
    };
    (0..2 * GROUPS_OF_KEYS).map(write).collect()
}

fn library(server: &Server) -> Result<aspen_client::Client> {
    Ok(aspen_client::Client::new([server.api.url()])?)
}

pub(super) async fn over_http(server: &Server, call: Call, amount: u64) -> Result<f64> {
    let client = Client::connect(server.peer, server.api);
    let client = server.while_running(client).await?;
    Caller::Minimal(client).time(server, call, amount).await
}

pub(super) async fn through_library(server: &Server, call: Call, amount: u64) -> Result<f64> {
    match server.peer {
        Peer::Etcd => over_http(server, call, amount).await,
        _ => {
            Caller::Library(library(server)?)
                .time(server, call, amount)
                .await
        }
    }
}

/// Reads all keys into memory.
pub(super) async fn list(server: &Server, shape: Shape) -> Result<f64> {
    let (began, mut pairs) = (Instant::now(), Vec::new());
    if server.peer == Peer::Etcd {
        let listing = async {
            etcd::Client::connect(server.api.port)
                .await?
                .list(PREFIX)
                .await
        };
        pairs = server.while_running(listing).await?;
    } else {
        for entry in library(server)?.list(PREFIX) {
            let aspen_client::Entry { key, value, .. } = entry?;
            pairs.push(Pair { key, value });
        }
    }
    let seconds = began.elapsed().as_secs_f64();
    shape.check_all(pairs)?;
    Ok(seconds)
}
