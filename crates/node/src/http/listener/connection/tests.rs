//! Slow clients. Time is simulated: it advances only while both sides wait, so the load of the
//! machine does not matter.
#![allow(clippy::unwrap_used)]

use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::http::StatusCode;
use axum::routing::{get, post};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use super::*;
use crate::http::ListenerAccess;
use crate::http::messages::build_response;

const GET: &[u8] = b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Serves `stream` with `router` and a node's limits.
async fn serve(stream: DuplexStream, router: Router, turns: Turns) {
    let settings = r#"{"listen": "127.0.0.1:0", "insecure": false, "max_connections": 1}"#;
    let (access, _) =
        ListenerAccess::from_section(&serde_json::from_str(settings).unwrap()).unwrap();
    let guard = RequestGuard::new("127.0.0.1:0".parse().unwrap(), access);
    let timeouts = Timeouts::default();
    let guard = Arc::new(guard);
    drive(stream, None, router, guard, timeouts, turns, pending()).await;
}

/// Serves `client`, and returns its result.
async fn served<F: Future>(router: Router, client: impl FnOnce(DuplexStream) -> F) -> F::Output {
    let (near, far) = duplex(1 << 10);
    let serving = serve(far, router, Turns::new());
    tokio::join!(serving, client(near)).1
}

/// Reads the response to `GET` at one KiB per second until the server closes. Returns the number of
/// bytes and of seconds.
async fn slowly(mut client: DuplexStream) -> (usize, u64) {
    client.write_all(GET).await.unwrap();
    let (mut bytes, mut length, began) = ([0; 1 << 10], 0, Instant::now());
    while let Ok(read @ 1..) = client.read(&mut bytes).await {
        length += read;
        sleep(Duration::from_secs(1)).await;
    }
    (length, began.elapsed().as_secs())
}

/// Regression test: each byte extended the deadline by 45 seconds, and 64 such clients held the
/// memory for all responses.
#[tokio::test(start_paused = true)]
async fn a_response_that_holds_memory_has_a_deadline_that_depends_on_its_length() {
    let memory = Arc::new(Semaphore::new(1));
    let budget = Arc::clone(&memory);
    let large = move || {
        let share = Arc::clone(&budget).try_acquire_owned().ok();
        async { build_response::with_share(StatusCode::OK, vec![b'x'; 1 << 20], share) }
    };
    let router = Router::new().route("/", get(large));
    let (_, seconds) = served(router, slowly).await;
    assert!((60..70).contains(&seconds), "{seconds}");
    assert_eq!(memory.available_permits(), 1);
}

/// Regression test: a slow reader was disconnected by the idle timeout, which started when its
/// response was ready.
#[tokio::test(start_paused = true)]
async fn a_client_that_reads_slowly_gets_all_of_its_response() {
    const LENGTH: usize = 300 << 10;
    let router = Router::new().route("/", get(|| async { vec![b'x'; LENGTH] }));
    let (length, seconds) = served(router, slowly).await;
    assert!(length > LENGTH, "{length} bytes in {seconds} s");
}

#[tokio::test(start_paused = true)]
async fn a_head_that_comes_slowly_has_no_more_time_than_others() {
    let router = Router::new().route("/", get(|| async { "hello" }));
    let seconds = served(router, |mut client| async move {
        client.write_all(GET).await.unwrap();
        assert_ne!(client.read(&mut [0; 1 << 10]).await.unwrap(), 0);
        let began = Instant::now();
        client.write_all(b"GET / HTTP/1.1\r\n").await.unwrap();
        while client.write_all(b"a: b\r\n").await.is_ok() {
            sleep(Duration::from_secs(1)).await;
        }
        began.elapsed().as_secs()
    })
    .await;
    assert!((10..12).contains(&seconds), "{seconds}");
}

#[tokio::test(start_paused = true)]
async fn bytes_of_a_body_that_come_now_and_then_are_no_stall() {
    let read = |body: Bytes| async move { body.len().to_string() };
    let router = Router::new().route("/", post(read));
    let response = served(router, |mut client| async move {
        let head = "POST / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\n";
        client.write_all(head.as_bytes()).await.unwrap();
        for _ in 0..10 {
            sleep(Duration::from_secs(40)).await;
            client.write_all(b"1").await.unwrap();
        }
        response_to(&mut client).await
    })
    .await;
    assert!(response.starts_with("HTTP/1.1 200 OK\r\n"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn the_nodes_processing_time_does_not_count_towards_a_clients_timeout() {
    let wait = || async {
        sleep(Duration::from_secs(3600)).await;
        "waited"
    };
    let router = Router::new().route("/", get(wait));
    let response = served(router, |mut client| async move {
        client.write_all(GET).await.unwrap();
        response_to(&mut client).await
    })
    .await;
    assert!(response.ends_with("waited"), "{response}");
}

/// What comes first, which is all of a short response.
async fn response_to(client: &mut DuplexStream) -> String {
    let mut bytes = [0; 1 << 10];
    let length = client.read(&mut bytes).await.unwrap();
    String::from_utf8_lossy(&bytes[..length]).into_owned()
}

/// The clients never read, so this also shows that a blocked connection holds no turn.
#[tokio::test]
async fn other_tasks_run_while_many_connections_have_much_to_send() {
    const PIECE: &[u8] = &[b'x'; 16 << 10];
    for (path, clients, pieces_each) in [(watch::PATH, 1000, 2), ("/", 20, 100)] {
        let encoded = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&encoded);
        let endless = move || async move {
            Body::from_stream(futures_util::stream::repeat_with(move || {
                counter.fetch_add(1, Ordering::Relaxed);
                io::Result::Ok(PIECE)
            }))
        };
        let (router, turns) = (Router::new().route(path, get(endless)), Turns::new());
        let mut connections = Vec::new();
        for _ in 0..clients {
            let (mut near, far) = duplex(pieces_each * PIECE.len());
            let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
            near.write_all(request.as_bytes()).await.unwrap();
            connections.push((near, far));
        }
        let _open = Vec::from_iter(connections.into_iter().map(|(near, far)| {
            tokio::spawn(serve(far, router.clone(), turns.clone()));
            near
        }));
        let mut before = 0;
        while before < clients * pieces_each {
            // Like a heartbeat, this task waits behind all that are ready.
            tokio::spawn(async {}).await.unwrap();
            let now = encoded.load(Ordering::Relaxed);
            assert!(now - before < 1000, "{path}: from {before} to {now}");
            before = now;
        }
    }
}
