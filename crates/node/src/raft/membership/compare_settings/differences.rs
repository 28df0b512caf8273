//! Finds the differences between the members' settings, and describes them for the operator.
//!
//! Every node describes a difference with the same text, so `aspenctl` can drop the duplicates.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use crate::raft::network::handshake::sanitize;
use aspen_base::protocol::member_settings::{ApiProtection, MemberSettings, TokenFingerprints};

/// How many settings a text names. A member may lack thousands of clients.
const MAX_NAMES: usize = 5;

/// How many further rounds a member must complete before its failure to connect to another member is
/// reported. One is not enough: that round may have begun while the other member was still down.
const CONFIRMING_ROUNDS: u64 = 2;

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Difference {
    /// The member that the operator should look at.
    pub(super) member: u64,
    /// The rest of a sentence that begins with "node ID".
    pub(super) text: String,
}

pub(super) fn texts_of(differences: &BTreeSet<Difference>, member: u64) -> Vec<String> {
    let own = differences.iter().filter(|it| it.member == member);
    own.map(|it| it.text.clone()).collect()
}

/// The differences in TLS, tokens and clients.
pub(super) fn in_protection(responses: &BTreeMap<u64, MemberSettings>) -> BTreeSet<Difference> {
    let all: Vec<_> = responses.values().map(|settings| &settings.api).collect();
    let mut found = BTreeSet::new();
    for (&member, settings) in responses {
        let own = &settings.api;
        let mut texts = Vec::from_iter(weaker_protection(own, &all));
        // A member that needs no token for keys lacks nearly every role. Listing those roles would only
        // repeat that it needs no token.
        let is_more_open = own.are_keys_open && all.iter().any(|other| !other.are_keys_open);
        if !is_more_open && !own.roles.is_empty() {
            texts.extend(other_roles(own, &all));
        }
        found.extend(texts.into_iter().map(|text| Difference { member, text }));
    }
    found
}

/// The members whose tokens for a role differ from the tokens that most members have. A member that
/// only has one token more or fewer is left to [`in_protection`].
pub(super) fn in_tokens(responses: &BTreeMap<u64, TokenFingerprints>) -> BTreeSet<Difference> {
    let mut found = BTreeSet::new();
    for (&member, roles) in responses {
        let mut names = Vec::new();
        for (name, own) in roles {
            let usual = most_common(responses.values().filter_map(|roles| roles.get(name)));
            if usual.is_some_and(|usual| !own.is_subset(usual) && !own.is_superset(usual)) {
                names.push(name);
            }
        }
        if !names.is_empty() {
            let text = format!(
                "differs from other members: it has another token for {}",
                listed(&names)
            );
            found.insert(Difference { member, text });
        }
    }
    found
}

fn weaker_protection(own: &ApiProtection, all: &[&ApiProtection]) -> Option<String> {
    let mut gaps = Vec::new();
    if own.roles.is_empty() && all.iter().any(|other| !other.roles.is_empty()) {
        gaps.push("it needs no token, neither for keys nor for /admin");
    } else if own.are_keys_open && all.iter().any(|other| !other.are_keys_open) {
        gaps.push("it needs no token for keys");
    }
    if !own.has_tls && all.iter().any(|other| other.has_tls) {
        gaps.push("its API has no TLS");
    }
    if gaps.is_empty() {
        return None;
    }
    let gaps = gaps.join(", and ");
    Some(format!("protects less than other members: {gaps}"))
}

fn other_roles(own: &ApiProtection, all: &[&ApiProtection]) -> Vec<String> {
    let mut lacking = Vec::new();
    let mut other_rights = Vec::new();
    let mut second_tokens = Vec::new();
    let names: BTreeSet<_> = all.iter().flat_map(|api| api.roles.keys()).collect();
    for name in names {
        let Some(role) = own.roles.get(name) else {
            lacking.push(name);
            continue;
        };
        let roles: Vec<_> = all.iter().filter_map(|api| api.roles.get(name)).collect();
        if Some(role.rights) != most_common(roles.iter().map(|role| role.rights)) {
            other_rights.push(name);
        }
        if role.has_second_token && roles.iter().any(|other| !other.has_second_token) {
            second_tokens.push(name);
        }
    }
    let kinds = [
        ("lacks", lacking),
        ("has other rights for", other_rights),
        ("accepts a second token for", second_tokens),
    ];
    let kinds = kinds.into_iter().filter(|(_, names)| !names.is_empty());
    kinds
        .map(|(what, names)| format!("differs from other members: it {what} {}", listed(&names)))
        .collect()
}

/// The value that most members have. In a tie, the value of the member with the lowest ID wins.
fn most_common<T: PartialEq>(values: impl Iterator<Item = T> + Clone) -> Option<T> {
    let count = |value: &T| values.clone().filter(|other| other == value).count();
    values.clone().min_by_key(|value| Reverse(count(value)))
}

pub(super) fn listed(names: &[&String]) -> String {
    let shown = names.iter().take(MAX_NAMES).map(|name| sanitize(name));
    let shown = shown.collect::<Vec<_>>().join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => shown,
        more => format!("{shown} and {more} more"),
    }
}

/// Tracks failures to connect over several rounds, to distinguish a running member that another member
/// cannot reach from a member that was only down for a moment.
#[derive(Default)]
pub(super) struct UnreachedAddresses {
    /// The key is `(from, member)`, where `from` reports that it cannot reach `member` although both
    /// answer this node. The value is the round number of `from` when this node first saw that report.
    since: BTreeMap<(u64, u64), u64>,
}

