//! Every check between a client's write and the log, in order.
//!
//! The first checks run on the node that the client has asked ([`Node::write_for`]), and the others on the
//! leader ([`Router::admit_and_propose`]). Between the two, the write waits in the router's queue and may
//! be forwarded. Wherever it has waited, it is dropped if its client may have given up
//! (`router::requester`).
//!
//! Invariant: a write that a check refuses has not entered the log.

use std::sync::atomic::Ordering;

use tokio::time::{Instant, sleep_until};

use super::node::Node;
use super::router::Router;
use super::timing::{LEADER_WAIT_LIMIT, SPACE_TIME};
use super::{AppliedWrite, RequestError, Requester};
use crate::store::disk_reserve::{Claim, SpaceRequest};
use crate::store::without_row_check;
use aspen_base::model::entry::Request;
use aspen_base::os::blocking_pool::READS;
use aspen_base::protocol::write_result::WriteResult;

/// A renewal may lengthen a value up to this size, as a counter or a time in a heartbeat does.
const SHORT_VALUE_BYTES: usize = 256;

impl Node {
    /// Like [`Node::write`], for a client that may give up.
    pub(crate) async fn write_for(
        &self,
        requester: Requester,
        request: Request,
    ) -> Result<AppliedWrite, RequestError> {
        let router = self.router();
        // Applying it must not need a corrupt key.
        self.check_keys_of(&request).await?;
        // Every member must be able to read it.
        router.require_level(request.feature_level()).await?;
        // An attempt to take a lock may have to let other waiters go first.
        if let Some(start) = router.context.history.lock_queues.draw(&request) {
            sleep_until(start).await;
        }
        router.write(request, requester, LEADER_WAIT_LIMIT).await
    }
}

impl Router {
    /// Proposes those of `writes` that may enter this node's log, and never forwards them. Each may have
    /// an index that was committed before its first attempt. Returns one result for each write.
    pub(super) async fn admit_and_propose(
        &self,
        writes: Vec<(Request, Option<u64>)>,
    ) -> Vec<WriteResult> {
        let shared = &self.context.shared;
        // A retry must not be applied twice because the record of its first attempt is gone.
        let mut recorded = Vec::with_capacity(writes.len());
        let mut requests = Vec::with_capacity(writes.len());
        for (request, after) in writes {
            let result = self.result_from_records(&request, after).await;
            if result.is_none() {
                requests.push(request);
            }
            recorded.push(result);
        }
        // If another process has locked the database, wait briefly, while the writes can still be refused.
        tokio::select! {
            biased;
            _ = shared.unlocked() => {}
            () = self.until_deposed(self.context.id) => {}
        }
        // A leadership transfer holds writes back, so that the successor can catch up.
        drop(shared.transfer.read().await);
        // This node must still lead, and its storage must be neither corrupt, locked, full nor stalled.
        let results = match self.refusal_of_all_writes() {
            Some(refusal) => vec![refusal; requests.len()],
            // Each write needs room, and one with a condition needs intact data.
            None => self.propose_with_room(requests).await,
        };
        let mut results = results.into_iter();
        let merged = recorded.into_iter();
        merged
            .filter_map(|result| result.or_else(|| results.next()))
            .collect()
    }

    async fn propose_with_room(&self, requests: Vec<Request>) -> Vec<WriteResult> {
        let mut needs: Vec<_> = requests.iter().map(SpaceRequest::of).collect();
        if self.context.space.check().is_err() {
            for (need, request) in needs.iter_mut().zip(&requests) {
                need.is_renewal = Box::pin(self.is_renewal(request)).await;
            }
        }
        let mut results = Vec::with_capacity(requests.len());
        let mut requests = requests.into_iter();
        let deadline = Instant::now() + SPACE_TIME;
        // One iteration admits all writes, unless the disk is nearly full or the state machine is corrupt.
        while let Some(needs @ [_, ..]) = needs.get(results.len()..) {
            match self.claim_room(requests.as_slice(), needs, deadline).await {
                Ok(claim) => {
                    let admitted = requests.by_ref().take(claim.writes).collect();
                    results.append(&mut self.propose(admitted).await);
                }
                Err(refusal) => results.extend(requests.next().map(|_| refusal)),
            }
        }
        let has_added = |(need, result): (&SpaceRequest, &WriteResult)| {
            need.adds && !need.is_renewal && matches!(result, WriteResult::Written { .. })
        };
        if needs.iter().zip(&results).any(has_added) {
            let adding_writes = &self.context.shared.adding_writes;
            adding_writes.fetch_add(1, Ordering::Relaxed);
        }
        results
    }

    /// Claims room for the first of `requests`, and for as many of the next as may enter the log with it.
    async fn claim_room(
        &self,
        requests: &[Request],
        needs: &[SpaceRequest],
        deadline: Instant,
    ) -> Result<Claim<'_>, WriteResult> {
        let corruption = &self.context.shared.corruption;
        let count = corruption.decidable(self.context.id, requests)?;
        self.context.gate.claim(&needs[..count], deadline).await
    }

    /// Whether `request` gives a TTL only to keys that have one, and makes no long value longer.
    async fn is_renewal(&self, request: &Request) -> bool {
        let Some(transaction) = request.transaction().filter(|it| it.sets_only_ttls()) else {
            return false;
        };
        for (key, value, _) in &transaction.set {
            if !self.context.timers.is_running(key) {
                return false;
            }
            if value.len() > SHORT_VALUE_BYTES
                && self.stored_length(key).await.flatten() < Some(value.len())
            {
                return false;
            }
        }
        true
    }

    /// The length of the value that this node has for `key`, if any. `None` if it cannot be read.
    pub(super) async fn stored_length(&self, key: &str) -> Option<Option<usize>> {
        let machine = self.context.state_machine.clone();
        let keys = [key.to_owned()];
        let values = READS.run(move || without_row_check(|| machine.get(&keys)));
        let value = values.await.ok()?.ok()??.pop()?;
        Some(value.map(|value| value.len()))
    }
}
