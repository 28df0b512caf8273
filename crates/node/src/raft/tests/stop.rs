//! What a clean stop saves for the next start.

use super::*;
use crate::raft::KeyFilter;
use aspen_base::os::blocking_pool::in_a_test;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watcher_gets_a_delete_that_was_applied_during_a_stop() {
    let mut cluster = Cluster::all(&[Backend::Sqlite]).await;
    let (node, key) = (cluster.node(1).clone(), "key".to_owned());
    let after = set(&node, &key, "value").await.unwrap().index;
    // Another program's lock holds the delete back until the stop has begun.
    let database = cluster.dirs[0].path().join("state-machine.db");
    let other = in_a_test(|| {
        let other = rusqlite::Connection::open(database).unwrap();
        other.execute_batch("BEGIN IMMEDIATE").unwrap();
        other
    });
    let stop = async {
        eventually("a delete under way", || {
            let work = node.comparison().0.shared.applying.work();
            (work.asked > work.done).then_some(())
        })
        .await;
        let unlock = async {
            tokio::time::sleep(Duration::from_millis(30)).await;
            in_a_test(|| drop(other));
        };
        tokio::join!(cluster.stop(1), unlock);
    };
    let _ = tokio::join!(node.write(Request::Delete { key: key.clone() }), stop);
    drop(node);

    cluster.start(1).await;
    let watch = cluster
        .node(1)
        .watch(KeyFilter::Key(key), Some(after))
        .await;
    let batch = watch.unwrap().next(tokio::time::sleep(TIMEOUT)).await;
    assert_eq!(batch.unwrap().changes.len(), 1);
}
