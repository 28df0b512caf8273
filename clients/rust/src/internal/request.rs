//! One request to one node. Every phase of it has a timeout.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use ureq::http::{self, Response};
use ureq::unversioned::transport::Connector as _;
use ureq::{Agent, Body, Timeout};

use super::cause::{Cause, Doubt, Silence, SilenceKind};
use super::dial::{AddressOrName, NOT_CONNECTED, Tcp};
use super::liveness::{Busy, WhileAlive};
use super::names::Names;
use super::observed::{CLUSTER, RUN, index_in, text_in};
use super::tls::{TlsConnector, Trust};
use super::token::BearerToken;
use crate::Error;

/// How long a node may take while another one could be asked.
pub(super) const BRIEF_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a node may show no sign of life. Resolving its name may take as long: that is enough to
/// ask a second name server.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take until its response begins. It is longer than the node's own timeout, so
/// that the node can report the reason itself.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(40);
/// The response timeout when the node first reads all its data: enough for 180 GB at 50 MB/s.
const FULL_SCAN_TIMEOUT: Duration = Duration::from_hours(1);
/// The maximum size of a response without keys or values.
const MAX_RESPONSE_BYTES: u64 = 4 << 20;
/// The maximum size of a response with written values. The largest is a node's whole history of 17 MiB,
/// at up to six bytes of JSON for each byte.
const MAX_VALUES_BYTES: u64 = 6 * (17 << 20);
/// The maximum size of a response with a value of legacy data, which redb limits to 3 GiB.
const MAX_STORED_BYTES: u64 = 6 * (3 << 30);
/// How many characters of a server's code and message an error keeps. A node's own are shorter.
const MAX_QUOTED_CHARS: usize = 2_000;
/// The path prefix of keys and their values.
const KV_PATH: &str = "/api/";
pub(crate) const WATCH_PATH: &str = "/api/watch";
/// The last parameter of a read that needs no quorum.
pub(crate) const STALE: &str = "consistency=stale";
/// So many threads can share a client without opening a connection for each request.
const MAX_IDLE_CONNECTIONS: usize = 64;

/// The characters of a key that are percent-encoded in a path: all except letters, digits and
/// `-_.~/`.
const ENCODED_IN_KEY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'/');

/// Percent-encodes `text` for a path or query.
pub fn encoded(text: &str) -> String {
    // The segments `.` and `..` are encoded, too: in a URL they mean the current and the parent
    // directory.
    let encoded = utf8_percent_encode(text, ENCODED_IN_KEY).to_string();
    let segments = encoded.split('/').map(|segment| match segment {
        "." => "%2E",
        ".." => "%2E%2E",
        other => other,
    });
    segments.collect::<Vec<_>>().join("/")
}

/// An HTTP request.
#[derive(Clone, Copy)]
pub struct HttpRequest<'a> {
    pub method: &'static str,
    pub target: &'a str,
    /// JSON.
    pub body: Option<&'a str>,
    /// The `Aspen-Cluster` that alone may carry the request out.
    pub cluster: Option<&'a str>,
    /// For a watch, the `Aspen-Run` of the response that had its index.
    pub run: Option<&'a str>,
}

impl<'a> HttpRequest<'a> {
    pub const fn new(method: &'static str, target: &'a str, body: Option<&'a str>) -> Self {
        Self {
            method,
            target,
            body,
            cluster: None,
            run: None,
        }
    }

    pub const fn get(target: &'a str) -> Self {
        Self::new("GET", target, None)
    }

    pub fn post(target: &'a str, body: Option<&'a str>) -> Self {
        Self::new("POST", target, body)
    }
}

/// What makes a write safe to repeat.
#[derive(Clone, Copy)]
pub struct Idempotency<'a> {
    pub(super) key: &'a str,
    /// An index from before every attempt that may have been carried out.
    pub(super) after: Option<u64>,
}

/// How long to wait for a response to begin.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub enum Wait {
    /// Another node can be asked instead, or the command can do without this one.
    Brief,
    /// The request is repeated after this time.
    AtMost(Duration),
    /// As long as the node's own timeouts allow.
    #[default]
    Normal,
    /// The write may have to cross slow links between the nodes.
    LargeWrite,
    /// The node may read all its data first.
    Long,
}

/// Sends requests, and keeps their connections for the next ones.
#[derive(Clone)]
pub struct Sender {
    agent: Agent,
    token: Arc<BearerToken>,
    /// The user's limit for a request. It replaces the defaults.
    pub(super) timeout: Option<Duration>,
    /// When all requests end. The defaults still apply before that.
    deadline: Option<Instant>,
    /// The time of [`Wait::Brief`].
    pub(super) brief: Duration,
}

