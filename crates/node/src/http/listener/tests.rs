//! Clients of every kind against a small router. The timeout under test is short and the others are
//! hours, so only that timeout can end a connection.
#![allow(clippy::unwrap_used, clippy::expect_used)]

use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use axum::Error;
use axum::body::{Body, Bytes, HttpBody};
use axum::http::StatusCode;
use axum::routing::{get, post};
use http_body::Frame;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinHandle;

use super::*;
use aspen_base::config::settings::{ClientTable, HttpSection};
use aspen_base::config::values::Secret;

/// After this long without an event a test has failed.
const TIMEOUT: Duration = Duration::from_secs(60);
const SHORT: Duration = Duration::from_millis(100);
const NEVER: Duration = Duration::from_secs(3600);

const LONG_TIMEOUTS: Timeouts = Timeouts {
    head: NEVER,
    idle: NEVER,
    stall: NEVER,
    mebibyte: NEVER,
    linger: NEVER,
};

const GET: &str = "GET / HTTP/1.1\r\nHost: localhost\r\n\r\n";
const POST: &str = "POST /read HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n";

/// Settings as they are by default, on any port.
fn settings() -> HttpSection {
    HttpSection {
        listen: "127.0.0.1:0".parse().unwrap(),
        insecure: false,
        open_keys: false,
        max_connections: 1024,
        tls_certificate: None,
        tls_key: None,
        token: None,
        admin_token: None,
        second_token: None,
        second_admin_token: None,
        clients: ClientTable::new(),
    }
}

/// An endless body that signals when it is dropped.
struct Endless(mpsc::UnboundedSender<()>);

impl HttpBody for Endless {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Error>>> {
        Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(&[b'x'; 65536])))))
    }
}

impl Drop for Endless {
    fn drop(&mut self) {
        let _ = self.0.send(());
    }
}

