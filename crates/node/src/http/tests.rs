//! The router before the node serves and while it stops, and its OpenAPI description. `tests/node`
//! tests the responses of a serving node.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::collections::{BTreeMap, BTreeSet};

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Method, Request, StatusCode, header};
use axum::response::Response;
use serde_json::Value;
use tower::ServiceExt as _;

use super::messages::error::{ApiError, Code};
use super::middleware::request_guard;
use super::routes::legacy::paths::is_legacy;
use super::*;
use crate::raft::{Member, Node, Options, RaftStatus};
use crate::store::Sizes;
use crate::store::disk_reserve::Free;
use aspen_base::config::values::Backend;
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::DataDir;
use aspen_base::model::limits;
use aspen_base::model::raft_metadata::LogId;
use aspen_base::os::blocking_pool::in_a_test;
use aspen_migration::migration::progress::{Control, NoObserver};
use aspen_migration::migration::{self, MigrationOptions};

/// The routes, as the listener of a node without tokens calls them.
fn router(app: AppState) -> Router {
    let http = r#"{"listen": "127.0.0.1:1", "insecure": false, "max_connections": 1}"#;
    let (access, _) = ListenerAccess::from_section(&serde_json::from_str(http).unwrap()).unwrap();
    let caller = access
        .auth()
        .caller(None, super::access::rights::Origin::Owner);
    super::router(app).layer(axum::Extension(caller))
}

/// The status of a leader that is well.
pub(super) fn status() -> RaftStatus {
    let member = |id, address: &str, voter, lag| Member {
        id,
        address: address.to_owned(),
        voter,
        lag,
        last_heard_ms: Some(if id == 1 { 0 } else { 11_000 }),
        reachable: Some(id == 1),
        protocol: (id == 2).then_some(2),
        ..Member::default()
    };
    RaftStatus {
        node_id: 1,
        cluster_id: "c".to_owned(),
        feature_level: 0,
        feature_level_waits_for: vec![2],
        membership: "voter",
        barred: None,
        role: "leader",
        term: 5,
        leader: Some(1),
        members: vec![
            member(1, "127.0.0.1:7000", true, None),
            member(2, "127.0.0.1:7001", false, Some(3)),
        ],
        last_log_index: Some(1236),
        last_log_term_and_leader: Some((5, 1)),
        committed: Some(1235),
        last_applied: Some(LogId::of(5, 1, 1234)),
        last_purged: None,
        snapshot: None,
        quorum_age_ms: Some(7),
        backend: "sqlite",
        sizes: Sizes {
            database: 4096,
            wal: Some(8192),
        },
        reclaimable_bytes: Some(1024),
        compaction_bytes: None,
        log_bytes: 65536,
        disk: Some(Free {
            free: 1000,
            reserved: 50,
            size: 2000,
        }),
        full: None,
        locked: None,
        stalled: None,
        difference: None,
        behind: None,
        integrity: Default::default(),
        peer_errors: Vec::new(),
        recovery: None,
        failed: None,
    }
}

async fn send_request(router: &Router, method: &Method, path: &str) -> (StatusCode, Response) {
    let request = Request::builder().method(method).uri(path);
    let request = request.body(Body::empty()).unwrap();
    let response = router.clone().oneshot(request).await.unwrap();
    (response.status(), response)
}

async fn json(response: Response) -> Value {
    assert_eq!(response.headers()[header::CONTENT_TYPE], "application/json");
    let bytes = to_bytes(response.into_body(), 1 << 20).await.unwrap();
    serde_json::from_slice(&bytes).unwrap()
}

fn description() -> Value {
    let app = AppState::default();
    let _ = router(app.clone());
    serde_json::from_slice(&app.description()).unwrap()
}

/// Each path of the description with its methods.
fn described() -> BTreeMap<String, BTreeSet<String>> {
    let description = description();
    let paths = description["paths"].as_object().unwrap();
    let methods = |item: &Value| {
        let names = item.as_object().unwrap().keys();
        names.map(|name| name.to_ascii_uppercase()).collect()
    };
    let paths = paths.iter();
    paths
        .map(|(path, item)| (path.clone(), methods(item)))
        .collect()
}

