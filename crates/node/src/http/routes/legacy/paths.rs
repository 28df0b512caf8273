//! The legacy paths, by what they give access to. A test compares them with the router.
//!
//! `/admin/checkpoint-wal` is not listed: Aspen's own releases have offered it with their own form
//! of errors.

/// Whether `path` reads or writes keys.
pub(crate) fn is_for_keys(path: &str) -> bool {
    matches!(path, "/read" | "/write")
}

/// Whether `path` is an operator's command.
pub(crate) fn is_for_admins(path: &str) -> bool {
    matches!(
        path,
        "/trigger-snapshot"
            | "/init"
            | "/add-learner"
            | "/change-membership"
            | "/admin/promote-learner"
            | "/add-peer"
    )
}

pub(crate) fn is_for_monitoring(path: &str) -> bool {
    matches!(
        path,
        "/leader" | "/raft-metrics" | "/node-info" | "/cluster-ticket"
    )
}

pub(crate) fn is_legacy(path: &str) -> bool {
    is_for_monitoring(path) || is_for_keys(path) || is_for_admins(path)
}
