//! Who may do what: [`allows`] is the one place that decides. What it does not list is denied.
//!
//! A known token has the rights of its [`TokenRole`], wherever it comes from. Any other request has
//! those that [`OpenAccess`] gives to its [`Origin`]. The tests have the result for every route.

use crate::http::routes::legacy::paths as legacy_paths;
use aspen_base::config::settings::{ClientSection, HttpSection};
use aspen_base::model::entry::Plain;

pub(super) enum TokenRole {
    Admin,
    /// Of `http.token`.
    AllKeys,
    Client(String, ClientSection),
}

/// Where a request comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Another machine, or a request under a foreign `Host`: see [`allows_any_host`].
    Remote,
    /// Any user of this machine.
    Local,
    /// The user of the nightly backup, which also covers a node that runs as another user.
    BackupUser,
    /// Root or the node's own user, who could both signal the node.
    Owner,
}

/// What requests without a known token may do. By default, nothing.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct OpenAccess {
    pub(super) keys: OpenKeys,
    owner: OwnerRights,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OpenKeys {
    #[default]
    Closed,
    /// Other machines get only what the legacy release gave them, and the migration guide's get and put.
    ToThisMachine,
    ToAll,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
enum OwnerRights {
    #[default]
    None,
    /// The migration guide's commands keep working after an upgrade has made an admin token.
    StopAndCheckpoint,
    Admin,
}

impl OpenAccess {
    pub(super) fn of(http: &HttpSection) -> Self {
        let has_admin_token = http.admin_token.is_some() || http.second_admin_token.is_some();
        if http.has_token_for_keys() {
            return Self::default();
        }
        let keys = if http.open_keys {
            OpenKeys::ToAll
        } else if http.insecure || !has_admin_token {
            OpenKeys::ToThisMachine
        } else {
            OpenKeys::Closed
        };
        let owner = match (has_admin_token, http.insecure) {
            (false, _) => OwnerRights::Admin,
            (true, true) => OwnerRights::StopAndCheckpoint,
            (true, false) => OwnerRights::None,
        };
        Self { keys, owner }
    }

    /// What both allow.
    pub(super) fn limited_to(self, other: Self) -> Self {
        Self {
            keys: self.keys.min(other.keys),
            owner: self.owner.min(other.owner),
        }
    }
}

/// Whether a request from `origin` has the `permission`. `role` is that of its token, if that is known.
pub(super) fn allows(
    open: OpenAccess,
    role: Option<&TokenRole>,
    origin: Origin,
    permission: Permission<'_>,
) -> bool {
    if let Some(role) = role {
        return role.allows(permission);
    }
    match permission {
        Permission::Admin => origin == Origin::Owner && open.owner == OwnerRights::Admin,
        Permission::Backup => {
            matches!(origin, Origin::Owner | Origin::BackupUser) && open.owner == OwnerRights::Admin
        }
        Permission::StopOrCheckpoint => origin == Origin::Owner && open.owner != OwnerRights::None,
        _ => match open.keys {
            OpenKeys::Closed => false,
            OpenKeys::ToThisMachine => origin != Origin::Remote || is_legacy_access(permission),
            OpenKeys::ToAll => true,
        },
    }
}

/// The legacy release could not list, watch or delete keys, and a TTL is a delayed delete.
fn is_legacy_access(permission: Permission<'_>) -> bool {
    matches!(
        permission,
        Permission::GetOrPut
            | Permission::Read(_)
            | Permission::Write(
                Plain::Set { .. } | Plain::SetMulti { .. } | Plain::CompareAndSet { .. }
            )
            | Permission::Monitor
            | Permission::LegacyStatus
    )
}

/// Whether a listener on loopback serves `path` under any `Host`, to a request without `Origin`. The request
/// must still have the permission for that path.
///
/// The legacy release did not check `Host`, so a proxy before it may send any. A web page can do the same
/// by DNS rebinding. So this holds only for a node that `has_legacy_data`, and only for that release's
/// routes for keys and monitoring. Those for keys need a POST, to which a browser adds `Origin`.
pub(crate) fn allows_any_host(has_legacy_data: bool, path: &str) -> bool {
    let is_legacy_route = matches!(path, "/health" | "/metrics")
        || legacy_paths::is_for_keys(path)
        || legacy_paths::is_for_monitoring(path);
    has_legacy_data && is_legacy_route
}

/// What a request needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Permission<'a> {
    /// A route for keys, or their description. Such a route asks again, once it knows the keys.
    SomeKeys,
    /// Like `SomeKeys`, for a route that only gets or sets the keys that it names.
    GetOrPut,
    /// To read this key, or all keys with this prefix.
    Read(&'a str),
    Write(&'a Plain),
    Monitor,
    /// The legacy routes that describe the cluster.
    LegacyStatus,
    Backup,
    StopOrCheckpoint,
    Admin,
    OtherPath,
}

impl Permission<'_> {
    pub(crate) fn is_for_admins(self) -> bool {
        matches!(self, Self::Backup | Self::StopOrCheckpoint | Self::Admin)
    }

    /// Completes "this request needs". It goes into the log, so it names no key.
    pub(super) fn right(self) -> &'static str {
        match self {
            Self::SomeKeys | Self::GetOrPut => "a prefix in read or write",
            Self::Read(_) => "a prefix in read or write that covers the keys which it asks for",
            Self::Write(_) => {
                "a prefix in write, one that covers each key that it changes, and one in read or write for each condition"
            }
            Self::Monitor => "monitor = true",
            Self::Backup | Self::StopOrCheckpoint | Self::Admin => "the admin token",
            Self::LegacyStatus | Self::OtherPath => "http.token or the admin token",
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

    fn allows(&self, permission: Permission<'_>) -> bool {
        let client = match self {
            Self::Admin => return true,
            Self::AllKeys => return !permission.is_for_admins(),
            Self::Client(_, client) => client,
        };
        match permission {
            Permission::SomeKeys | Permission::GetOrPut => {
                !client.read.is_empty() || !client.write.is_empty()
            }
            Permission::Read(key) => may_read(client, key),
            Permission::Write(change) => may_write(client, change),
            Permission::Monitor => client.monitor,
            Permission::LegacyStatus
            | Permission::Backup
            | Permission::StopOrCheckpoint
            | Permission::Admin
            | Permission::OtherPath => false,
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

#[cfg(test)]
mod tests;
