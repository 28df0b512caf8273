//! An HTTP client that keeps its connection open, and helpers that poll a node.

use std::io::{self, BufReader, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::node::Response;

/// A node that does not answer for this long counts as hung: its own timeouts are much shorter.
const TIMEOUT: Duration = Duration::from_secs(60);

/// The admin token of nodes on other machines. A [`Client`] sends it to each address but loopback.
pub const REMOTE_TOKEN: &str = "the-token-of-remote-tests";

/// One connection at a time, made when it is needed.
pub struct Client {
    address: SocketAddr,
    timeout: Duration,
    connection: Option<BufReader<TcpStream>>,
}

impl Client {
    pub fn new(address: SocketAddr) -> Self {
        Self::with_timeout(address, TIMEOUT)
    }

    /// One that gives up after `timeout`.
    pub fn with_timeout(address: SocketAddr, timeout: Duration) -> Self {
        Self {
            address,
            timeout,
            connection: None,
        }
    }

    /// Connects, unless it is connected. After an error, no request has been sent.
    pub fn connect(&mut self) -> io::Result<()> {
        // The node may have been restarted since.
        let open = self.connection.take();
        self.connection = open.filter(|connection| !is_closed(connection.get_ref()));
        if self.connection.is_none() {
            let stream = TcpStream::connect_timeout(&self.address, self.timeout)?;
            stream.set_read_timeout(Some(self.timeout))?;
            stream.set_write_timeout(Some(self.timeout))?;
            stream.set_nodelay(true)?;
            enable_keepalive(&stream);
            self.connection = Some(BufReader::new(stream));
        }
        Ok(())
    }

    /// Sends one request. After an error it is unknown whether the node carried it out.
    pub fn request(
        &mut self,
        method: &str,
        target: &str,
        body: Option<&Value>,
    ) -> io::Result<Response> {
        self.request_with(method, target, "", body)
    }

    /// Like [`Self::request`], with more header lines. Each must end in CRLF.
    pub fn request_with(
        &mut self,
        method: &str,
        target: &str,
        headers: &str,
        body: Option<&Value>,
    ) -> io::Result<Response> {
        let response = self.exchange(method, target, headers, body);
        if response.is_err() {
            self.connection = None;
        }
        response
    }

    fn exchange(
        &mut self,
        method: &str,
        target: &str,
        headers: &str,
        body: Option<&Value>,
    ) -> io::Result<Response> {
        self.connect()?;
        let mut connection = self.connection.take().unwrap();
        let body = body.map(Value::to_string).unwrap_or_default();
        let token = if self.address.ip().is_loopback() || self.address.ip().is_unspecified() {
            String::new()
        } else {
            format!("Authorization: Bearer {REMOTE_TOKEN}\r\n")
        };
        let request = format!(
            "{method} {target} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n\
             {token}{headers}Content-Length: {}\r\n\r\n{body}",
            body.len()
        );
        connection.get_mut().write_all(request.as_bytes())?;
        if method == "HEAD" {
            return receive_head(&mut connection);
        }
        let (response, open) = receive(&mut connection)?;
        self.connection = open.then_some(connection);
        Ok(response)
    }
}

/// Whether the other side has closed the connection.
fn is_closed(stream: &TcpStream) -> bool {
    stream.set_nonblocking(true).unwrap();
    let next = stream.peek(&mut [0]);
    stream.set_nonblocking(false).unwrap();
    !matches!(next, Err(error) if error.kind() == io::ErrorKind::WouldBlock)
}

/// A machine without power closes no connection: ask the kernel to find out.
fn enable_keepalive(stream: &TcpStream) {
    use nix::sys::socket::{setsockopt, sockopt};
    setsockopt(stream, sockopt::KeepAlive, &true).unwrap();
    setsockopt(stream, sockopt::TcpKeepIdle, &1).unwrap();
    setsockopt(stream, sockopt::TcpKeepInterval, &1).unwrap();
    setsockopt(stream, sockopt::TcpKeepCount, &4).unwrap();
    setsockopt(stream, sockopt::TcpUserTimeout, &4000).unwrap();
}

/// A response, and whether the connection can be used again.
fn receive(from: &mut impl io::BufRead) -> io::Result<(Response, bool)> {
    let mut response = receive_head(from)?;
    let mut body = Vec::new();
    match response.header("content-length") {
        Some(length) => {
            body.resize(length.parse().unwrap(), 0);
            from.read_exact(&mut body)?;
        }
        None => while receive_chunk(from, &mut body)? {},
    }
    response.body = String::from_utf8(body).map_err(io::Error::other)?;
    let open = response.header("connection") != Some("close");
    Ok((response, open))
}

pub(crate) fn receive_head(from: &mut impl io::BufRead) -> io::Result<Response> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if from.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(crate::node::parse(&head))
}

