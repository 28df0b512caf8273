//! One request to whichever node answers.
//!
//! If a node cannot be reached or answers 502, 503 or 504, the next node gets the request. Any
//! other answer is final. A write has an `Idempotency-Key`, so it is applied only once, however
//! often it is sent.

use std::path::Path;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{self, Response};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{Connector as _, TcpConnector};
use ureq::{Agent, Body};

use super::ConnectionOptions;
use super::error::CtlError;
use super::idle_timeout::IdleTimeout;
use super::output;
use super::tls::{self, ClientTls, LocalCertificate};
use crate::certificate::TlsError;
use crate::config::{self, Invisible};
use crate::format::api::answers::Failure;
use crate::http::limits::NODE_TIMEOUT;
use crate::threads;

/// How long a node may take to accept a connection before the next one is asked.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node may take until its answer begins. It is longer than the node's own timeout, so
/// that the node can report the reason itself.
const ANSWER_TIMEOUT: Duration = NODE_TIMEOUT.saturating_add(Duration::from_secs(10));
/// The answer timeout when the node first reads all its data: enough for 180 GB at 50 MB/s.
const FULL_SCAN_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// How long a request is repeated before `aspenctl` gives up: enough for several elections.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request is repeated before the user is told about it: enough for one election.
const RETRY_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// The pause before all nodes are asked again.
const PAUSE: Duration = Duration::from_millis(250);
/// The maximum size of an answer that is read into memory whole. Only answers with the values of
/// keys can be larger.
const MAX_ANSWER_BYTES: u64 = 16 << 20;
/// The path prefix of keys and their values. [`MAX_ANSWER_BYTES`] does not apply to a successful
/// answer for such a path, because legacy data has values of any length.
const KV_PATH: &str = "/api/kv";

/// The characters of a key that are percent-encoded in a path: all except letters, digits and
/// `-_.~/`.
const ENCODED_IN_KEY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b'~')
    .remove(b'/');

/// Percent-encodes `text` for a path or query.
pub(super) fn encoded(text: &str) -> String {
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

/// Asks the nodes of one cluster.
pub(super) struct Client {
    agent: Agent,
    /// Like `agent`, but waits up to [`FULL_SCAN_TIMEOUT`] for an answer.
    slow_agent: Agent,
    endpoints: Vec<String>,
    /// The other initial members in the local configuration; empty if the user named endpoints.
    /// Their API may be closed to this machine.
    others: Vec<String>,
    token: Option<String>,
}

/// An HTTP request.
#[derive(Clone, Copy)]
pub(super) struct HttpRequest<'a> {
    pub(super) method: &'static str,
    pub(super) target: &'a str,
    pub(super) body: Option<&'a Value>,
}

impl<'a> HttpRequest<'a> {
    pub(super) fn get(target: &'a str) -> Self {
        Self {
            method: "GET",
            target,
            body: None,
        }
    }

    pub(super) fn post(target: &'a str, body: Option<&'a Value>) -> Self {
        Self {
            method: "POST",
            target,
            body,
        }
    }
}

impl Client {
    pub(super) fn new(connection: &ConnectionOptions) -> Result<Self, CtlError> {
        let mut endpoints = connection.endpoints.clone();
        if endpoints.is_empty() {
            let named = std::env::var_os("ASPENCTL_ENDPOINTS").unwrap_or_default();
            let named = named.to_string_lossy();
            let named = named.split([',', ' ']).filter(|url| !url.is_empty());
            endpoints.extend(named.map(str::to_owned));
        }
        let mut token = connection
            .token_file
            .as_deref()
            .map(read_token)
            .transpose()?;
        let (mut others, mut tls_pin) = (Vec::new(), None);
        if endpoints.is_empty() {
            let local = local_node()?;
            endpoints.push(local.endpoint);
            (others, tls_pin) = (local.others, local.tls_pin);
            token = token.or(local.token);
        }
        for endpoint in &mut endpoints {
            if let Some(invisible) = Invisible::find(endpoint) {
                let why = format!("the address {endpoint:?} {invisible}; remove that");
                return Err(CtlError::Usage(why));
            }
            *endpoint = endpoint.trim_end_matches('/').to_owned();
            if !endpoint.starts_with("http://") && !endpoint.starts_with("https://") {
                let why =
                    format!("{endpoint} is not the URL of a node, such as http://10.0.0.1:8080");
                return Err(CtlError::Usage(why));
            }
        }
        let tls = ClientTls::new(connection.cacert.as_deref(), tls_pin)?;
        let agent = |answer_time| {
            let config = Agent::config_builder()
                .http_status_as_error(false)
                .max_redirects(0)
                .proxy(None)
                .timeout_connect(Some(CONNECT_TIMEOUT))
                .timeout_recv_response(Some(answer_time))
                .user_agent(concat!("aspenctl/", env!("CARGO_PKG_VERSION")))
                .build();
            let connector = ().chain(TcpConnector::default()).chain(IdleTimeout);
            let connector = connector.chain(tls.clone());
            Agent::with_parts(config, connector, DefaultResolver::default())
        };
        Ok(Self {
            agent: agent(ANSWER_TIMEOUT),
            slow_agent: agent(FULL_SCAN_TIMEOUT),
            endpoints,
            others,
            token,
        })
    }

