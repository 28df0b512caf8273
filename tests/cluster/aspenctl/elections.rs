//! `aspenctl` during an election. The nodes are fakes, so the election happens at an exact moment.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::{Value, json};

use super::retry::assert_handed_over;
use super::{offline, printed, text};

/// Starts a server. `respond` gets the target of each request, and returns the whole response.
/// Returns the option that names the server to `aspenctl`.
pub(super) fn fake_node(mut respond: impl FnMut(&str) -> String + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for client in listener.incoming() {
            let mut client = client.unwrap();
            let target = read_request(&client);
            client.write_all(respond(&target).as_bytes()).unwrap();
        }
    });
    format!("--endpoint=http://{address}")
}

/// Returns the target of a request. Reads all of the request, because unread bytes would reset the
/// connection when it is closed.
pub(super) fn read_request(client: &TcpStream) -> String {
    let mut reader = BufReader::new(client);
    let lines = (&mut reader).lines().map(Result::unwrap);
    let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
    let length = head
        .iter()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0_u8; length.map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body).unwrap();
    head[0].split(' ').nth(1).unwrap().to_owned()
}

pub(super) fn http_response(status: &str, body: &Value) -> String {
    let body = body.to_string();
    let length = body.len();
    format!("HTTP/1.1 {status}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}")
}

/// Regression: if the endpoint with the wrong protocol came first, the request was not repeated.
#[test]
fn a_request_is_repeated_during_an_election_in_any_order_of_the_endpoints() {
    let broken = fake_node(|_| "SSH-2.0-server\r\n\r\n".to_owned());
    let alone = text(&offline(&[&broken, "get", "key"]));
    assert!(alone.contains("does not speak HTTP"), "{alone}");
    // The node refuses every other request, so each command needs a second attempt.
    let mut has_leader = true;
    let node = fake_node(move |_| {
        has_leader = !has_leader;
        match has_leader {
            true => http_response("200 OK", &json!({ "key": "key", "value": "value" })),
            false => http_response("503 Service Unavailable", &json!({})),
        }
    });
    for [first, second] in [[&broken, &node], [&node, &broken]] {
        let output = offline(&[first, second, "get", "key"]);
        assert_eq!(printed(&output, 0), "value\n");
    }
}

/// A load balancer closes its connections to a node that it finds down.
#[test(slow)]
fn a_read_is_repeated_after_a_dropped_connection() {
    let pair = json!({ "key": "key", "value": "value" });
    let page = json!({ "pairs": [pair], "next": null, "index": 1 });
    for (command, body) in [("get", pair), ("list", page)] {
        let whole = http_response("200 OK", &body);
        let mut responses = [0, whole.len() - 1].into_iter();
        let balancer =
            fake_node(move |_| whole[..responses.next().unwrap_or(whole.len())].to_owned());
        assert!(!printed(&offline(&[&balancer, command, "key"]), 0).is_empty());
    }
}

/// Regression: a node that was elected while `aspenctl` waited was restarted without a hand-over.
#[test(slow)]
fn a_node_that_is_elected_just_before_its_restart_hands_leadership_over() {
    let leads = Arc::new(AtomicBool::new(false));
    let node_leads = Arc::clone(&leads);
    let (mut checks, mut elections) = (0, 0);
    let node = fake_node(move |target| {
        let leads = node_leads.load(Ordering::SeqCst);
        let body = match target {
            "/status" => status(if leads { "leader" } else { "follower" }),
            "/admin/members" => json!({ "leader": null, "members": [] }),
            "/admin/leader" => {
                node_leads.store(false, Ordering::SeqCst);
                json!({})
            }
            "/readyz?verbose&restart" => {
                // The first check is that of all nodes. The node is elected during the next one,
                // and once more after its hand-over.
                checks += 1;
                if checks > 1 && !leads && elections < 2 {
                    elections += 1;
                    node_leads.store(true, Ordering::SeqCst);
                }
                json!({})
            }
            _ => json!({}),
        };
        http_response("200 OK", &body)
    });
    let output = offline(&[&node, "rolling-restart", "--restart", "true"]);
    let report = printed(&output, 0);
    assert!(report.contains("elected meanwhile (leader)\n"), "{report}");
    assert_handed_over(&report, "leadership handed over");
    assert!(!leads.load(Ordering::SeqCst), "{report}");
}

/// The `/status` of a node that has just started.
fn status(role: &str) -> Value {
    json!({
        "version": "0.1.0",
        "uptime_seconds": 0.0,
        "node_id": 1,
        "membership": "voter",
        "role": role,
        "term": 1,
        "members": [],
        "lag": 0,
        "storage": { "backend": "sqlite", "database_bytes": 0, "log_bytes": 0 },
    })
}

/// Regression: the last word was "nothing was done", which held only for the last attempt.
#[test(slow)]
fn a_refused_write_is_in_doubt_only_after_an_unconfirmed_attempt() {
    for (first, later, is_in_doubt) in [
        ("504 Gateway Timeout", "503 Service Unavailable", true),
        ("504 Gateway Timeout", "507 Insufficient Storage", true),
        ("504 Gateway Timeout", "409 Conflict", false),
        ("503 Service Unavailable", "507 Insufficient Storage", false),
    ] {
        let mut statuses = std::iter::once(first).chain(std::iter::repeat(later));
        let node = fake_node(move |target| match target {
            "/livez" => http_response("200 OK", &json!({})),
            _ => http_response(statuses.next().unwrap(), &json!({})),
        });
        let said = text(&offline(&[&node, "--timeout=2", "put", "key", "value"]));
        let last = said.lines().last().unwrap();
        assert!(
            last.contains(&format!("answered {}", &later[..3])),
            "{said}"
        );
        assert_eq!(
            last.contains("may still take effect"),
            is_in_doubt,
            "{said}"
        );
    }
}