#[tokio::test]
async fn every_route_takes_the_methods_that_are_described_and_says_so() {
    let router = router(AppState::default());
    let described = described();
    assert!(described.len() >= 12, "{described:?}");
    for (path, methods) in described {
        let path = path.replace("{key}", "a/b").replace("{id}", "7");
        let (status, response) = send_request(&router, &Method::PATCH, &path).await;
        assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED, "{path}");
        let allowed = response.headers()[header::ALLOW].to_str().unwrap();
        let allowed = allowed.split(',').filter(|method| *method != "HEAD");
        let allowed: BTreeSet<_> = allowed.map(str::to_owned).collect();
        assert_eq!(allowed, methods, "{path}");
        let error = &json(response).await["error"];
        if is_legacy(&path) {
            assert!(error.is_string(), "{path}")
        } else {
            assert_eq!(error["code"], "method_not_allowed")
        }
    }
}

#[tokio::test]
async fn before_the_node_serves_all_routes_but_health_ask_for_a_retry() {
    let app = AppState::default();
    let router = router(app.clone());
    for phase in [
        NodePhase::Starting,
        NodePhase::Locked("a lock".to_owned()),
        NodePhase::Migrating(Progress::default()),
        NodePhase::Stopping,
    ] {
        app.set(phase);
        for (path, methods) in described() {
            for method in methods {
                let method = method.parse().unwrap();
                let path = path.replace("{key}", "a/b").replace("{id}", "7");
                let (status, response) = send_request(&router, &method, &path).await;
                // Monitoring works in every phase.
                if ["/livez", "/metrics"].contains(&path.as_str()) {
                    assert_eq!(status, StatusCode::OK);
                    continue;
                }
                assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{method} {path}");
                assert_eq!(response.headers()[header::RETRY_AFTER], "1", "{path}");
                let body = json(response).await;
                let is_reported = match path.as_str() {
                    "/health" => body["checks"]["storage"]["status"].is_string(),
                    "/readyz" => body["status"] == "not_ready",
                    path if is_legacy(path) => body["error"].is_string(),
                    _ => body["error"]["code"] == "unavailable",
                };
                assert!(is_reported, "{path}: {body}");
            }
        }
        let (status, _) = send_request(&router, &Method::GET, "/no/such/route").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    }
}

#[test]
fn the_legacy_routes_are_deprecated_and_known_to_the_guard() {
    for (path, item) in description()["paths"].as_object().unwrap() {
        for operation in item.as_object().unwrap().values() {
            assert_eq!(operation["tags"][0] == "legacy", is_legacy(path), "{path}");
            let is_deprecated = is_legacy(path) || path == "/admin/checkpoint-wal";
            assert_eq!(operation["deprecated"] == true, is_deprecated, "{path}");
        }
    }
}

#[tokio::test]
async fn an_overloaded_node_refuses_a_legacy_request_in_the_legacy_form() {
    let app = AppState::default();
    let _under_way = [(); super::limits::MAX_REQUESTS].map(|()| app.limits().enter());
    let (status, response) = send_request(&router(app.clone()), &Method::POST, "/read").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(
        json(response).await["error"],
        ApiError::overloaded().message()
    );
}

/// Starts a node that is alone and has no data.
async fn single_node(dir: &DataDir) -> Node {
    let state_machine = in_a_test(|| {
        let locked = LockedDir::take(dir.clone(), "a test").unwrap();
        let options = MigrationOptions {
            backend: Backend::Memory,
            ..MigrationOptions::new("a test")
        };
        let control = Control::new(&NoObserver);
        let prepared = migration::prepare(&locked, &options, &control).unwrap();
        crate::store::open(&prepared, 1).unwrap()
    });
    let options = Options::new(1, "127.0.0.1:7000".parse().unwrap());
    Node::start_with(dir, state_machine, options).await.unwrap()
}

/// Regression: the 503 held the list of paths, although the description promises an error.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_node_answers_the_root_path_with_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let node = single_node(&DataDir::new(dir.path())).await;
    let app = AppState::default();
    let router = router(app.clone());
    app.set(NodePhase::Draining(node.clone()));
    let (status, response) = send_request(&router, &Method::GET, "/").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    assert_eq!(response.headers()[header::RETRY_AFTER], "1");
    assert_eq!(json(response).await["error"]["code"], "unavailable");
    // Routes that need a node still answer.
    let (status, _) = send_request(&router, &Method::GET, "/openapi.json").await;
    assert_eq!(status, StatusCode::OK);
    node.stop().await.unwrap();
}

