//! One request to one node. Every phase of it has a timeout.

use std::sync::Arc;
use std::time::Duration;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{self, Response};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector as _, TcpConnector};
use ureq::{Agent, Body, Timeout};

use super::liveness::WhileAlive;
use super::tls::{self, ClientTls};
use super::token::BearerToken;
use crate::ctl::error::CtlError;
use crate::format::wire::api::answers::Failure;
use crate::http::limits::NODE_TIMEOUT;
use crate::net::certificate::TlsError;

/// How long a node may take while another one could be asked.
const BRIEF_TIMEOUT: Duration = Duration::from_millis(2500);
/// How long a node may show no sign of life. Resolving its name may take as long: that is enough to
/// ask a second name server.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node may take until its answer begins. It is longer than the node's own timeout, so
/// that the node can report the reason itself.
const ANSWER_TIMEOUT: Duration = NODE_TIMEOUT.saturating_add(Duration::from_secs(10));
/// The answer timeout when the node first reads all its data: enough for 180 GB at 50 MB/s.
const FULL_SCAN_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// The maximum size of an answer that is read into memory whole. Only answers with the values of
/// keys can be larger.
const MAX_ANSWER_BYTES: u64 = 16 << 20;
/// The path prefix of keys and their values. [`MAX_ANSWER_BYTES`] does not apply to a successful
/// answer for such a path, because legacy data has values of any length.
const KV_PATH: &str = "/api/";

/// The characters of a key that are percent-encoded in a path: all except letters, digits and
/// `-_.~/`.
const ENCODED_IN_KEY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'/');

/// Percent-encodes `text` for a path or query.
pub(crate) fn encoded(text: &str) -> String {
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
pub(crate) struct HttpRequest<'a> {
    pub(crate) method: &'static str,
    pub(crate) target: &'a str,
    pub(crate) body: Option<&'a Value>,
}

impl<'a> HttpRequest<'a> {
    pub(crate) const fn get(target: &'a str) -> Self {
        Self {
            method: "GET",
            target,
            body: None,
        }
    }

    pub(crate) fn post(target: &'a str, body: Option<&'a Value>) -> Self {
        Self {
            method: "POST",
            target,
            body,
        }
    }
}

/// How long to wait for an answer to begin.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wait {
    /// Another node can be asked instead, or the command can do without this one.
    Brief,
    /// As long as the node's own timeouts allow.
    Normal,
    /// The write may have to cross slow links between the nodes.
    LargeWrite,
    /// The node may read all its data first.
    Long,
}

/// Sends requests, and keeps their connections for the next ones.
#[derive(Clone)]
pub(crate) struct Sender {
    agent: Agent,
    token: Arc<BearerToken>,
    /// The user's limit for a request. It replaces the defaults.
    pub(crate) timeout: Option<Duration>,
}

impl Sender {
    pub(crate) fn new(tls: ClientTls, token: BearerToken, timeout: Option<Duration>) -> Self {
        let config = || {
            Agent::config_builder()
                .http_status_as_error(false)
                .max_redirects(0)
                .proxy(None)
                .user_agent(concat!("aspenctl/", env!("CARGO_PKG_VERSION")))
                .build()
        };
        let tcp = || ().chain(TcpConnector::default());
        let resolver = DefaultResolver::default;
        let probes = Agent::with_parts(config(), tcp().chain(tls.clone()), resolver());
        let connector = tcp().chain(WhileAlive(probes)).chain(tls);
        Self {
            agent: Agent::with_parts(config(), connector, resolver()),
            token: Arc::new(token),
            timeout,
        }
    }

    /// Sends `request`, once. An answer with an error status is returned as `Ok`.
    pub(crate) fn send(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
        idempotency_key: Option<&str>,
        wait: Wait,
    ) -> Result<Response<Body>, CtlError> {
        let send =
            |token: Option<&str>| self.send_as(token, endpoint, request, idempotency_key, wait);
        let token = self.token.current();
        let answer = send(token.as_deref());
        // A node that refuses the token closes the connection, perhaps before it has a long body.
        let is_refused = answer
            .as_ref()
            .map_or(idempotency_key.is_some(), |it| it.status() == 401);
        match is_refused.then(|| self.token.successor_of(token.as_deref())) {
            Some(Some(newer)) => send(Some(&newer)),
            _ => answer,
        }
    }

    fn send_as(
        &self,
        token: Option<&str>,
        endpoint: &str,
        request: HttpRequest<'_>,
        idempotency_key: Option<&str>,
        wait: Wait,
    ) -> Result<Response<Body>, CtlError> {
        let uri = format!("{endpoint}{}", request.target);
        let mut built = http::Request::builder().method(request.method).uri(uri);
        if let Some(token) = token {
            built = built.header("authorization", format!("Bearer {token}"));
        }
        if let Some(key) = idempotency_key {
            built = built.header("idempotency-key", key);
        }
        let sent = match request.body {
            // Without a length, ureq sends an empty chunk after the headers. A node that answers
            // before that arrives closes the connection, and the next request on it fails.
            None if request.method == "POST" => self.run(built.body(""), wait),
            None => self.run(built.body(()), wait),
            Some(body) => {
                let built = built.header("content-type", "application/json");
                self.run(built.body(body.to_string()), wait)
            }
        };
        sent.map_err(|error| transport_error(endpoint, error))
    }