impl Sender {
    pub fn new(
        user_agent: &str,
        trust: Arc<dyn Trust>,
        token: BearerToken,
        timeout: Option<Duration>,
    ) -> Self {
        let config = || {
            Agent::config_builder()
                .http_status_as_error(false)
                .max_redirects(0)
                .proxy(None)
                .max_idle_connections(MAX_IDLE_CONNECTIONS)
                .max_idle_connections_per_host(MAX_IDLE_CONNECTIONS)
                .user_agent(user_agent)
                .build()
        };
        let tls = TlsConnector(trust);
        let resolver = AddressOrName(Names::of_system());
        let probes = Agent::with_parts(config(), Tcp.chain(tls.clone()), resolver.clone());
        let connector = Tcp.chain(WhileAlive(probes)).chain(tls);
        Self {
            agent: Agent::with_parts(config(), connector, resolver),
            token: Arc::new(token),
            timeout,
            deadline: None,
            brief: BRIEF_TIMEOUT,
        }
    }

    pub(super) fn end_within(&mut self, limit: Duration) {
        let limit = limit.min(self.limit().unwrap_or(limit));
        self.deadline = Some(Instant::now() + limit);
        // Even a short limit must leave time for other nodes.
        self.brief = BRIEF_TIMEOUT.min(limit / 4);
    }

    /// How long a request that begins now may take, if the user has limited that.
    pub(crate) fn limit(&self) -> Option<Duration> {
        let left = |deadline: Instant| deadline.saturating_duration_since(Instant::now());
        self.deadline.map(left).or(self.timeout)
    }

    pub(crate) fn is_past_deadline(&self) -> bool {
        self.deadline
            .is_some_and(|deadline| Instant::now() >= deadline)
    }

    /// Sends `request`, once. A response with an error status is returned as `Ok`.
    pub fn send(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
        idempotency: Option<Idempotency<'_>>,
        wait: Wait,
    ) -> Result<Response<Body>, Error> {
        let send = |token: Option<&str>| self.send_as(token, endpoint, request, idempotency, wait);
        let token = self.token.current();
        let result = send(token.as_deref());
        match &result {
            Ok(response) if response.status() == 401 => match self.token.refresh() {
                Some(newer) if Some(&newer) != token.as_ref() => return send(Some(&newer)),
                _ => {}
            },
            // A node that refuses the token closes the connection, perhaps before it has a long body.
            // The caller repeats the write.
            Err(error) if idempotency.is_some() && error.may_have_happened() => {
                drop(self.token.refresh())
            }
            _ => {}
        }
        result
    }

    fn send_as(
        &self,
        token: Option<&str>,
        endpoint: &str,
        request: HttpRequest<'_>,
        idempotency: Option<Idempotency<'_>>,
        wait: Wait,
    ) -> Result<Response<Body>, Error> {
        if self.is_past_deadline() {
            return Err(transport_error(
                endpoint,
                ureq::Error::Timeout(Timeout::Connect),
            ));
        }
        let uri = format!("{endpoint}{}", request.target);
        let mut built = http::Request::builder().method(request.method).uri(uri);
        if let Some(token) = token {
            built = built.header("authorization", format!("Bearer {token}"));
        }
        for (name, value) in [(CLUSTER, request.cluster), (RUN, request.run)] {
            if let Some(value) = value {
                built = built.header(name, value);
            }
        }
        if let Some(Idempotency { key, after }) = idempotency {
            built = built.header("idempotency-key", key);
            if let Some(index) = after {
                built = built.header("idempotency-after", index);
            }
        }
        let sent = match request.body {
            // Without a length, ureq sends an empty chunk after the headers. A node that answers
            // before that arrives closes the connection, and the next request on it fails.
            None if request.method == "POST" => self.run(built.body(""), wait),
            None => self.run(built.body(()), wait),
            Some(body) => {
                let built = built.header("content-type", "application/json");
                self.run(built.body(body), wait)
            }
        };
        sent.map_err(|error| transport_error(endpoint, error))
    }

    fn run(
        &self,
        request: http::Result<http::Request<impl ureq::AsSendBody>>,
        wait: Wait,
    ) -> Result<Response<Body>, ureq::Error> {
        let silence_timeout = self.timeout.unwrap_or(SILENCE_TIMEOUT);
        let (silence, response) = match wait {
            Wait::Brief => (self.brief, self.brief),
            Wait::AtMost(limit) => (limit, limit),
            Wait::Normal => (silence_timeout, self.timeout.unwrap_or(ANSWER_TIMEOUT)),
            Wait::LargeWrite | Wait::Long => {
                (silence_timeout, self.timeout.unwrap_or(FULL_SCAN_TIMEOUT))
            }
        };
        // One name must not use up a deadline. Its lookup goes on, and serves a later attempt.
        let resolve = if self.deadline.is_some() {
            silence
        } else {
            silence_timeout
        };
        let request = self.agent.configure_request(request?);
        let request = request
            // A download may take any time, as long as it goes on.
            .timeout_global(self.limit().filter(|_| wait != Wait::Long))
            .timeout_resolve(Some(resolve))
            .timeout_connect(Some(silence))
            // A write that times out after it has sent something waits once more.
            .timeout_per_write(Some(silence / 2))
            // The other half is for the probe: see `liveness`.
            .timeout_per_read(Some(silence / 2))
            .timeout_recv_response(Some(response));
        self.agent.run(request.build())
    }

