//! Compares the settings of the members. It finds members whose API is protected differently (TLS,
//! tokens, clients), and members that run but that another member cannot reach at their address. A
//! difference between members is only reported, but a new node with other tokens is not added.
//!
//! In each *round*, a member asks all others for their settings. Every member does this, because an
//! operator may look at any of them, and because followers would otherwise find out only in an election
//! that they cannot reach each other. A member that does not answer is left out of the comparison.
//!
//! Certificates are not compared.

mod differences;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::AbortHandle;
use tokio::time::{sleep, timeout};

use self::differences::{Difference, UnreachedAddresses};
use crate::raft::identity::peer_identities::ProcessClass;
use crate::raft::network::{PeerError, Peers, grpc};
use crate::raft::timing::CONNECT_TIME;
use aspen_base::protocol::member_settings::{
    ApiProtection, MemberSettings, TokenFingerprints, roles_with_other_tokens,
};
use aspen_base::telemetry::events;

/// The pause between two rounds of questions, and so the time in which a reload is noticed.
const ROUND_PAUSE: Duration = Duration::from_secs(2);

/// How long `/status` waits for the other members. `aspenctl` waits 2.5 s for the whole response.
const RECHECK_TIME: Duration = Duration::from_secs(1);

/// The comparison of this node with the other members; a cheap handle.
#[derive(Clone)]
pub(crate) struct SettingsComparison {
    peers: Peers,
    /// How this node's API is protected. `None` on a node without an API, which compares nothing.
    api: Option<watch::Receiver<ApiProtection>>,
    last_round: Arc<Mutex<LastRound>>,
}

/// What the last round has found.
#[derive(Default)]
struct LastRound {
    /// How many rounds this process has completed.
    number: u64,
    /// The members to which this node could not connect, with the addresses that it tried.
    unreached: BTreeMap<u64, String>,
    /// The differences in TLS, tokens and clients.
    in_protection: BTreeSet<Difference>,
    /// The members that run, but that another member cannot reach.
    in_addresses: BTreeSet<Difference>,
}

impl LastRound {
    fn differences(&self) -> BTreeSet<Difference> {
        &self.in_protection | &self.in_addresses
    }
}

/// The result of asking the members once.
#[derive(Default)]
struct Responses {
    /// The settings of each member that answered, and of this node.
    settings: BTreeMap<u64, MemberSettings>,
    /// The fingerprints of each member's tokens. All are computed with the same random key, so that
    /// they can be compared.
    tokens: BTreeMap<u64, TokenFingerprints>,
    unreached: BTreeMap<u64, String>,
}

impl Responses {
    fn in_protection(&self) -> BTreeSet<Difference> {
        &differences::in_protection(&self.settings) | &differences::in_tokens(&self.tokens)
    }
}

impl SettingsComparison {
    pub(crate) fn new(peers: Peers, api: Option<watch::Receiver<ApiProtection>>) -> Self {
        Self {
            peers,
            api,
            last_round: Arc::default(),
        }
    }

    /// Starts the task that compares.
    pub(crate) fn start(&self) -> AbortHandle {
        let comparison = self.clone();
        let task = tokio::spawn(async move {
            let mut addresses = UnreachedAddresses::default();
            while comparison.api.is_some() {
                sleep(ROUND_PAUSE).await;
                comparison.run_round(&mut addresses).await;
            }
        });
        task.abort_handle()
    }

    /// The settings that this node reports to other members; `None` if it has no API.
    pub(crate) fn own_settings(&self) -> Option<MemberSettings> {
        let api = self.api.as_ref()?.borrow().clone();
        let last_round = self.last_round.lock();
        Some(MemberSettings {
            api,
            round: last_round.number,
            unreached: last_round.unreached.clone(),
        })
    }

    pub(crate) fn own_tokens(&self, key: &[u8]) -> TokenFingerprints {
        let api = self.api.as_ref();
        api.map(|api| api.borrow().token_fingerprints(key))
            .unwrap_or_default()
    }

    /// Refuses a new member whose tokens differ from this node's, because the new member might accept a
    /// revoked token. A node that cannot be asked passes the check.
    pub(crate) async fn check_newcomer(&self, id: u64, peer: &str) -> Result<(), String> {
        let local = self.peers.local();
        let members = self.members();
        let has_tokens = self
            .api
            .as_ref()
            .is_some_and(|api| !api.borrow().tokens.is_empty());
        if !has_tokens || members.is_empty() || members.contains_key(&id) {
            return Ok(());
        }
        // Skip a node that has lost its data: the leader refuses it and says why, whereas opening a
        // connection for requests would fence it.
        match self.peers.identify_at(id, peer).await {
            Ok(found)
                if local.known.classify(id, found.process, &[]) != ProcessClass::OtherData => {}
            _ => return Ok(()),
        }
        let own_id = local.id();
        let both = BTreeMap::from([(own_id, String::new()), (id, peer.to_owned())]);
        let tokens = self.fetch_settings(&both).await.tokens;
        let both = tokens.get(&own_id).zip(tokens.get(&id));
        let roles = both.map_or_else(Vec::new, |(own, new)| roles_with_other_tokens(own, new));
        if roles.is_empty() {
            return Ok(());
        }
        Err(format!(
            "node {id} has other tokens than node {own_id} for {}, so it might accept a revoked one. \
             On its machine, run `aspenctl join FILE --replace` with a current cluster file. Without \
             such a file, give it the members' tokens, restart it, and repeat the request",
            differences::listed(&roles)
        ))
    }

