//! The settings that members report to each other, so that they can notice when their settings differ.
//!
//! No token leaves its node. A member that asks for [`TokenFingerprints`] sends a new random key each
//! time. So a response shows only whether tokens are equal; a fingerprint cannot be looked up in a
//! table or replayed.
//!
//! A peer can still test guesses against a fingerprint, so a weak token that was chosen manually is not safe
//! from the other members.

use std::collections::{BTreeMap, BTreeSet};

use ring::{digest, hmac};
use serde::{Deserialize, Serialize};

/// How a node protects its API.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiProtection {
    pub has_tls: bool,
    /// Whether a request without a token may read and write all keys.
    pub are_keys_open: bool,
    /// By the name of the setting: `http.token`, `http.admin_token` or `http.clients.NAME`.
    pub roles: BTreeMap<String, RoleSummary>,
    /// By the same names.
    #[serde(skip)]
    pub tokens: BTreeMap<String, Vec<TokenDigest>>,
}

/// The SHA-256 of a token.
#[derive(Clone, PartialEq, Eq)]
pub struct TokenDigest(Vec<u8>);

impl TokenDigest {
    pub fn of(token: &str) -> Self {
        Self(
            digest::digest(&digest::SHA256, token.as_bytes())
                .as_ref()
                .to_vec(),
        )
    }
}

impl std::fmt::Debug for TokenDigest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("(hidden)")
    }
}

/// The tokens that a member accepts for each role, as it reports them.
pub type TokenFingerprints = BTreeMap<String, BTreeSet<[u8; 8]>>;

/// The roles of a `new` member for which this node has other tokens, or none.
pub fn roles_with_other_tokens<'a>(
    own: &TokenFingerprints,
    new: &'a TokenFingerprints,
) -> Vec<&'a String> {
    Vec::from_iter(new.keys().filter(|name| own.get(*name) != new.get(*name)))
}

impl ApiProtection {
    pub fn token_fingerprints(&self, key: &[u8]) -> TokenFingerprints {
        let key = hmac::Key::new(hmac::HMAC_SHA256, key);
        let fingerprint =
            |token: &TokenDigest| hmac::sign(&key, &token.0).as_ref().first_chunk().copied();
        let roles = self.tokens.iter();
        roles
            .map(|(name, tokens)| {
                (
                    name.clone(),
                    tokens.iter().filter_map(fingerprint).collect(),
                )
            })
            .collect()
    }
}

/// A role that has a token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleSummary {
    pub has_second_token: bool,
    /// A hash of a client's prefixes and of `monitor`; 0 for the other roles.
    pub rights: u64,
}

/// A member's settings, as it reports them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberSettings {
    pub api: ApiProtection,
    /// How often this process has asked all other members.
    pub round: u64,
    /// The members to which it got no connection in that round, and the addresses that it tried.
    pub unreached: BTreeMap<u64, String>,
}

/// The value of [`RoleSummary::rights`]. Neither the order of the prefixes matters, nor whether one
/// for writing is also listed for reading.
pub fn hash_of_rights(read: &[String], write: &[String], monitor: bool) -> u64 {
    let readable: BTreeSet<_> = read.iter().chain(write).collect();
    let writable: BTreeSet<_> = write.iter().collect();
    let mut bytes = vec![u8::from(monitor)];
    for (right, prefixes) in [(b'r', readable), (b'w', writable)] {
        for prefix in prefixes {
            bytes.push(right);
            bytes.extend((prefix.len() as u64).to_le_bytes());
            bytes.extend(prefix.as_bytes());
        }
    }
    xxhash_rust::xxh3::xxh3_64(&bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::protocol::peer::{decode, encode};

    #[test]
    fn the_bytes_of_the_message_stay() {
        let role = RoleSummary {
            has_second_token: true,
            rights: 7,
        };
        let settings = MemberSettings {
            api: ApiProtection {
                has_tls: true,
                are_keys_open: false,
                roles: BTreeMap::from([("a".to_owned(), role)]),
                tokens: BTreeMap::new(),
            },
            round: 5,
            unreached: BTreeMap::from([(3, "b".to_owned())]),
        };
        let number = u64::to_le_bytes;
        let role = [&number(1)[..], b"a", &[1], &number(7)].concat();
        let unreached = [&number(1)[..], &number(3), &number(1), b"b"].concat();
        let bytes = [&[1, 0][..], &number(1), &role, &number(5), &unreached].concat();
        assert_eq!(encode(&settings).unwrap(), bytes);
        assert_eq!(decode::<MemberSettings>(&bytes).unwrap(), settings);
    }

    #[test]
    fn tokens_are_sent_only_as_fingerprints_under_the_key_of_the_question() {
        let api = ApiProtection {
            tokens: BTreeMap::from([("a".to_owned(), vec![TokenDigest::of("token")])]),
            ..ApiProtection::default()
        };
        assert_eq!(
            encode(&api).unwrap(),
            encode(&ApiProtection::default()).unwrap()
        );
        let one = 1_u64.to_le_bytes();
        let fingerprint = [149, 183, 247, 180, 161, 222, 100, 135];
        assert_eq!(
            encode(&api.token_fingerprints(b"key")).unwrap(),
            [&one[..], &one, b"a", &one, &fingerprint].concat()
        );
        assert_ne!(
            api.token_fingerprints(b"key"),
            api.token_fingerprints(b"other")
        );
    }

    #[test]
    fn the_same_rights_in_another_form_have_the_same_hash() {
        let [a, b] = ["a/", "b/"].map(str::to_owned);
        let both = [a.clone(), b.clone()];
        let hash = hash_of_rights(&both, &both[1..], false);
        assert_eq!(hash, hash_of_rights(&both[..1], &both[1..], false));
        assert_eq!(hash, hash_of_rights(&[b, a], &both[1..], false));
        assert_ne!(hash, hash_of_rights(&both, &both[1..], true));
        assert_ne!(hash, hash_of_rights(&both, &both[..1], false));
    }
}
