//! Who may use each route, for each kind of node and caller.
#![allow(clippy::unwrap_used)]

use axum::http::Method;
use serde_json::{Value, json};

use super::*;
use crate::http::middleware::path_permissions::required_permission;
use crate::http::{AppState, router};

/// Each letter is a caller that the route admits:
///
/// - with a token: `A`dmin, `T` of `http.token`, a `C`lient with a prefix, a `M`onitoring client
/// - without one: `r`emote with legacy access, `k` with open keys, the `b`ackup's user and the `o`wner
///   of a node without tokens, the owner of an `u`pgraded node with an admin token, and a `n`obody
///   where keys are closed
const ROUTES: &str = "
    GET    /                        ATCMrkboun
    GET    /health                  ATCMrkboun
    GET    /livez                   ATCMrkboun
    GET    /readyz                  ATCMrkboun
    GET    /metrics                 AT.Mrkbou.
    GET    /status                  AT.Mrkbou.
    GET    /leader                  AT..rkbou.
    GET    /raft-metrics            AT..rkbou.
    GET    /node-info               AT..rkbou.
    GET    /cluster-ticket          AT..rkbou.
    POST   /read                    ATC.rkbou.
    POST   /write                   ATC.rkbou.
    GET    /api/kv/{key}            ATC.rkbou.
    POST   /api/kv/{key}            ATC.rkbou.
    PUT    /api/kv/{key}            ATC.rkbou.
    DELETE /api/kv/{key}            ATC..kbou.
    GET    /api/kv                  ATC..kbou.
    POST   /api/kv                  ATC..kbou.
    GET    /api/raw/{key}           ATC..kbou.
    PUT    /api/raw/{key}           ATC..kbou.
    DELETE /api/raw/{key}           ATC..kbou.
    GET    /api/keys                ATC..kbou.
    GET    /api/count               ATC..kbou.
    GET    /api/watch               ATC..kbou.
    GET    /openapi.json            ATC..kbou.
    POST   /admin/shutdown          A......ou.
    POST   /admin/checkpoint        A......ou.
    POST   /admin/checkpoint-wal    A......o..
    POST   /admin/compact           A......o..
    POST   /admin/scrub             A......o..
    POST   /admin/snapshot          A......o..
    POST   /admin/leader            A......o..
    GET    /admin/members           A......o..
    POST   /admin/members           A......o..
    DELETE /admin/members/{id}      A......o..
    GET    /admin/backup            A.....bo..
    POST   /admin/backup            A.....bo..
    GET    /admin/digest            A......o..
    GET    /admin/migration         A......o..
    POST   /admin/migration         A......o..
    POST   /admin/promote-learner   A......o..
    POST   /trigger-snapshot        A......o..
    POST   /init                    A......o..
    POST   /add-learner             A......o..
    POST   /change-membership       A......o..
    POST   /add-peer                A......o..";

/// A node on which each of the `set` keys of `[http]` is true, or has a token.
fn node(set: &str) -> OpenAccess {
    let mut http = json!({"listen": "127.0.0.1:1", "insecure": false, "max_connections": 1});
    for key in set.split_whitespace() {
        http[key] = match key {
            "insecure" | "open_keys" => json!(true),
            "clients" => json!({"shop": {"token": "shop"}}),
            _ => json!(key),
        };
    }
    OpenAccess::of(&serde_json::from_value(http).unwrap())
}

/// The letter of [`ROUTES`] for a remote caller, a local user, the backup's user and the owner, without a token.
const NODES: [(&str, &str); 12] = [
    ("", "rkbo"),
    ("insecure", "rkbo"),
    ("insecure open_keys", "kkbo"),
    ("insecure admin_token", "rkku"),
    ("insecure admin_token open_keys", "kkku"),
    ("admin_token open_keys", "kkkk"),
    ("admin_token", "nnnn"),
    ("token", "nnnn"),
    ("clients", "nnnn"),
    ("insecure token", "nnnn"),
    ("insecure admin_token clients", "nnnn"),
    ("insecure open_keys token", "nnnn"),
];

#[test]
fn every_route_admits_exactly_the_callers_of_its_row() {
    let app = AppState::default();
    drop(router(app.clone()));
    let description: Value = serde_json::from_slice(&app.description()).unwrap();
    let rows = Vec::from_iter(
        ROUTES
            .lines()
            .map(|row| Vec::from_iter(row.split_whitespace())),
    );
    let client = |client| TokenRole::Client(String::new(), client);
    let roles = [
        ('A', TokenRole::Admin),
        ('T', TokenRole::AllKeys),
        (
            'C',
            client(ClientSection {
                write: vec!["k".into()],
                ..ClientSection::default()
            }),
        ),
        (
            'M',
            client(ClientSection {
                monitor: true,
                ..ClientSection::default()
            }),
        ),
    ];
    for (path, methods) in description["paths"].as_object().unwrap() {
        for method in methods.as_object().unwrap().keys() {
            let method: Method = method.to_uppercase().parse().unwrap();
            let row = rows
                .iter()
                .find(|row| row.starts_with(&[method.as_str(), path]));
            let admitted = row.unwrap_or_else(|| panic!("{method} {path} has no row"))[2];
            let admits = |open, role, origin| {
                required_permission(&method, path).is_none_or(|it| allows(open, role, origin, it))
            };
            let is_new = ["/", "/livez", "/readyz", "/status"].contains(&path.as_str())
                || path.starts_with("/api/");
            assert_eq!(
                allows_any_host(true, path),
                admitted.contains('r') && !is_new,
                "{method} {path} under a foreign Host"
            );
            assert!(!allows_any_host(false, path));
            for (settings, letters) in NODES {
                let origins = [
                    Origin::Remote,
                    Origin::Local,
                    Origin::BackupUser,
                    Origin::Owner,
                ];
                for (origin, letter) in origins.into_iter().zip(letters.chars()) {
                    let case = format!("{method} {path} from {origin:?} with {settings:?}");
                    let open = node(settings);
                    assert_eq!(
                        admits(open, None, origin),
                        admitted.contains(letter),
                        "{case}"
                    );
                    for (letter, role) in &roles {
                        let expected = admitted.contains(*letter);
                        assert_eq!(
                            admits(open, Some(role), origin),
                            expected,
                            "{letter}: {case}"
                        );
                    }
                }
            }
        }
    }
}
