//! The rounds of a rotation. It reads and changes nothing.
//!
//! In each round, all members get the same values, and the next round begins only when all have them. So
//! members are at most one round apart, also after an interruption. Two rounds in a row always share the
//! value that clients and peers present, so nothing valid is refused in between.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::host::cluster::credentials::{Credential, CredentialPair};
use crate::host::cluster::history::fingerprint;
use crate::host::refusal::Refusal;
use aspen_base::config::values::Secret;

/// Which values a member has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::host) struct Fingerprints {
    current: String,
    second: Option<String>,
}

impl Fingerprints {
    pub(crate) fn of(credential: Credential, pair: &CredentialPair) -> Self {
        let of_value = |value: &Secret| fingerprint(credential.subject(), value.reveal());
        Self {
            current: of_value(&pair.current),
            second: pair.second.as_ref().map(of_value),
        }
    }

    fn has(&self, value: &String) -> bool {
        self.current == *value || self.second.as_ref() == Some(value)
    }
}

/// The values that all members get next.
pub(in crate::host) struct Round {
    pub(crate) pair: CredentialPair,
    pub(crate) purpose: &'static str,
}

/// A member that has the new token of a rotation, if this machine has missed it. Clients may use it already.
pub(in crate::host) fn holder_of_new_token(
    credential: Credential,
    own: &CredentialPair,
    members: &BTreeMap<u64, Fingerprints>,
) -> Option<u64> {
    if credential == Credential::Secret || own.second.is_some() {
        return None;
    }
    let current = Fingerprints::of(credential, own).current;
    let holder = members
        .iter()
        .find(|(_, member)| member.current == current && member.second.is_some());
    holder.map(|(id, _)| *id)
}

/// `own` are the values on this machine, and `members` those of all. `fresh` is the token of
/// [`holder_of_new_token`], or else a value that has never been used.
pub(in crate::host) fn rounds(
    credential: Credential,
    is_finish: bool,
    own: &CredentialPair,
    members: &BTreeMap<u64, Fingerprints>,
    fresh: &Secret,
) -> Result<Vec<Round>, Refusal> {
    let known = Fingerprints::of(credential, own);
    let find = |is_wanted: &dyn Fn(&Fingerprints) -> bool| {
        members
            .iter()
            .find(|(_, member)| is_wanted(member))
            .map(|(id, _)| *id)
    };
    let key = credential.key();
    if let Some(id) = find(&|member| !member.has(&known.current) && !known.has(&member.current)) {
        let reason = format!(
            "node {id} has another one than this node. Write a current cluster file on the member that is \
             right, with aspenctl cluster-file FILE, and apply it on the other, with aspenctl join FILE"
        );
        return Err(Refusal::NotRotatable(key, reason));
    }
    let unfinished = |reason, finish| Refusal::RotationUnfinished {
        reason,
        command: format!("{}{finish} first", credential.name()),
    };
    if credential == Credential::Secret {
        let was_interrupted = find(&|member| member.second.is_some()).is_some();
        return Ok(rounds_of_secret(own, was_interrupted, fresh));
    }
    if !is_finish {
        if let Some(id) = find(&|member| member.current != known.current) {
            return Err(unfinished(
                format!("the last rotation has ended on only one of this node and node {id}"),
                " --finish",
            ));
        }
        let new = own.second.as_ref().unwrap_or(fresh);
        let wanted = Fingerprints::of(credential, &CredentialPair::new(&own.current, Some(new)));
        if let Some(id) = find(&|member| member.second.is_some() && *member != wanted) {
            let reason = format!(
                "node {id} has another new token than other members. Keep the one that your clients have: \
                 where {} differs, remove it from /etc/credstore, and restart the node",
                credential.second_key()
            );
            return Err(Refusal::NotRotatable(key, reason));
        }
        return Ok(vec![round(
            &own.current,
            Some(new),
            "Accept the new token too",
        )]);
    }
    let new = known.second.as_ref().unwrap_or(&known.current);
    let has_other = |member: &Fingerprints| {
        member.current != *new && member.second.as_ref() != Some(new)
            || member.second.as_ref().is_some_and(|second| second != new)
    };
    if let Some(id) = find(&has_other) {
        return Err(unfinished(
            format!("this node and node {id} do not have the same new {key}"),
            "",
        ));
    }
    Ok(vec![round(
        own.second.as_ref().unwrap_or(&own.current),
        None,
        "Revoke the old token",
    )])
}

fn rounds_of_secret(own: &CredentialPair, was_interrupted: bool, fresh: &Secret) -> Vec<Round> {
    let mut rounds = Vec::new();
    // Which of two secrets is the newer one is not known. So both are replaced.
    if was_interrupted {
        rounds.push(round(
            &own.current,
            own.second.as_ref(),
            "Settle the rotation that was interrupted",
        ));
    }
    rounds.push(round(
        &own.current,
        Some(fresh),
        "Accept the new secret too",
    ));
    rounds.push(round(fresh, Some(&own.current), "Use the new secret"));
    rounds.push(round(fresh, None, "Revoke the old secret"));
    rounds
}

fn round(current: &Secret, second: Option<&Secret>, purpose: &'static str) -> Round {
    Round {
        pair: CredentialPair::new(current, second),
        purpose,
    }
}
