//! Tells a cluster file that the operator has edited from one that is out of date. It reads and changes
//! nothing.
//!
//! Each file has a history: fingerprints of the values that it was written with, and of all earlier ones.
//! So has each member, in its copy of the file. For a value in which they differ:
//!
//! - If the member has had the file's value, the file is out of date. The exception is a name or an address
//!   that was edited in an export of the member's present value. The history records that edit, so it counts
//!   only once. Nor is it out of date if its history goes beyond all of the member's: the member has then
//!   missed such an edit.
//! - If the file has had the member's value, the file is newer, or was edited since.
//! - Otherwise neither knows the other, and only a member that has seen the whole life of its cluster can
//!   tell: see [`MemberHistory::is_complete`].
//!
//! A machine that is new or has lost its disk has no history, so it cannot tell that a file is out of date.
//! With an old file, `join --replace` may add the member under its former host name, and a later `join` there
//! without `--via` may bring back outdated certificate names.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::digest::{SHA256, digest};

use super::http_of;
use crate::host::refusal::Refusal;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Secret;

/// Enough that two values never have the same fingerprint by chance.
const FINGERPRINT_BYTES: usize = 8;

/// What a cluster file has a value for. The text of each is part of the stored fingerprints.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::host) enum Subject {
    Secret,
    AdminToken,
    Token,
    Ca,
    Names,
    Peer(u64),
    Http(u64),
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret => f.write_str("cluster.secret"),
            Self::AdminToken => f.write_str("http.admin_token"),
            Self::Token => f.write_str("http.token"),
            Self::Ca => f.write_str("CA"),
            Self::Names => f.write_str("list of names"),
            Self::Peer(id) => write!(f, "peer address of member {id}"),
            Self::Http(id) => write!(f, "API address of member {id}"),
        }
    }
}

impl Subject {
    fn is_address(self) -> bool {
        matches!(self, Self::Peer(_) | Self::Http(_))
    }

    pub(crate) fn is_credential(self) -> bool {
        matches!(
            self,
            Self::Secret | Self::AdminToken | Self::Token | Self::Ca
        )
    }
}

pub(in crate::host) type Values = BTreeMap<Subject, String>;

pub(in crate::host) fn values_of(file: &ClusterFile) -> Values {
    let mut values = credential_values(
        Some(&file.secret),
        file.admin_token.as_ref(),
        file.token.as_ref(),
    );
    values.extend(certificate_values(file));
    for (id, line) in &file.members {
        values.insert(Subject::Peer(*id), line.peer.clone());
        values.insert(Subject::Http(*id), http_of(file, *id));
    }
    values
}

/// The values of a member that has these `settings`, and this `copy` of its cluster file.
pub(in crate::host) fn values_in_force(settings: &Settings, copy: Option<&ClusterFile>) -> Values {
    let http = &settings.http;
    let mut values = credential_values(
        settings.cluster.secret.as_ref(),
        http.admin_token.as_ref(),
        http.token.as_ref(),
    );
    if let Some(copy) = copy
        && http.tls().is_some()
    {
        values.extend(certificate_values(copy));
    }
    for (id, member) in &settings.cluster.initial_members {
        values.insert(Subject::Peer(*id), member.peer.clone());
        values.insert(Subject::Http(*id), member.http.clone());
    }
    values
}

fn credential_values(
    secret: Option<&Secret>,
    admin_token: Option<&Secret>,
    token: Option<&Secret>,
) -> Values {
    let all = [
        (Subject::Secret, secret),
        (Subject::AdminToken, admin_token),
        (Subject::Token, token),
    ];
    let set = all
        .into_iter()
        .filter_map(|(subject, value)| Some((subject, value?.reveal().to_owned())));
    set.collect()
}

fn certificate_values(file: &ClusterFile) -> Values {
    let mut values = Values::new();
    if let Some(ca) = &file.ca {
        values.insert(Subject::Ca, BASE64.encode(&ca.certificate));
        values.insert(Subject::Names, file.names.join(", "));
    }
    values
}

pub(in crate::host) fn fingerprint(subject: Subject, value: &str) -> String {
    let hash = digest(&SHA256, format!("{subject}={value}").as_bytes());
    hex::encode(&hash.as_ref()[..FINGERPRINT_BYTES])
}

pub(in crate::host) fn fingerprints(values: &Values) -> BTreeSet<String> {
    values
        .iter()
        .map(|(subject, value)| fingerprint(*subject, value))
        .collect()
}

/// Adds the present values of `file` to its history.
pub(in crate::host) fn record(file: &mut ClusterFile) {
    file.history.extend(fingerprints(&values_of(file)));
}

/// Makes `file` an export, in which the operator may go back to an earlier name or address.
pub(in crate::host) fn mark_as_current(file: &mut ClusterFile) {
    let mut values = values_of(file);
    values.retain(|subject, _| !subject.is_credential());
    file.history_head = fingerprints(&values);
}

/// Stands for this edit of this export. A later export has it in its history, and so gives another one.
fn fingerprint_of_edit(file: &ClusterFile, subject: Subject, value: &str) -> String {
    let history = String::from_iter(file.history.iter().map(String::as_str));
    fingerprint(subject, &format!("{value} after {history}"))
}

/// What a member has, and has had.
#[derive(Clone, Debug, Default)]
pub(in crate::host) struct MemberHistory {
    pub(crate) in_force: Values,
    pub(crate) fingerprints: BTreeSet<String>,
    /// Whether it is a founder. It then knows each earlier cluster file, and each earlier address. It may
    /// not know a credential that was rotated manually.
    pub(crate) is_complete: bool,
}