impl UnreachedAddresses {
    /// Takes the responses of a round. Returns the members that answer this node, but that another
    /// member has failed to reach for [`CONFIRMING_ROUNDS`] further rounds.
    pub(super) fn confirm(&mut self, responses: &BTreeMap<u64, MemberSettings>) -> Vec<Difference> {
        let before = std::mem::take(&mut self.since);
        let mut found = Vec::new();
        for (&from, settings) in responses {
            for (&member, address) in &settings.unreached {
                if !responses.contains_key(&member) {
                    continue;
                }
                let since = before.get(&(from, member)).copied();
                // A member that restarts counts its rounds from 0 again.
                let since = since.map_or(settings.round, |since| since.min(settings.round));
                self.since.insert((from, member), since);
                if settings.round - since >= CONFIRMING_ROUNDS {
                    let address = sanitize(address);
                    let text = format!("runs, but node {from} cannot reach it at {address}");
                    found.push(Difference { member, text });
                }
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use aspen_base::protocol::member_settings::{RoleSummary, roles_with_other_tokens};

    /// The texts for three protected members, of which `change` alters the last.
    fn texts(change: impl Fn(&mut ApiProtection)) -> Vec<String> {
        let names = ["http.token", "http.admin_token", "http.clients.app"];
        let mut settings = MemberSettings::default();
        settings.api.has_tls = true;
        settings.api.roles = names.map(|it| (it.into(), RoleSummary::default())).into();
        let mut responses = BTreeMap::from([(1, settings.clone()), (2, settings.clone())]);
        change(&mut settings.api);
        responses.insert(3, settings);
        let found = in_protection(&responses).into_iter();
        found
            .map(|it| format!("{} {}", it.member, it.text))
            .collect()
    }

    #[test]
    fn each_kind_of_difference_names_the_member_that_has_it() {
        assert_eq!(texts(|_| {}), [""; 0]);
        let less = |gap: &str| [format!("3 protects less than other members: {gap}")];
        assert_eq!(texts(|api| api.has_tls = false), less("its API has no TLS"));
        let only_admin = texts(|api| {
            api.roles.retain(|name, _| name == "http.admin_token");
            api.are_keys_open = true;
        });
        assert_eq!(only_admin, less("it needs no token for keys"));

        let differs = |what: &str| {
            [format!(
                "3 differs from other members: it {what} http.clients.app"
            )]
        };
        let with_role = |has_second_token, rights| {
            let role = RoleSummary {
                has_second_token,
                rights,
            };
            texts(|api| api.roles.extend([("http.clients.app".into(), role)]))
        };
        assert_eq!(with_role(false, 1), differs("has other rights for"));
        assert_eq!(with_role(true, 0), differs("accepts a second token for"));
        let without = texts(|api| api.roles.retain(|name, _| name != "http.clients.app"));
        assert_eq!(without, differs("lacks"));
    }

    /// Each letter is a token.
    fn tokens(letters: &str) -> TokenFingerprints {
        BTreeMap::from([(
            "http.token".to_owned(),
            letters.bytes().map(|letter| [letter; 8]).collect(),
        )])
    }

    #[test]
    fn the_member_with_another_token_is_named_but_not_one_that_is_a_round_behind() {
        for (members, expected) in [
            (["a", "a", "a"], vec![]),
            (["a", "ab", "ab"], vec![]),
            (["b", "ab", "b"], vec![]),
            (["a", "b", "b"], vec![1]),
            (["ab", "ab", "ac"], vec![3]),
            (["a", "b", "c"], vec![2, 3]),
        ] {
            let found = in_tokens(&(1..).zip(members.map(tokens)).collect());
            assert_eq!(
                Vec::from_iter(found.iter().map(|found| found.member)),
                expected
            );
        }
    }

    #[test]
    fn a_newcomer_needs_exactly_the_tokens_of_the_roles_that_it_has() {
        for (own, new, is_refused) in [
            ("ab", "ba", false),
            ("b", "a", true),
            ("b", "ab", true),
            ("ab", "a", true),
        ] {
            assert_eq!(
                !roles_with_other_tokens(&tokens(own), &tokens(new)).is_empty(),
                is_refused
            );
        }
        assert!(!roles_with_other_tokens(&BTreeMap::new(), &tokens("a")).is_empty());
        assert!(roles_with_other_tokens(&tokens("a"), &BTreeMap::new()).is_empty());
    }

    #[test]
    fn a_member_that_is_down_or_has_just_returned_is_not_called_unreachable() {
        let mut addresses = UnreachedAddresses::default();
        let mut count = |round, is_up| {
            let failing = MemberSettings {
                round,
                unreached: BTreeMap::from([(2, "h:1".to_owned())]),
                ..MemberSettings::default()
            };
            let mut responses = BTreeMap::from([(1, failing)]);
            if is_up {
                responses.insert(2, MemberSettings::default());
            }
            addresses.confirm(&responses).len()
        };
        assert_eq!([1, 2, 3].map(|round| count(round, false)), [0; 3]);
        assert_eq!([4, 4, 5, 6].map(|round| count(round, true)), [0, 0, 0, 1]);
        assert_eq!([1, 2, 3].map(|round| count(round, true)), [0, 0, 1]);
    }
}