    fn run(
        &self,
        request: http::Result<http::Request<impl ureq::AsSendBody>>,
        wait: Wait,
    ) -> Result<Response<Body>, ureq::Error> {
        let patience = self.timeout.unwrap_or(SILENCE_TIMEOUT);
        let (silence, answer) = match wait {
            Wait::Brief => (BRIEF_TIMEOUT, BRIEF_TIMEOUT),
            Wait::Normal => (patience, self.timeout.unwrap_or(ANSWER_TIMEOUT)),
            Wait::LargeWrite | Wait::Long => (patience, self.timeout.unwrap_or(FULL_SCAN_TIMEOUT)),
        };
        let request = self.agent.configure_request(request?);
        let request = request
            // A download may take any time, as long as it goes on.
            .timeout_global(self.timeout.filter(|_| wait != Wait::Long))
            .timeout_resolve(Some(patience))
            .timeout_connect(Some(silence))
            // A write that times out after it has sent something waits once more.
            .timeout_per_write(Some(silence / 2))
            // The other half is for the probe: see `liveness`.
            .timeout_per_read(Some(silence / 2))
            .timeout_recv_response(Some(answer));
        self.agent.run(request.build())
    }

    /// Sends `request`, once, and parses the answer.
    pub(crate) fn ask<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
        idempotency_key: Option<&str>,
        wait: Wait,
    ) -> Result<T, CtlError> {
        let answer = self.send(endpoint, request, idempotency_key, wait)?;
        parse_answer(endpoint, request, answer)
    }
}

/// Why a node could not be asked.
fn transport_error(endpoint: &str, error: ureq::Error) -> CtlError {
    let protocol_error = |why| CtlError::Protocol {
        endpoint: endpoint.to_owned(),
        why,
    };
    let why = match error {
        ureq::Error::Other(error) => match error.downcast::<TlsError>() {
            Ok(error) => return CtlError::Certificate(*error),
            Err(error) => error.to_string(),
        },
        ureq::Error::Protocol(_) if endpoint.starts_with("http://") => {
            return protocol_error(
                "does not speak HTTP; if it uses TLS, start its URL with https://".to_owned(),
            );
        }
        ureq::Error::Io(error) => match tls::explain_error(&error) {
            Some(why) => return protocol_error(why),
            None => error.to_string(),
        },
        ureq::Error::Timeout(Timeout::Resolve) => "its name is not resolved in time".to_owned(),
        ureq::Error::Timeout(_) => "no answer in time".to_owned(),
        error => error.to_string(),
    };
    CtlError::NoAnswer(vec![format!("{endpoint}: {why}")])
}

fn read_body(
    endpoint: &str,
    answer: &mut Response<Body>,
    max_bytes: u64,
) -> Result<Vec<u8>, CtlError> {
    let read = answer.body_mut().with_config().limit(max_bytes);
    let read = read.read_to_vec();
    read.map_err(|error| transport_error(endpoint, error))
}

/// Returns a successful answer; converts any other into an error.
pub(super) fn require_success(
    endpoint: &str,
    mut answer: Response<Body>,
) -> Result<Response<Body>, CtlError> {
    let status = answer.status();
    if status.is_success() {
        return Ok(answer);
    }
    // An error from a proxy may not be Aspen's JSON. Then the code and the message stay empty.
    let body = read_body(endpoint, &mut answer, MAX_ANSWER_BYTES)?;
    let Failure { error } = serde_json::from_slice(&body).unwrap_or_default();
    Err(CtlError::Refused {
        endpoint: endpoint.to_owned(),
        status: status.as_u16(),
        code: error.code.into_owned(),
        message: error.message.into_owned(),
    })
}

/// Parses the body of a successful answer; converts any other answer into an error.
pub(crate) fn parse_answer<T: DeserializeOwned>(
    endpoint: &str,
    request: HttpRequest<'_>,
    answer: Response<Body>,
) -> Result<T, CtlError> {
    let max_bytes = match request.target.starts_with(KV_PATH) {
        true => u64::MAX,
        false => MAX_ANSWER_BYTES,
    };
    let body = read_body(endpoint, &mut require_success(endpoint, answer)?, max_bytes)?;
    serde_json::from_slice(&body).map_err(|source| CtlError::InvalidAnswer {
        endpoint: endpoint.to_owned(),
        source,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::io::{BufRead as _, BufReader};
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_request_without_a_body_ends_with_its_headers() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let tls = ClientTls::new(None, None, None).unwrap();
        let sender = Sender::new(tls, BearerToken::fixed(None), None);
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

    #[test]
    fn a_key_keeps_its_slashes_and_other_url_syntax_is_encoded() {
        assert_eq!(encoded("a/b c?d=ä"), "a/b%20c%3Fd%3D%C3%A4");
        assert_eq!(encoded("../a/./b"), "%2E%2E/a/%2E/b");
    }
}