/// Whether this is the error that a route gets when the body does not arrive in time.
fn timed_out(error: &(dyn std::error::Error + 'static)) -> bool {
    std::iter::successors(Some(error), |error| error.source())
        .filter_map(|error| error.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::TimedOut)
}

struct Server {
    address: SocketAddr,
    access: ListenerAccess,
    stop: oneshot::Sender<()>,
    running: JoinHandle<io::Result<()>>,
    /// Gets a signal for each endless body that is dropped.
    dropped: mpsc::UnboundedReceiver<()>,
    /// Lets `/wait` answer.
    go: Arc<Semaphore>,
    /// Gets a signal for each request to `/wait`.
    waiting: mpsc::UnboundedReceiver<()>,
}

async fn start(times: Timeouts, settings: &HttpSection) -> Server {
    let (drops, dropped) = mpsc::unbounded_channel();
    let (waits, waiting) = mpsc::unbounded_channel();
    let go = Arc::new(Semaphore::new(0));
    let permits = Arc::clone(&go);
    let wait = move || async move {
        let _ = waits.send(());
        permits.acquire().await.unwrap().forget();
        "waited"
    };
    let read = |body: Body| async {
        match axum::body::to_bytes(body, 1 << 30).await {
            Ok(bytes) => (StatusCode::OK, bytes.len().to_string()),
            Err(error) => (StatusCode::REQUEST_TIMEOUT, timed_out(&error).to_string()),
        }
    };
    let stubborn = |body: Body| async {
        let _ = axum::body::to_bytes(body, 1 << 30).await;
        std::future::pending::<()>().await;
    };
    let router = Router::new()
        .route("/", get(|| async { "hello" }))
        .route("/closed", get(|| async { "hello" }))
        .route("/endless", get(|| async { Body::new(Endless(drops)) }))
        .route("/wait", get(wait))
        .route("/read", post(read))
        .route("/stubborn", post(stubborn));
    let listener = TcpListener::bind(settings.listen).await.unwrap();
    let address = listener.local_addr().unwrap();
    let (access, _) = ListenerAccess::from_section(settings).unwrap();
    let (stop, stopped) = oneshot::channel();
    let serving = serve(listener, router, access.clone(), times, 0, async {
        let _ = stopped.await;
    });
    Server {
        address,
        access,
        stop,
        running: tokio::spawn(serving),
        dropped,
        go,
        waiting,
    }
}

impl Server {
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    /// A connection on which `text` was sent.
    async fn send(&self, text: &str) -> TcpStream {
        let mut stream = self.connect().await;
        stream.write_all(text.as_bytes()).await.unwrap();
        stream
    }

    /// All that comes back for `text` until the server closes.
    async fn request(&self, text: &str) -> String {
        rest(&mut self.send(text).await).await
    }

    async fn stop(self) {
        self.stop.send(()).unwrap();
        let ended = timeout(TIMEOUT, self.running).await.expect("it hangs");
        ended.unwrap().unwrap();
    }
}

/// What comes until the other side closes, or resets.
async fn rest(stream: &mut TcpStream) -> String {
    let mut bytes = Vec::new();
    let read = timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await;
    let _ = read.expect("the connection stays open");
    String::from_utf8(bytes).unwrap()
}

/// What comes up to `end`, which must be there.
async fn until(stream: &mut TcpStream, end: &str) -> String {
    let mut text = String::new();
    while !text.contains(end) {
        let mut bytes = [0; 4096];
        let read = timeout(TIMEOUT, stream.read(&mut bytes)).await;
        let length = read.expect("nothing comes").unwrap();
        assert_ne!(length, 0, "closed after {text:?}");
        text.push_str(std::str::from_utf8(&bytes[..length]).unwrap());
    }
    text
}

#[tokio::test]
async fn a_head_that_does_not_end_ends_the_connection() {
    let times = Timeouts {
        head: SHORT,
        ..LONG_TIMEOUTS
    };
    let server = start(times, &settings()).await;
    for part in ["", "G", "GET / HTTP/1.1\r\nHost: local"] {
        assert_eq!(server.request(part).await, "", "{part:?}");
    }
    server.stop().await;
}

#[tokio::test]
async fn a_connection_without_a_next_request_is_closed() {
    let times = Timeouts {
        idle: SHORT,
        ..LONG_TIMEOUTS
    };
    let server = start(times, &settings()).await;
    let mut stream = server.send(GET).await;
    until(&mut stream, "hello").await;
    assert_eq!(rest(&mut stream).await, "");
    server.stop().await;
}

#[tokio::test]
async fn an_unfinished_body_fails_in_its_route_and_closes_the_connection() {
    let times = Timeouts {
        stall: SHORT,
        linger: SHORT,
        ..LONG_TIMEOUTS
    };
    let server = start(times, &settings()).await;
    let mut stream = server.send(&format!("{POST}12345")).await;
    let response = until(&mut stream, "true").await;
    assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
    assert_eq!(rest(&mut stream).await, "");
    let stubborn = POST.replace("/read", "/stubborn");
    assert_eq!(server.request(&format!("{stubborn}12345")).await, "");
    server.stop().await;
}

/// Without the header, a client would send its next request on the closed connection.
#[tokio::test]
async fn a_response_before_the_end_of_the_body_says_that_the_connection_closes() {
    let server = start(LONG_TIMEOUTS, &settings()).await;
    for line in ["GET /", "POST /", "POST /unknown"] {
        for unfinished in [
            "Content-Length: 10\r\n\r\n",
            "Content-Length: 10\r\n\r\n12345",
            "Transfer-Encoding: chunked\r\n\r\n",
        ] {
            let request = format!("{line} HTTP/1.1\r\nHost: localhost\r\n{unfinished}");
            let response = server.request(&request).await;
            let says_so = response.contains("connection: close\r\n");
            assert!(says_so, "{request:?}: {response}");
        }
    }
    server.stop().await;
}

#[tokio::test]
async fn an_unread_body_that_has_arrived_leaves_the_connection_open() {
    let server = start(LONG_TIMEOUTS, &settings()).await;
    let unread = POST.replace("/read", "/unknown");
    let mut stream = server.send(&format!("{unread}1234567890")).await;
    let response = until(&mut stream, "\r\n\r\n").await;
    assert!(response.starts_with("HTTP/1.1 404 "), "{response}");
    stream.write_all(GET.as_bytes()).await.unwrap();
    until(&mut stream, "hello").await;
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_does_not_read_its_response_is_disconnected() {
    let times = Timeouts {
        stall: SHORT,
        ..LONG_TIMEOUTS
    };
    let mut server = start(times, &settings()).await;
    let _stream = server
        .send("GET /endless HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .await;
    let dropped = timeout(TIMEOUT, server.dropped.recv()).await;
    dropped.expect("the answer stays in memory").unwrap();
    server.stop().await;
}

#[tokio::test]
async fn a_head_that_is_too_large_gets_an_error_however_much_follows() {
    let server = start(LONG_TIMEOUTS, &settings()).await;
    let line = format!("x: {}\r\n", "y".repeat(1000));
    let long = format!("GET / HTTP/1.1\r\nHost: localhost\r\n{}", line.repeat(800));
    let many = format!("GET / HTTP/1.1\r\n{}\r\n", "a: b\r\n".repeat(101));
    for head in [long, many] {
        let mut stream = server.send(&head).await;
        stream.shutdown().await.unwrap();
        let response = rest(&mut stream).await;
        assert!(response.starts_with("HTTP/1.1 431 "), "{response:?}");
    }
    let path = "z".repeat(15_000);
    let fits = server
        .request(&format!("GET /{path} HTTP/1.0\r\n\r\n"))
        .await;
    assert!(fits.starts_with("HTTP/1.0 404 "), "{fits}");
    server.stop().await;
}

#[tokio::test]
async fn a_malformed_request_is_refused_and_the_next_is_served() {
    let times = Timeouts {
        linger: SHORT,
        ..LONG_TIMEOUTS
    };
    let server = start(times, &settings()).await;
    let before = Code::BadRequest.total();
    for rubbish in [
        "\0\0\0\0\r\n\r\n",
        "GET\r\n\r\n",
        "GET / HTTP/9.9\r\n\r\n",
        "GET / HTTP/1.1\r\nno colon\r\n\r\n",
        "POST /read HTTP/1.1\r\nHost: localhost\r\nContent-Length: x\r\n\r\n",
        "POST /read HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\n",
        "\u{16}\u{3}\u{1}\u{2}\u{0}\u{1}\r\n",
    ] {
        let response = server.request(rubbish).await;
        assert!(
            response.starts_with("HTTP/1.1 400 "),
            "{rubbish:?}: {response}"
        );
    }
    // These responses were in no metric: hyper gives them by itself. Others count, too, meanwhile.
    let counted = async {
        while Code::BadRequest.total() < before + 7 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, counted).await.expect("7 refusals");
    until(&mut server.send(GET).await, "hello").await;
    server.stop().await;
}

#[tokio::test]
async fn a_connection_over_the_limit_gets_an_error_and_the_limit_can_be_raised() {
    let mut settings = settings();
    settings.max_connections = 1;
    let server = start(LONG_TIMEOUTS, &settings).await;
    let mut first = server.send(GET).await;
    until(&mut first, "hello").await;
    let response = server.request(GET).await;
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    assert!(head.starts_with("HTTP/1.1 503 "), "{head}");
    assert!(head.contains(&format!("content-length: {}\r\n", body.len())));
    let body: serde_json::Value = serde_json::from_str(body).unwrap();
    assert_eq!(body["error"]["code"], "too_many_connections");

    settings.max_connections = 2;
    server.access.set_limit(&settings);
    until(&mut server.send(GET).await, "hello").await;
    drop(first);
    // The server notices the close a little later. Until then it is full.
    let room = async {
        while !server
            .request("GET / HTTP/1.0\r\n\r\n")
            .await
            .contains("hello")
        {}
    };
    timeout(TIMEOUT, room).await.expect("it stays full");
    server.stop().await;
}

/// Regression test: silent connections held all slots, and most health probes got no response.
#[tokio::test]
async fn silent_connections_over_the_limit_do_not_block_later_ones() {
    let mut settings = settings();
    settings.max_connections = 1;
    let server = start(LONG_TIMEOUTS, &settings).await;
    let mut silent = Vec::new();
    for _ in 0..=MAX_OVER_LIMIT {
        silent.push(server.connect().await);
    }
    let response = server.request(GET).await;
    assert!(response.starts_with("HTTP/1.1 503 "), "{response}");
    assert_eq!(rest(&mut silent[1]).await, "");
    drop(silent);
    server.stop().await;
}

#[tokio::test]
async fn a_stop_waits_for_responses_and_for_nothing_else() {
    let times = Timeouts {
        linger: SHORT,
        ..LONG_TIMEOUTS
    };
    // Nobody else listens there once it has stopped.
    let mut settings = settings();
    settings.listen = "127.0.0.78:0".parse().unwrap();
    let mut server = start(times, &settings).await;
    let mut idle = server.send(GET).await;
    until(&mut idle, "hello").await;
    let mut silent = server.connect().await;
    let mut half_head = server.send("GET / HTTP/1.1\r\nHost: loc").await;
    let mut half_next = server.send(&format!("{GET}GET /")).await;
    until(&mut half_next, "hello").await;
    let mut half_body = server.send(&format!("{POST}1234")).await;
    let wait = "GET /wait HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let mut under_way = server.send(wait).await;
    let waits = timeout(TIMEOUT, server.waiting.recv()).await;
    waits.expect("it never has the request").unwrap();
    let unread = "GET /endless HTTP/1.1\r\nHost: localhost\r\n\r\n";
    let _unread = server.send(unread).await;

    server.stop.send(()).unwrap();
    for stream in [&mut idle, &mut silent, &mut half_head, &mut half_next] {
        assert_eq!(rest(stream).await, "");
    }
    let response = rest(&mut half_body).await;
    assert!(response.starts_with("HTTP/1.1 408 "), "{response}");
    assert!(TcpStream::connect(server.address).await.is_err());
    // The one that is still waited for.
    assert!(!server.running.is_finished());
    server.go.add_permits(1);
    let response = rest(&mut under_way).await;
    assert!(response.contains("connection: close\r\n"), "{response}");
    assert!(response.ends_with("waited"), "{response}");
    let ended = timeout(TIMEOUT, server.running).await.expect("it hangs");
    ended.unwrap().unwrap();
}

/// hyper's `pipeline_flush` would hold the first response back until the second
/// request is whole.
#[tokio::test]
async fn a_response_does_not_wait_for_the_next_request() {
    let server = start(LONG_TIMEOUTS, &settings()).await;
    let mut stream = server.send(&format!("{GET}{GET}GET / HT")).await;
    let mut text = until(&mut stream, "hello").await;
    if text.matches("hello").count() < 2 {
        text += &until(&mut stream, "hello").await;
    }
    assert_eq!(text.matches("hello").count(), 2);
    server.stop().await;
}

#[tokio::test]
async fn a_client_that_has_closed_its_side_is_answered() {
    let server = start(LONG_TIMEOUTS, &settings()).await;
    for request in [GET, "GET /wait HTTP/1.1\r\nHost: localhost\r\n\r\n"] {
        let mut stream = server.send(request).await;
        stream.shutdown().await.unwrap();
        server.go.add_permits(1);
        let response = rest(&mut stream).await;
        assert!(response.starts_with("HTTP/1.1 200 OK"), "{response}");
    }
    let old = server.request("GET / HTTP/1.0\r\n\r\n").await;
    assert!(old.starts_with("HTTP/1.0 200 OK") && old.ends_with("hello"));
    server.stop().await;
}

#[tokio::test]
async fn every_response_has_security_headers_and_no_route_bypasses_the_guard() {
    let mut settings = settings();
    settings.token = Some(Secret::new("0123456789abcdef"));
    let server = start(LONG_TIMEOUTS, &settings).await;
    let bearer = "Authorization: Bearer 0123456789abcdef\r\n";
    for (path, header, status) in [
        ("/", "", 200),
        ("/closed", "", 401),
        ("/closed", bearer, 200),
        ("/nothing", "", 401),
        ("/nothing", bearer, 404),
        ("/admin/shutdown", bearer, 403),
        ("*", "", 401),
        ("/health", "", 404),
    ] {
        let request = format!("GET {path} HTTP/1.0\r\n{header}\r\n");
        let response = server.request(&request).await.to_lowercase();
        assert!(
            response.contains(&format!("http/1.0 {status} ")),
            "{response}"
        );
        assert!(response.contains("\r\nx-content-type-options: nosniff\r\n"));
        assert!(response.contains("\r\ncache-control: no-store\r\n"));
        let asks = response.contains("\r\nwww-authenticate: bearer\r\n");
        assert_eq!(asks, status == 401, "{response}");
    }
    let foreign = "GET / HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n";
    assert!(server.request(foreign).await.starts_with("HTTP/1.1 403 "));
    server.stop().await;
}

/// Regression test: a failed accept was retried at once, which kept the event loop busy.
#[tokio::test(start_paused = true)]
async fn a_failed_accept_is_retried_with_backoff() {
    let tries = std::cell::Cell::new(0);
    let forbidden = || {
        tries.set(tries.get() + 1);
        std::future::ready(Err(Errno::EPERM.into()))
    };
    let mut log_limit = RateLimit::new(LOG_INTERVAL);
    let accepted = timeout(60 * BACKOFF.1, accept(forbidden, &mut log_limit));
    assert!(accepted.await.is_err());
    assert!((60..100).contains(&tries.get()), "{tries:?}");
}