/// Appends the next chunk of a body. False at its end.
pub(crate) fn receive_chunk(from: &mut impl io::BufRead, body: &mut Vec<u8>) -> io::Result<bool> {
    let mut line = String::new();
    from.read_line(&mut line)?;
    let length = usize::from_str_radix(line.trim(), 16).map_err(io::Error::other)?;
    let mut chunk = vec![0; length + 2];
    from.read_exact(&mut chunk)?;
    body.extend_from_slice(&chunk[..length]);
    Ok(length > 0)
}

/// Asks on a connection of its own; the node must answer.
pub fn send_request(
    address: SocketAddr,
    method: &str,
    target: &str,
    body: Option<&Value>,
) -> Response {
    Client::new(address).request(method, target, body).unwrap()
}

/// Repeats a request while the response is 503 or 504, as real clients do: on a busy machine leaders
/// change and a sync can take seconds. Only for requests that may be carried out twice.
pub fn request_with_retry(
    address: SocketAddr,
    method: &str,
    target: &str,
    body: Option<&Value>,
) -> Response {
    until(
        || send_request(address, method, target, body),
        |response| ![503, 504].contains(&response.status),
    )
}

/// Polls `/health` until it answers 200. After a sync that took a second, the node reports a slow
/// disk for some more seconds.
pub fn healthy(address: SocketAddr) -> Response {
    until(
        || send_request(address, "GET", "/health", None),
        |response| response.status == 200,
    )
}

/// Polls `/readyz` until it answers 200.
pub fn wait_until_ready(address: SocketAddr) {
    until(
        || send_request(address, "GET", "/readyz", None),
        |response| response.status == 200,
    );
}

/// Sets `key`, which must succeed, and returns the entry's index.
pub fn put(address: SocketAddr, key: &str, value: &str) -> u64 {
    let body = serde_json::json!({ "value": value });
    let response = request_with_retry(address, "PUT", &format!("/api/kv/{key}"), Some(&body));
    assert_eq!(response.status, 200, "{response:?}");
    response.json()["index"].as_u64().unwrap()
}

/// The value of `key`, if it is there.
pub fn value(address: SocketAddr, key: &str) -> Option<String> {
    let response = request_with_retry(address, "GET", &format!("/api/kv/{key}"), None);
    if response.status == 404 {
        return None;
    }
    assert_eq!(response.status, 200, "{response:?}");
    Some(response.json()["value"].as_str().unwrap().to_owned())
}

/// The last applied entry that `/health` reports once the node is healthy; 0 if there is none.
pub fn last_applied(address: SocketAddr) -> u64 {
    healthy(address).json()["last_applied"]
        .as_u64()
        .unwrap_or(0)
}

/// Returns once the node's database has every write that the node has applied. A digest flushes the write
/// buffer, and unlike a checkpoint changes nothing else.
pub fn flush(address: SocketAddr) {
    let digest = send_request(address, "GET", "/admin/digest", None);
    assert_eq!(digest.status, 200, "{digest:?}");
}

/// Asks until `wanted` is true of the response. Nothing is measured: the bound
/// only turns a hang into a failure.
pub fn until(mut fetch: impl FnMut() -> Response, wanted: impl Fn(&Response) -> bool) -> Response {
    let since = Instant::now();
    loop {
        let response = fetch();
        if wanted(&response) {
            return response;
        }
        assert!(since.elapsed() < TIMEOUT, "never came true: {response:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits until `poll` is true, in the same way.
pub fn eventually(what: &str, mut poll: impl FnMut() -> bool) {
    wait_for(&format!("never: {what}"), || poll().then_some(()));
}

/// Returns what `poll` finds, as soon as it finds something.
pub fn wait_for<T>(message: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let since = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(since.elapsed() < TIMEOUT, "{message}");
        std::thread::sleep(Duration::from_millis(20));
    }
}