    /// Sends `request`, once, and parses the response.
    pub fn ask<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
        wait: Wait,
    ) -> Result<T, Error> {
        let response = self.send(endpoint, request, None, wait)?;
        Ok(Answer::parse(endpoint, request, response)?.body)
    }
}

fn tls_error(error: &io::Error) -> Option<&rustls::Error> {
    error.get_ref()?.downcast_ref()
}

/// Whether this error can only occur before the request is sent.
fn precedes_request(error: &ureq::Error) -> bool {
    match error {
        ureq::Error::Io(error) => {
            error.kind() == NOT_CONNECTED
                || matches!(tls_error(error), Some(rustls::Error::InvalidCertificate(_)))
        }
        ureq::Error::Timeout(phase) => matches!(phase, Timeout::Resolve | Timeout::Connect),
        ureq::Error::HostNotFound
        | ureq::Error::ConnectionFailed
        | ureq::Error::Http(_)
        | ureq::Error::Other(_) => true,
        _ => false,
    }
}

fn silence_on_connection(error: &io::Error) -> SilenceKind {
    match error.kind() {
        io::ErrorKind::UnexpectedEof
        | io::ErrorKind::ConnectionReset
        | io::ErrorKind::ConnectionAborted
        | io::ErrorKind::BrokenPipe => SilenceKind::Dropped,
        _ if error.get_ref().is_some_and(|inner| inner.is::<Busy>()) => SilenceKind::Busy,
        _ => SilenceKind::Other,
    }
}

/// Why a node could not be asked.
fn transport_error(endpoint: &str, error: ureq::Error) -> Error {
    let doubt = if precedes_request(&error) {
        Doubt::None
    } else {
        Doubt::ThisAttempt
    };
    let no_response = |kind, source| Cause::NoAnswer(vec![Silence::new(endpoint, kind, source)]);
    let timed_out = |kind, text| no_response(kind, io::Error::new(io::ErrorKind::TimedOut, text));
    let endpoint = endpoint.to_owned();
    let cause = match error {
        ureq::Error::Other(error) => Cause::Trust(error.into()),
        ureq::Error::Protocol(_) if endpoint.starts_with("http://") => {
            let why = "does not speak HTTP; if it uses TLS, start its URL with https://".to_owned();
            Cause::Protocol { endpoint, why }
        }
        ureq::Error::Io(error) => match tls_error(&error).cloned() {
            Some(source) => Cause::Tls { endpoint, source },
            None if error.kind() == NOT_CONNECTED => {
                let original = error.downcast().unwrap_or_else(|error| error);
                no_response(SilenceKind::NotConnected, original)
            }
            None => no_response(silence_on_connection(&error), error),
        },
        ureq::Error::Timeout(Timeout::Resolve) => timed_out(
            SilenceKind::NotConnected,
            "its name is not resolved in time",
        ),
        ureq::Error::Timeout(Timeout::Connect) => {
            timed_out(SilenceKind::NotConnected, "no answer in time")
        }
        ureq::Error::Timeout(_) => timed_out(SilenceKind::TimedOut, "no answer in time"),
        ureq::Error::BodyExceedsLimit(_) => {
            let reason = "its response is larger than any that an Aspen node sends";
            no_response(SilenceKind::Other, io::Error::other(reason))
        }
        error => no_response(SilenceKind::Other, io::Error::other(error)),
    };
    Error::new(cause).with_doubt(doubt)
}

fn read_body(
    endpoint: &str,
    response: &mut Response<Body>,
    has_values: bool,
) -> Result<Vec<u8>, Error> {
    let declared = response.body().content_length();
    let max_bytes = match declared {
        _ if !has_values => MAX_RESPONSE_BYTES,
        // A node declares the length of a value, and the index of the read.
        Some(length) if index_in(response.headers()).is_some() => MAX_STORED_BYTES.min(length) + 1,
        _ => MAX_VALUES_BYTES,
    };
    if declared.is_some_and(|length| length > max_bytes) {
        return Err(transport_error(
            endpoint,
            ureq::Error::BodyExceedsLimit(max_bytes),
        ));
    }
    let read = response.body_mut().with_config().limit(max_bytes);
    let read = read.read_to_vec();
    read.map_err(|error| transport_error(endpoint, error))
}

