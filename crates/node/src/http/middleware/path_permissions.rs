//! What each path needs. One that is not listed needs `http.token`.
//!
//! The health routes are open, because load balancers call them without a token. They reveal no key
//! and no value, and of other nodes only their problems. The page at `/` is static.

use axum::http::Method;

use crate::http::access::rights::Permission;
use crate::http::messages::input::RAW_PREFIX;
use crate::http::routes::legacy::paths as legacy_paths;
use aspen_base::protocol::api::watch;

/// `None` if the path is open to all.
pub(crate) fn required_permission(method: &Method, path: &str) -> Option<Permission<'static>> {
    Some(match path {
        "/" | "/health" | "/livez" | "/readyz" => return None,
        "/metrics" | "/status" => Permission::Monitor,
        "/api/kv" | "/api/keys" | "/api/count" | watch::PATH | "/openapi.json" => {
            Permission::SomeKeys
        }
        "/admin/shutdown" | "/admin/checkpoint" => Permission::StopOrCheckpoint,
        "/admin/backup" => Permission::Backup,
        "/admin" => Permission::Admin,
        _ if path.starts_with("/api/kv/") => match *method {
            Method::GET | Method::HEAD | Method::POST | Method::PUT => Permission::GetOrPut,
            _ => Permission::SomeKeys,
        },
        _ if path.starts_with(RAW_PREFIX) => Permission::SomeKeys,
        _ if legacy_paths::is_for_keys(path) => Permission::GetOrPut,
        _ if legacy_paths::is_for_monitoring(path) => Permission::LegacyStatus,
        _ if path.starts_with("/admin/") || legacy_paths::is_for_admins(path) => Permission::Admin,
        _ => Permission::OtherPath,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_that_only_resembles_a_listed_one_does_not_get_its_rule() {
        for path in ["/admin", "/admin/", "/admin/shutdown/", "/admin//members"] {
            assert_eq!(
                required_permission(&Method::GET, path),
                Some(Permission::Admin)
            );
        }
        for path in [
            "",
            "*",
            "/health/",
            "/healthz",
            "//health",
            "/HEALTH",
            "/livez/../api/kv/x",
            "/administer",
            "/api/kvs",
            "/api/new",
            "/metrics/",
        ] {
            assert_eq!(
                required_permission(&Method::GET, path),
                Some(Permission::OtherPath),
                "{path}"
            );
        }
    }
}