    /// The nodes that are asked, in order.
    pub(super) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The endpoints of the other initial members in the local configuration. Empty if the user
    /// named endpoints.
    pub(super) fn others(&self) -> &[String] {
        &self.others
    }

    /// Sends `request` to one node, once. An answer with an error status is returned as `Ok`.
    pub(super) fn send(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
        idempotency_key: Option<&str>,
    ) -> Result<Response<Body>, CtlError> {
        let sent = self.send_with(&self.agent, endpoint, request, idempotency_key);
        sent.map_err(|error| transport_error(endpoint, error))
    }

    /// Sends a request to one node, once, and waits while the node reads all its data. An error
    /// status is returned as an error.
    pub(super) fn send_long(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<Response<Body>, CtlError> {
        let sent = self.send_with(&self.slow_agent, endpoint, request, None);
        let answer = sent.map_err(|error| transport_error(endpoint, error))?;
        require_success(endpoint, answer)
    }

    fn send_with(
        &self,
        agent: &Agent,
        endpoint: &str,
        request: HttpRequest<'_>,
        idempotency_key: Option<&str>,
    ) -> Result<Response<Body>, ureq::Error> {
        let uri = format!("{endpoint}{}", request.target);
        let mut built = http::Request::builder().method(request.method).uri(uri);
        if let Some(token) = &self.token {
            built = built.header("authorization", format!("Bearer {token}"));
        }
        if let Some(key) = idempotency_key {
            built = built.header("idempotency-key", key);
        }
        match request.body {
            None => agent.run(built.body(())?),
            Some(body) => {
                let built = built.header("content-type", "application/json");
                agent.run(built.body(body.to_string())?)
            }
        }
    }

    /// Sends `request` to one node, and parses the answer.
    pub(super) fn ask_one<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        parse_answer(endpoint, request, self.send(endpoint, request, None)?)
    }

    /// Like `ask_one`, but waits while the node reads all its data.
    pub(super) fn ask_long<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        parse_answer(endpoint, request, self.send_long(endpoint, request)?)
    }

    /// Asks the nodes in order, and returns the first answer that is final (see [`is_retryable`]).
    /// Use it only for requests that are safe to repeat.
    pub(super) fn ask<T: DeserializeOwned>(&self, request: HttpRequest<'_>) -> Result<T, CtlError> {
        Ok(self.ask_with_retries(request, None)?.1)
    }

    /// Like `ask`, but also returns the endpoint that answered.
    pub(super) fn ask_any<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
    ) -> Result<(&str, T), CtlError> {
        self.ask_with_retries(request, None)
    }

    /// Like `ask`, for a write. The write is applied once, however often it has to be sent.
    pub(super) fn write<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        let key = format!("aspenctl-{:032x}", rand::random::<u128>());
        Ok(self.ask_with_retries(request, Some(&key))?.1)
    }

    fn ask_with_retries<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
        idempotency_key: Option<&str>,
    ) -> Result<(&str, T), CtlError> {
        let (began, mut notice_printed) = (Instant::now(), false);
        loop {
            let mut failures = Vec::new();
            for endpoint in &self.endpoints {
                let answer = self.send(endpoint, request, idempotency_key);
                match answer.and_then(|answer| parse_answer(endpoint, request, answer)) {
                    Err(error) if is_retryable(&error) => failures.push(error),
                    answered => return Ok((endpoint, answered?)),
                }
            }
            let error = CtlError::most_informative(failures);
            let may_be_temporary = match error {
                // At least one node has answered 502, 503 or 504.
                CtlError::Refused { .. } => true,
                // If no node answers at all, only a write with an idempotency key is repeated.
                // Other requests fail at once.
                CtlError::NoAnswer(_) => idempotency_key.is_some(),
                _ => false,
            };
            if !may_be_temporary || began.elapsed() + PAUSE > RETRY_TIMEOUT {
                return Err(error);
            }
            if !notice_printed && began.elapsed() > RETRY_NOTICE_DELAY {
                notice_printed = true;
                let seconds = RETRY_TIMEOUT.as_secs();
                let why = error.node_message();
                output::stderr_line(&format!("aspenctl: trying for {seconds} s, since {why}"));
            }
            sleep(PAUSE);
        }
    }
}