/// A value that the operator has changed in the file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::host) struct Change {
    pub(crate) subject: Subject,
    pub(crate) from: Option<String>,
    pub(crate) to: Option<String>,
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let subject = self.subject;
        match (&self.from, &self.to) {
            (None, _) if subject.is_credential() => write!(f, "the node gets the file's {subject}"),
            _ if subject.is_credential() => {
                write!(
                    f,
                    "the file has another {subject}, which replaces the node's"
                )
            }
            (from, to) => {
                let [from, to] = [from, to].map(|value| {
                    value
                        .as_deref()
                        .filter(|value| !value.is_empty())
                        .unwrap_or("none")
                });
                write!(f, "the {subject} changes from {from} to {to}")
            }
        }
    }
}

/// `join` neither adds nor removes another member, so an address that one side lacks is no difference.
fn differs(subject: Subject, present: Option<&String>, wanted: Option<&String>) -> bool {
    let is_unset = |value: Option<&String>| value.is_none_or(String::is_empty);
    match (is_unset(present), is_unset(wanted)) {
        (true, true) => false,
        (false, false) => present != wanted,
        _ => !subject.is_address(),
    }
}

impl MemberHistory {
    /// The subjects for which `file` has a value that this member has replaced.
    pub(crate) fn outdated_in(&self, file: &ClusterFile) -> Vec<Subject> {
        if self.is_new_file(file) {
            return Vec::new();
        }
        let is_later = file.history.len() > self.fingerprints.len()
            && file.history.is_superset(&self.fingerprints);
        let mut values = values_of(file);
        values.retain(|&subject, value| {
            if is_later && !subject.is_credential() {
                return false;
            }
            let present = self.in_force.get(&subject);
            let goes_back = present
                .is_some_and(|present| file.history_head.contains(&fingerprint(subject, present)))
                && !self
                    .fingerprints
                    .contains(&fingerprint_of_edit(file, subject, value));
            differs(subject, present, Some(value)) && self.has_had(subject, value) && !goes_back
        });
        values.into_keys().collect()
    }

    /// The deliberate changes in `file`, of which nothing is outdated. Fails if it has another difference.
    pub(crate) fn changes_in(&self, file: &ClusterFile) -> Result<Vec<Change>, Refusal> {
        let wanted = values_of(file);
        let is_new_file = self.is_new_file(file);
        let mut changes = Vec::new();
        let mut uncertain = Vec::new();
        for subject in BTreeSet::from_iter(wanted.keys().chain(self.in_force.keys()).copied()) {
            let from = self.in_force.get(&subject);
            let to = wanted.get(&subject);
            if !differs(subject, from, to) {
                continue;
            }
            // Release 0.6.0 records no fingerprint of an empty list of names.
            let is_based_on_present = from.is_none_or(|value| {
                value.is_empty() || file.history.contains(&fingerprint(subject, value))
            });
            match to {
                None if subject.is_credential() => {
                    return Err(Refusal::LessProtection(subject.to_string()));
                }
                _ if is_based_on_present
                    || self.is_complete && (subject.is_address() || is_new_file) =>
                {
                    changes.push(Change {
                        subject,
                        from: from.cloned(),
                        to: to.cloned(),
                    });
                }
                _ => uncertain.push(subject.to_string()),
            }
        }

        if !uncertain.is_empty() {
            return Err(Refusal::SuspectFile(uncertain));
        }
        Ok(changes)
    }

    /// `aspenctl cluster-file` with members makes such a file, with new credentials.
    fn is_new_file(&self, file: &ClusterFile) -> bool {
        file.cluster_id.is_none()
            && !values_of(file)
                .iter()
                .any(|(subject, value)| subject.is_credential() && self.has_had(*subject, value))
    }

    pub(crate) fn has_had(&self, subject: Subject, value: &str) -> bool {
        self.fingerprints.contains(&fingerprint(subject, value))
    }

    /// The member's copy of `file` once it is applied.
    pub(crate) fn copy_after(&self, file: &ClusterFile) -> ClusterFile {
        let mut copy = self.copy_during(file, &[]);
        for (subject, value) in values_of(file) {
            let head = &file.history_head;
            if !head.is_empty()
                && !subject.is_credential()
                && !head.contains(&fingerprint(subject, &value))
            {
                copy.history
                    .insert(fingerprint_of_edit(file, subject, &value));
            }
        }
        copy
    }

    /// Its copy until then. A repeated command must not take its own `changes` for earlier values.
    pub(crate) fn copy_during(&self, file: &ClusterFile, changes: &[Change]) -> ClusterFile {
        let mut copy = file.clone();
        copy.history_head.clear();
        copy.history.extend(self.fingerprints.iter().cloned());
        copy.history.extend(fingerprints(&self.in_force));
        record(&mut copy);
        for change in changes {
            if let Some(value) = &change.to {
                copy.history.remove(&fingerprint(change.subject, value));
            }
        }
        copy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fingerprints_that_files_store_stay_the_same() {
        let subjects = [
            Subject::Secret,
            Subject::AdminToken,
            Subject::Token,
            Subject::Ca,
            Subject::Names,
            Subject::Peer(1),
            Subject::Http(1),
        ];
        let found = subjects.map(|subject| fingerprint(subject, "x")).join(" ");
        assert_eq!(
            found,
            "816fe7701cf36573 f05f4d5118cda795 2fc3251114883761 905a9da2a00f9cbe e7925685396070b0 718002954ed9fdb5 1d147c6fc49fe516"
        );
    }
}