#[tokio::test]
async fn probes_give_details_on_request_and_refuse_unknown_parameters() {
    let router = router(AppState::default());
    let (_, response) = send_request(&router, &Method::GET, "/livez").await;
    assert_eq!(json(response).await, serde_json::json!({"status": "live"}));
    let (_, response) = send_request(&router, &Method::GET, "/livez?verbose").await;
    let body = json(response).await;
    assert_eq!(body["phase"], "starting");
    assert!(body["uptime_seconds"].is_f64());
    let (status, response) = send_request(&router, &Method::GET, "/readyz?verbose").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
    let expected =
        serde_json::json!({"status": "not_ready", "checks": {"storage": {"status": "starting"}}});
    assert_eq!(json(response).await, expected);
    for path in ["/livez?verbose=maybe", "/readyz?quiet"] {
        let (status, response) = send_request(&router, &Method::GET, path).await;
        assert_eq!(status, StatusCode::BAD_REQUEST);
        assert_eq!(json(response).await["error"]["code"], "bad_request");
    }
}

#[test]
fn every_error_is_described_somewhere() {
    let text = description()["paths"].to_string();
    let missing = Code::ALL.iter().filter(|code| {
        let is_described = text.contains(&format!("`{}`: {}", code.name(), code.meaning()));
        // These errors belong to no route: unknown path, unknown method, malformed request.
        let outside = [
            Code::NoSuchRoute,
            Code::MethodNotAllowed,
            Code::HeadTooLarge,
        ];
        !is_described && !outside.contains(*code)
    });
    assert_eq!(missing.collect::<Vec<_>>(), [&Code::NotJson; 0]);
}

#[test]
fn the_openapi_description_is_consistent() {
    let description = description();
    let mut operations = BTreeSet::new();
    for (path, item) in description["paths"].as_object().unwrap() {
        for (method, operation) in item.as_object().unwrap() {
            let id = operation["operationId"].as_str().unwrap().to_owned();
            assert!(operations.insert(id), "{method} {path}");
            for (status, response) in operation["responses"].as_object().unwrap() {
                let content = response["content"].as_object();
                let is_raw_write = path == "/api/raw/{key}" && method != "get";
                let has_body = status != "304" && !(is_raw_write && status == "200");
                assert_eq!(
                    content.is_some_and(|c| !c.is_empty()),
                    has_body,
                    "{method} {path} {status}"
                );
            }
            let named = |name: &str| {
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                let mut names = parameters.filter(|p| p["in"] == "path");
                names.any(|parameter| parameter["name"] == name)
            };
            assert_eq!(path.contains("{key}"), named("key"), "{method} {path}");
        }
    }
    // Nothing refers to a schema that is not there.
    let text = description.to_string();
    let references = text.split("\"#/components/schemas/").skip(1);
    for name in references.map(|rest| rest.split('"').next().unwrap()) {
        assert!(
            description["components"]["schemas"][name].is_object(),
            "{name}"
        );
    }
}

#[test]
fn the_described_limits_are_the_enforced_limits() {
    let schemas = &description()["components"]["schemas"];
    assert_eq!(
        schemas["Batch"]["properties"]["set"]["maxItems"],
        limits::MAX_BATCH_KEYS
    );
    assert_eq!(
        schemas["Batch"]["properties"]["delete"]["maxItems"],
        limits::MAX_BATCH_KEYS
    );
    assert_eq!(
        schemas["Pair"]["properties"]["key"]["maxLength"],
        limits::MAX_KEY_BYTES
    );
    for name in ["Set", "Batch", "Pair"] {
        assert_eq!(schemas[name]["additionalProperties"], false, "{name}");
    }
}