    /// How member `id` differed in the last round. Each text is the rest of a sentence that begins with
    /// "node ID".
    pub(crate) fn differences_of(&self, id: u64) -> Vec<String> {
        differences::texts_of(&self.last_round.lock().differences(), id)
    }

    /// Compares the API protection of `members` now, and returns the differences of each. The caller
    /// passes the addresses, because this node may not yet have the entry that added a member.
    pub(crate) async fn compare_now(
        &self,
        members: BTreeMap<u64, String>,
    ) -> BTreeMap<u64, Vec<String>> {
        let responses = self.fetch_settings(&members).await;
        let found = responses.in_protection();
        let ids = members.into_keys();
        ids.map(|id| (id, differences::texts_of(&found, id)))
            .collect()
    }

    /// Asks the members again if the last round found differences in protection, and forgets the
    /// differences that are gone. That round may have run after one member had reloaded its settings
    /// and before another had.
    pub(crate) async fn recheck(&self) {
        let unreached = match &*self.last_round.lock() {
            round if round.in_protection.is_empty() => return,
            round => round.unreached.clone(),
        };
        let mut members = self.members();
        members.retain(|id, _| !unreached.contains_key(id));
        if let Ok(responses) = timeout(RECHECK_TIME, self.fetch_settings(&members)).await {
            let found = responses.in_protection();
            let mut last_round = self.last_round.lock();
            last_round.in_protection.retain(|it| found.contains(it));
        }
    }

    async fn run_round(&self, addresses: &mut UnreachedAddresses) {
        let responses = self.fetch_settings(&self.members()).await;
        let mut last_round = self.last_round.lock();
        let round = LastRound {
            number: last_round.number + 1,
            in_protection: responses.in_protection(),
            in_addresses: BTreeSet::from_iter(addresses.confirm(&responses.settings)),
            unreached: responses.unreached,
        };
        for Difference { member, text } in &round.differences() - &last_round.differences() {
            tracing::warn!(
                target: "aspen::raft::membership",
                MESSAGE_ID = events::MEMBER_SETTINGS_DIFFER,
                ASPEN_MEMBER = member,
                "Node {member} {text}"
            );
        }
        *last_round = round;
    }

    /// The members and their addresses; none if this node is not one of them.
    fn members(&self) -> BTreeMap<u64, String> {
        let local = self.peers.local();
        let cluster = &local.cluster;
        if !cluster.is_member(local.id()) || cluster.is_removed() || cluster.fenced().is_some() {
            return BTreeMap::new();
        }
        let ids = cluster.member_ids().into_iter();
        ids.map(|id| (id, cluster.address_of(id))).collect()
    }

    async fn fetch_settings(&self, members: &BTreeMap<u64, String>) -> Responses {
        let mut responses = Responses::default();
        let Some(own_settings) = self.own_settings() else {
            return responses;
        };
        let own_id = self.peers.local().id();
        let key = &Bytes::copy_from_slice(&rand::random::<[u8; 32]>());
        let own_tokens = self.own_tokens(key);
        let has_tokens = !own_tokens.is_empty();
        if members.contains_key(&own_id) {
            responses.tokens.insert(own_id, own_tokens);
            responses.settings.insert(own_id, own_settings);
        }
        let others = members.iter().filter(|(id, _)| **id != own_id);
        let asked = others.map(|(id, address)| async move {
            let response = async {
                let link = self.peers.link(*id, address, CONNECT_TIME).await?;
                let settings = link
                    .unary(grpc::SETTINGS, Bytes::new(), CONNECT_TIME)
                    .await?;
                let mut tokens = None;
                if has_tokens {
                    tokens = link
                        .unary(grpc::TOKENS, key.clone(), CONNECT_TIME)
                        .await
                        .ok();
                }
                Ok((settings, tokens))
            };
            (*id, self.peers.address(*id, address), response.await)
        });
        for (id, address, response) in join_all(asked).await {
            match response {
                Ok((settings, tokens)) => {
                    responses.tokens.extend(tokens.map(|tokens| (id, tokens)));
                    responses.settings.insert(id, settings);
                }
                Err(PeerError::Unreached { .. }) => {
                    responses.unreached.insert(id, address);
                }
                Err(_) => {}
            }
        }
        responses
    }
}