/// Calls `ask` for all endpoints in parallel. Returns the answers in the order of the endpoints.
pub(super) fn ask_in_parallel<T: Send>(
    endpoints: &[String],
    ask: impl Fn(&str) -> Result<T, CtlError> + Sync,
) -> Vec<Result<T, CtlError>> {
    let ask = &ask;
    scope(|scope| {
        let started = endpoints
            .iter()
            .map(|endpoint| threads::start_in(scope, "ask", move || ask(endpoint)));
        // Start all threads before joining the first.
        let started: Vec<_> = started.collect();
        let answers = started.into_iter().map(|thread| {
            let thread = thread.map_err(|error| CtlError::Transient(error.to_string()))?;
            let answer = thread.join();
            answer.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        answers.collect()
    })
}

/// Whether a retry may succeed, on another node or later: the node cannot be asked, there is no
/// leader, or a node starts or stops. An unconfirmed write is retried too. That is safe, because
/// the callers send only requests that are idempotent or have an idempotency key.
fn is_retryable(error: &CtlError) -> bool {
    match error {
        CtlError::Refused { status, .. } => matches!(status, 502..=504),
        CtlError::NoAnswer(_) | CtlError::Protocol { .. } | CtlError::Certificate(_) => true,
        _ => false,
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
fn require_success(endpoint: &str, mut answer: Response<Body>) -> Result<Response<Body>, CtlError> {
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
pub(super) fn parse_answer<T: DeserializeOwned>(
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

#[allow(clippy::disallowed_methods)] // `path` may be a pipe, and is only read
fn read_token(path: &Path) -> Result<String, CtlError> {
    let text = std::fs::read_to_string(path).map_err(CtlError::file("read the token in", path))?;
    // Trailing white space is ignored, as it is when the node reads a systemd credential.
    let token = text.trim_ascii_end();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let invisible =
            Invisible::find(token).map(|invisible| format!(", and this text {invisible}"));
        let why = format!(
            "{} holds no token: expected one line of visible ASCII characters{}",
            path.display(),
            invisible.unwrap_or_default()
        );
        return Err(CtlError::Usage(why));
    }
    Ok(token.to_owned())
}

struct ConfiguredNode {
    endpoint: String,
    /// The node's certificate, if its API uses TLS.
    tls_pin: Option<LocalCertificate>,
    others: Vec<String>,
    token: Option<String>,
}

/// The node that the configuration on this machine describes.
fn local_node() -> Result<ConfiguredNode, CtlError> {
    let file = Path::new(config::DEFAULT_FILE);
    let settings = config::of_local_node(std::env::vars_os(), file)?;
    let http = settings.http;
    let mut address = http.listen;
    if address.ip().is_unspecified() {
        address.set_ip(match address {
            std::net::SocketAddr::V4(_) => std::net::Ipv4Addr::LOCALHOST.into(),
            std::net::SocketAddr::V6(_) => std::net::Ipv6Addr::LOCALHOST.into(),
        });
    }
    let tls_pin = http.tls().map(|(certificate, _)| LocalCertificate {
        address: address.to_string(),
        certificate: certificate.to_owned(),
    });
    let scheme = match tls_pin {
        Some(_) => "https",
        None => "http",
    };
    let token = http.admin_token.or(http.token);
    let token = token.map(|token| token.reveal().to_owned());
    let members = settings.cluster.initial_members.into_iter();
    let others = members.filter(|(id, _)| *id != settings.node.id);
    Ok(ConfiguredNode {
        endpoint: format!("{scheme}://{address}"),
        tls_pin,
        others: others
            .map(|(_, member)| format!("{scheme}://{}", member.http))
            .collect(),
        token,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_key_keeps_its_slashes_and_other_url_syntax_is_encoded() {
        assert_eq!(encoded("a/b c?d=ä"), "a/b%20c%3Fd%3D%C3%A4");
        assert_eq!(encoded("../a/./b"), "%2E%2E/a/%2E/b");
    }
}