/// The body of an error. Its other fields are skipped, and take no memory.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Failure {
    error: Reason,
    key: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reason {
    code: String,
    message: String,
    detail: Option<Box<str>>,
}

/// Returns a successful response; converts any other into an error.
pub fn require_success(
    endpoint: &str,
    mut response: Response<Body>,
) -> Result<Response<Body>, Error> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    // An error from a proxy may not be Aspen's JSON. Then the code and the message stay empty.
    // A conflict has the key's current value.
    let body = read_body(endpoint, &mut response, status == 409)?;
    let body: Failure = serde_json::from_slice(&body).unwrap_or_default();
    let quoted = |text: &str| String::from_iter(text.chars().take(MAX_QUOTED_CHARS));
    let code = quoted(&body.error.code);
    let did_nothing =
        matches!(status.as_u16(), 503 | 507) || code == "data_corrupt" && status == 500;
    let error = Error::new(Cause::Refused {
        endpoint: endpoint.to_owned(),
        status: status.as_u16(),
        code,
        message: quoted(&body.error.message),
        detail: body.error.detail,
        key: body.key,
    });
    if status.is_server_error() && !did_nothing {
        return Err(error.with_doubt(Doubt::ThisAttempt));
    }
    Err(error)
}

/// A successful response.
pub struct Answer<T> {
    pub body: T,
    /// The `Aspen-Index` of a read.
    pub(crate) index: Option<u64>,
    /// The `Aspen-Run` of the node.
    pub run: Option<String>,
}

impl<T: DeserializeOwned> Answer<T> {
    /// Parses a successful response; converts any other into an error.
    pub fn parse(
        endpoint: &str,
        request: HttpRequest<'_>,
        response: Response<Body>,
    ) -> Result<Self, Error> {
        let mut response = require_success(endpoint, response)?;
        let index = index_in(response.headers());
        let run = text_in(response.headers(), RUN).map(str::to_owned);
        let has_values = request.target.starts_with(KV_PATH);
        let body = serde_json::from_slice(&read_body(endpoint, &mut response, has_values)?);
        let body = body.map_err(|error| Error::invalid_response(endpoint, error))?;
        Ok(Self { body, index, run })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{BufRead as _, BufReader};
    use std::net::TcpListener;

    use serde::de::IgnoredAny;

    use super::*;
    use crate::internal::tls::Authorities;

    #[test]
    fn a_request_without_a_body_ends_with_its_headers() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let trust = Arc::new(Authorities::new(None));
        let sender = Sender::new("test", trust, BearerToken::default(), None);
        for method in ["GET", "POST", "DELETE"] {
            let request = HttpRequest {
                method,
                ..HttpRequest::get("/")
            };
            let head: String = std::thread::scope(|scope| {
                scope.spawn(|| drop(sender.send(&endpoint, request, None, Wait::Normal)));
                let connection = BufReader::new(listener.accept().unwrap().0);
                let lines = connection.lines().map(Result::unwrap);
                lines.take_while(|line| !line.is_empty()).collect()
            });
            assert!(head.starts_with(method), "{head}");
            assert!(!head.contains("transfer-encoding"), "{head}");
        }
    }

    fn parse(target: &str, status: u16, body: Body) -> Result<Answer<IgnoredAny>, Error> {
        let response = Response::builder().status(status).body(body).unwrap();
        Answer::parse("http://server", HttpRequest::get(target), response)
    }

    #[test]
    fn an_endless_body_is_refused() {
        for (target, status) in [
            ("/api/kv/k", 200),
            ("/api/kv/k", 409),
            ("/status", 200),
            ("/", 500),
        ] {
            let body = Body::builder().reader(io::repeat(b' '));
            assert!(parse(target, status, body).is_err(), "{target}, {status}");
        }
    }

    #[test]
    fn a_conflict_may_have_the_largest_value_and_an_error_quotes_little() {
        let long = r"\u0001".repeat(8 << 20);
        let body =
            format!(r#"{{"error":{{"code":"conflict","message":"{long}"}},"current":"{long}"}}"#);
        let error = parse("/api/kv/k", 409, Body::builder().data(body))
            .err()
            .unwrap();
        assert!(error.code() == Some("conflict") && error.to_string().len() < 20_000);
    }

    #[test]
    fn a_key_keeps_its_slashes_and_other_url_syntax_is_encoded() {
        assert_eq!(encoded("a/b c?d=ä"), "a/b%20c%3Fd%3D%C3%A4");
        assert_eq!(encoded("../a/./b"), "%2E%2E/a/%2E/b");
    }
}