/// Generated clients decoded a backup as text, and took any word for a consistency.
#[test]
fn the_description_declares_binary_bodies_enums_and_servers() {
    let description = description();
    let paths = &description["paths"];
    let backup = &paths["/admin/backup"]["get"]["responses"]["200"]["content"];
    let schema = &backup["application/vnd.sqlite3"]["schema"];
    assert_eq!(
        (&schema["type"], &schema["format"]),
        (&"string".into(), &"binary".into()),
        "{schema}"
    );
    let schema = |path: &str, name: &str| {
        let parameters = paths[path]["get"]["parameters"].as_array().unwrap();
        let named = parameters.iter().find(|found| found["name"] == name);
        named.unwrap()["schema"].clone()
    };
    let words = serde_json::json!(["linearizable", "lease", "stale"]);
    assert_eq!(schema("/api/kv/{key}", "consistency")["enum"], words);
    for (path, name) in [
        ("/livez", "verbose"),
        ("/readyz", "verbose"),
        ("/readyz", "restart"),
    ] {
        assert!(
            schema(path, name)["type"].to_string().contains("boolean"),
            "{path} {name}"
        );
    }
    let server = &description["servers"][0];
    assert_eq!(server["url"], "{scheme}://{address}/v1");
    assert_eq!(server["variables"]["address"]["default"], "localhost:8080");
    let tags: BTreeSet<_> = description["tags"]
        .as_array()
        .unwrap()
        .iter()
        .map(|tag| tag["name"].as_str())
        .collect();
    for (path, item) in paths.as_object().unwrap() {
        let operations = item.as_object().unwrap().values();
        let own: BTreeSet<_> = operations
            .flat_map(|operation| operation["tags"].as_array().unwrap())
            .map(Value::as_str)
            .collect();
        assert!(own.len() == 1 && own.is_subset(&tags), "{path}: {own:?}");
    }
}

/// Whether the node takes this body.
fn is_understood(path: &str, body: &str) -> bool {
    let body = body.as_bytes();
    match path {
        "/api/kv/{key}" => input::set("key".to_owned(), body).is_ok(),
        "/api/kv" => input::batch(body).is_ok(),
        _ => false,
    }
}

/// Generated documentation offers these examples as first requests. Regression test: they had
/// `"expect": "string"`, so each write was refused.
#[test]
fn requests_and_responses_about_keys_and_health_have_valid_examples() {
    let description = description();
    let operations = description["paths"].as_object().unwrap().iter();
    let operations = operations.flat_map(|(path, item)| {
        let methods = item.as_object().unwrap().values();
        methods.map(move |operation| (path, operation))
    });
    // Nobody should do what the others do as an example.
    let shown = ["keys", "health"];
    let shown = operations.filter(|(_, of)| shown.contains(&of["tags"][0].as_str().unwrap()));
    let mut count = 0;
    for (path, operation) in shown {
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        // The idempotency key must differ for each write.
        for parameter in parameters.filter(|parameter| parameter["in"] != "header") {
            let is_flag = parameter["schema"].to_string().contains("boolean");
            let is_described = is_flag || !parameter["example"].is_null();
            assert!(is_described, "{path}: {parameter}");
        }
        let body = &operation["requestBody"]["content"]["application/json"];
        let taken = body.is_null() || is_understood(path, &body["example"].to_string());
        assert!(taken, "{path}: {body}");
        let response = &operation["responses"]["200"]["content"]["application/json"];
        let schema = response["schema"]["$ref"].as_str().unwrap();
        let schema = &description["components"]["schemas"][schema.rsplit('/').next().unwrap()];
        let example = response["example"].as_object().expect(path);
        let mut required = schema["required"].as_array().into_iter().flatten();
        assert!(required.all(|name| example.contains_key(name.as_str().unwrap())));
        assert!(
            example
                .keys()
                .all(|name| !schema["properties"][name].is_null())
        );
        count += 1;
    }
    assert!(count > 8, "{count}");
}

/// Regression: `/` lacked this error, and `/livez` and `/metrics` had it but never give it.
#[test]
fn the_connection_limit_is_described_for_all_routes_except_the_probes() {
    for (path, item) in description()["paths"].as_object().unwrap() {
        let is_refused = !request_guard::PROBES.contains(&path.as_str());
        for (method, operation) in item.as_object().unwrap() {
            let text = operation["responses"]["503"]["description"].to_string();
            let is_described = text.contains(Code::TooManyConnections.name());
            assert_eq!(is_described, is_refused, "{method} {path}");
        }
    }
}
