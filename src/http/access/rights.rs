//! What each role may do: the one place that decides. What is not listed here is denied.
//!
//! | need | a client | `http.token` | `http.admin_token` |
//! |---|---|---|---|
//! | a key, or all keys with a prefix | within one of its prefixes | yes | yes |
//! | `/openapi.json` | with any prefix | yes | yes |
//! | `/metrics`, `/status` | with `monitor` | yes | yes |
//! | `/admin` and below, legacy commands | no | no | yes |
//! | any other path, known or not | no | yes | yes |

use crate::config::sections::ClientSection;
use crate::format::entry::Plain;

pub(super) enum TokenRole {
    Admin,
    /// Of `http.token`.
    AllKeys,
    Client(String, ClientSection),
}

/// What a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission<'a> {
    /// A route for keys, or their description. Such a route asks again, once it knows the keys.
    SomeKeys,
    /// To read this key, or all keys with this prefix.
    Read(&'a str),
    Write(&'a Plain),
    Monitor,
    Admin,
    OtherPath,
}

impl Permission<'_> {
    /// Completes "this request needs". It goes into the log, so it names no key.
    pub(super) fn right(self) -> &'static str {
        match self {
            Self::SomeKeys => "a prefix in read or write",
            Self::Read(_) => "a prefix in read or write that covers the keys which it asks for",
            Self::Write(_) => {
                "a prefix in write, one that covers each key that it changes, and one in read or write for each condition"
            }
            Self::Monitor => "monitor = true",
            Self::Admin => "the admin token",
            Self::OtherPath => "http.token or the admin token",
        }
    }
}

impl TokenRole {
    /// No client's name has a dot.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Admin => "http.admin_token",
            Self::AllKeys => "http.token",
            Self::Client(name, _) => name,
        }
    }

    pub(super) fn allows(&self, permission: Permission<'_>) -> bool {
        let client = match self {
            Self::Admin => return true,
            Self::AllKeys => return !matches!(permission, Permission::Admin),
            Self::Client(_, client) => client,
        };
        match permission {
            Permission::SomeKeys => !client.read.is_empty() || !client.write.is_empty(),
            Permission::Read(key) => may_read(client, key),
            Permission::Write(change) => may_write(client, change),
            Permission::Monitor => client.monitor,
            Permission::Admin | Permission::OtherPath => false,
        }
    }
}

fn may_read(client: &ClientSection, key: &str) -> bool {
    let mut prefixes = client.write.iter().chain(&client.read);
    prefixes.any(|prefix| key.starts_with(prefix))
}

/// A write without keys enters the Raft log too, so it needs the right to write some key.
fn may_write(client: &ClientSection, change: &Plain) -> bool {
    let is_from_client = !matches!(
        change,
        Plain::Idempotent(_) | Plain::Name { .. } | Plain::Level { .. } | Plain::Expire { .. }
    );
    is_from_client && !client.write.is_empty() && foreign_key(client, change).is_none()
}

/// The first key that `change` sets or deletes and `client` may not write, or else the first key of
/// a condition that it may not read.
pub(super) fn foreign_key<'a>(client: &ClientSection, change: &'a Plain) -> Option<&'a String> {
    let is_foreign = |key: &&String| !client.write.iter().any(|prefix| key.starts_with(prefix));
    match change {
        Plain::Set { key, .. } | Plain::CompareAndSet { key, .. } | Plain::Delete { key } => {
            Some(key).filter(is_foreign)
        }
        Plain::SetMulti { pairs } => pairs.iter().map(|(key, _)| key).find(is_foreign),
        Plain::Batch { set, delete } => {
            let mut changed = set.iter().map(|(key, _)| key).chain(delete);
            changed.find(is_foreign)
        }
        Plain::Transaction(it) => {
            let mut changed = it.set.iter().map(|(key, ..)| key).chain(&it.delete);
            let mut expected = it.expect.iter().map(|(key, _)| key);
            changed
                .find(is_foreign)
                .or_else(|| expected.find(|key| !may_read(client, key)))
        }
        Plain::Idempotent(_) | Plain::Name { .. } | Plain::Level { .. } | Plain::Expire { .. } => {
            None
        }
    }
}
