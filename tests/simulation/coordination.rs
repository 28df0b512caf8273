//! On each machine, a watcher of all keys, and a client that counts under a lock (`common::watched`).

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aspen::internal::model::{Outcome, Request, Transaction};
use aspen::internal::raft::{Consistency, KeyFilter, Node, WatchError};
use common::watched::{COUNTER, LOCK, TTL, Watched};
use tokio::time::sleep;

use crate::clients::{Clients, now};

pub(crate) async fn run(clients: Arc<Clients>, node: Node) {
    let Some(watched) = &clients.watched else {
        return;
    };
    let counting = async {
        while !clients.stop.load(Ordering::Relaxed) {
            count(watched, &node, clients.history.next_value()).await;
            sleep(Duration::from_millis(300)).await;
        }
    };
    tokio::join!(watch(watched, &node), counting);
}

async fn watch(watched: &Watched, node: &Node) {
    let mut after = 0;
    loop {
        let mut watch = node
            .watch(KeyFilter::Prefix(String::new()), Some(after))
            .await
            .unwrap();
        after = loop {
            let batch = match watch.next(std::future::pending()).await {
                Err(WatchError::Gone(floor)) => break floor,
                batch => batch.unwrap(),
            };
            let changes = batch.changes.iter().map(|it| it.upgrade().unwrap());
            let changes = changes.map(|it| (it.index, it.key.clone(), it.value.clone()));
            watched.saw(after, batch.index, changes.collect(), now());
            after = batch.index;
        };
    }
}

async fn count(watched: &Watched, node: &Node, number: u32) -> Option<()> {
    let write = async |holder: Option<&String>, set, delete| {
        let (expect, set) = (vec![(LOCK.into(), holder.cloned())], vec![set]);
        let written = node
            .write(Request::Transaction(Transaction {
                expect,
                set,
                delete,
            }))
            .await
            .ok()?;
        matches!(written.outcome, Outcome::Done { .. }).then_some(written.index)
    };
    let me = format!("{} {number}", now());
    write(None, (LOCK.into(), me.clone(), Some(TTL)), vec![]).await?;
    let count = node
        .get(COUNTER.into(), Consistency::Linearizable)
        .await
        .ok()?;
    let next = count.map_or(1, |count| count.parse::<u64>().unwrap() + 1);
    // Some holders are too slow, and some race with the expiry.
    sleep(Duration::from_millis((number * 97 % 1800).into())).await;
    let index = write(
        Some(&me),
        (COUNTER.into(), next.to_string(), None),
        vec![LOCK.into()],
    )
    .await?;
    watched.counted(index, next);
    Some(())
}
