//! The connection of the client library, which does the failover and the retries, with the settings,
//! messages and errors of `aspenctl`.

use std::sync::Arc;
use std::thread::scope;
use std::time::Duration;

use aspen_client::internal::cause::{Cause, Doubt, SilenceKind};
use aspen_client::internal::connection::{Caller, Connection, Outage, Retries};
use aspen_client::internal::request::{ANSWER_TIMEOUT, Answer, Sender, Wait, require_success};
use serde::de::{DeserializeOwned, Error as _};
use ureq::Body;
use ureq::http::Response;

use super::endpoints::{self, Endpoints};
use super::refusal_kind::RefusalKind;
use super::tls::{self, AnyCertificate, ClientTls, LocalCertificate};
use super::token::{self, ReadEnvironment};
use crate::error::{CtlError, EndpointFailure};
use crate::{ConnectionOptions, output};
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Secret;
use aspen_base::os::threads;
use aspen_base::protocol::api::responses::Status;
use aspen_node::http::limits::NODE_TIMEOUT;

pub(crate) use aspen_client::internal::connection::STATUS;
pub(crate) use aspen_client::internal::request::{HttpRequest, encoded};

pub(crate) fn key_path(key: &str) -> String {
    format!("/api/kv/{}", encoded(key))
}

// A node must get the time to report its own timeout.
const _: () = assert!(ANSWER_TIMEOUT.as_secs() > NODE_TIMEOUT.as_secs());

const USER_AGENT: &str = concat!("aspenctl/", env!("CARGO_PKG_VERSION"));

const CALLER: Caller = Caller::Command {
    // A node that is just starting needs no longer than an election.
    is_hopeless: |error| CtlError::from(error.clone()).has_kind(RefusalKind::NewcomerUnreachable),
    notice: |error, limit| {
        let (seconds, reason) = (limit.as_secs(), CtlError::from(error).node_message());
        output::stderr_line(&format!("aspenctl: trying for {seconds} s, since {reason}"));
    },
};

/// Asks the nodes of one cluster.
pub(crate) struct Client {
    connection: Connection,
    others: Vec<String>,
    local_certificate: Option<LocalCertificate>,
}

impl Client {
    pub(crate) fn new(
        connection: &ConnectionOptions,
        environment: ReadEnvironment,
    ) -> Result<Self, CtlError> {
        let connection = &endpoints::with_variables(connection);
        Self::for_endpoints(Endpoints::of(connection, environment)?, connection)
    }

    /// Asks the node on this machine that has these settings.
    pub(crate) fn of_node(settings: &Settings) -> Result<Self, CtlError> {
        Self::for_endpoints(endpoints::of_node(settings), &ConnectionOptions::default())
    }

    /// Like [`Self::of_node`], with exactly this token.
    pub(crate) fn of_node_with_token(
        settings: &Settings,
        token: &Secret,
    ) -> Result<Self, CtlError> {
        let mut endpoints = endpoints::of_node(settings);
        endpoints.token = token::fixed(Some(token));
        Self::for_endpoints(endpoints, &ConnectionOptions::default())
    }

    /// Like [`Self::of_node`], for the health routes only. The node presents its former certificate
    /// until it is reloaded, so any is accepted, and no token is sent.
    pub(crate) fn for_probe(settings: &Settings) -> Self {
        let urls = endpoints::of_node(settings).urls;
        let sender = Sender::new(
            USER_AGENT,
            Arc::new(AnyCertificate),
            token::fixed(None),
            None,
        );
        Self {
            connection: Connection::new(sender, urls, CALLER),
            others: Vec::new(),
            local_certificate: None,
        }
    }

    pub(crate) fn for_endpoints(
        found: Endpoints,
        connection: &ConnectionOptions,
    ) -> Result<Self, CtlError> {
        let tls = ClientTls::new(
            connection.cacert.as_deref(),
            found.tls_pin.clone(),
            found.authority,
        )?;
        // A deadline must not overflow.
        let seconds = connection.timeout.map(|it| it.min(u32::MAX.into()));
        let timeout = seconds.map(Duration::from_secs);
        let sender = Sender::new(USER_AGENT, Arc::new(tls), found.token, timeout);
        Ok(Self {
            connection: Connection::new(sender, found.urls, CALLER),
            others: found.others,
            local_certificate: found.tls_pin,
        })
    }

    /// The library's interface to the same nodes.
    pub(crate) fn library(&self) -> aspen_client::Client {
        aspen_client::Client::from_connection(self.connection.clone())
    }

    /// The nodes that the user named, or else the node on this machine.
    pub(crate) fn endpoints(&self) -> &[String] {
        self.connection.endpoints()
    }

    /// That of the node on this machine, if it is the endpoint, and has TLS.
    pub(super) fn local_certificate(&self) -> Option<&LocalCertificate> {
        self.local_certificate.as_ref()
    }

    /// See [`Endpoints::others`].
    pub(crate) fn others(&self) -> &[String] {
        &self.others
    }

    /// Asks all endpoints for their status, side by side. Fails if they are of different clusters.
    pub(crate) fn probe_endpoints(&self) -> Result<Vec<Result<Status, CtlError>>, CtlError> {
        let wait = match self.endpoints().len() + self.others.len() {
            1 => Wait::Normal,
            _ => Wait::Brief,
        };
        let responses = self.endpoints().iter().zip(self.connection.statuses(wait)?);
        let statuses = responses.map(|(endpoint, response)| {
            serde_json::from_value(response?).map_err(|source| CtlError::InvalidResponse {
                endpoint: endpoint.clone(),
                source,
            })
        });
        Ok(statuses.collect())
    }

    /// The endpoints that answer, and the errors of the others. Fails if they are of different
    /// clusters. A single endpoint is not asked.
    pub(crate) fn responding(&self) -> Result<(Vec<String>, Vec<CtlError>), CtlError> {
        if self.endpoints().len() == 1 {
            return Ok((self.endpoints().to_vec(), Vec::new()));
        }
        let (mut responding, mut failures) = (Vec::new(), Vec::new());
        let responses = self.connection.statuses(Wait::Brief)?;
        for (endpoint, response) in self.endpoints().iter().zip(responses) {
            match response {
                Err(error) if error.is_retryable() => failures.push(error.into()),
                _ => responding.push(endpoint.clone()),
            }
        }
        Ok((responding, failures))
    }

    /// The endpoints, beginning with the one that has answered last.
    pub(crate) fn by_preference(&self) -> Vec<String> {
        self.connection.by_preference()
    }

    /// Has the next request go to `endpoint`, a node of this cluster that answers.
    pub(crate) fn prefer(&self, endpoint: &str) {
        self.connection.prefer(endpoint);
    }

    /// Sends `request` to one node, once. A response with an error status is returned as `Ok`.
    pub(crate) fn send(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<Response<Body>, CtlError> {
        let sender = &self.connection.sender;
        Ok(sender.send(endpoint, request, None, Wait::Normal)?)
    }

    /// Sends a request to one node, once, and waits while the node reads all its data. An error
    /// status is returned as an error.
    pub(crate) fn send_long(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<Response<Body>, CtlError> {
        let sender = &self.connection.sender;
        let response = sender.send(endpoint, request, None, Wait::Long)?;
        Ok(require_success(endpoint, response)?)
    }

    /// Sends `request` to one node, and parses the response.
    pub(crate) fn request_from<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        Ok(self
            .connection
            .sender
            .ask(endpoint, request, Wait::Normal)?)
    }

    /// Like `request_from`, for a response that the command can do without.
    pub(crate) fn request_with_short_timeout<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        Ok(self.connection.sender.ask(endpoint, request, Wait::Brief)?)
    }

    /// Like `request`, for one node that may read all its data first.
    pub(crate) fn request_with_long_timeout<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        let sender = self.connection.sender.clone();
        let only = Connection::new(sender, vec![endpoint.to_owned()], CALLER);
        let retries = Retries {
            wait: Wait::Long,
            ..Retries::default()
        };
        Ok(only.ask(request, retries)?.body)
    }

    /// Asks the nodes in order, and returns the first response that is final.
    /// Use it only for requests that are safe to repeat.
    pub(crate) fn request<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        Ok(self.connection.ask(request, Retries::default())?.body)
    }

    /// See [`Connection::get_from_run`]. Also returns the run that has responded.
    pub(crate) fn get_from_run<T: DeserializeOwned>(
        &self,
        target: &str,
        run: Option<&str>,
    ) -> Result<(T, Option<String>), CtlError> {
        let answer = self.connection.get_from_run(target, run)?;
        Ok((answer.body, answer.run))
    }

    /// Like `request`, and also outlasts a time in which no node answers, as in a restart.
    pub(crate) fn request_with_retry<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        let retries = Retries {
            outage: Outage::Outlast,
            ..Retries::default()
        };
        Ok(self.connection.ask(request, retries)?.body)
    }

    /// Like `request`. `redirect` runs before each repetition, and may [`prefer`](Self::prefer) a node.
    pub(crate) fn request_with_redirect<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
        redirect: &dyn Fn(),
    ) -> Result<T, CtlError> {
        let retries = Retries {
            before_retry: Some(redirect),
            ..Retries::default()
        };
        Ok(self.connection.ask(request, retries)?.body)
    }

    /// Like `request`, for a write. The write is applied once, however often it has to be sent.
    pub(crate) fn write<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        self.connection.write(request).map_err(failed_write)
    }
}

/// Parses the body of a successful response; converts any other response into an error.
pub(crate) fn parse_response<T: DeserializeOwned>(
    endpoint: &str,
    request: HttpRequest<'_>,
    response: Response<Body>,
) -> Result<T, CtlError> {
    Ok(Answer::parse(endpoint, request, response)?.body)
}

/// Calls `fetch` for all endpoints in parallel. Returns the responses in the order of the endpoints.
pub(crate) fn request_in_parallel<E: Sync, T: Send>(
    endpoints: &[E],
    fetch: impl Fn(&E) -> Result<T, CtlError> + Sync,
) -> Vec<Result<T, CtlError>> {
    let fetch = &fetch;
    scope(|scope| {
        let started = endpoints
            .iter()
            .map(|endpoint| threads::start_in(scope, "ask", move || fetch(endpoint)));
        // Start all threads before joining the first.
        let started: Vec<_> = started.collect();
        let responses = started.into_iter().map(|thread| {
            let thread = thread.map_err(|error| CtlError::Transient(error.to_string()))?;
            let response = thread.join();
            response.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        responses.collect()
    })
}

/// Converts the error of a write.
pub(crate) fn failed_write(error: aspen_client::Error) -> CtlError {
    let mut error = CtlError::from(error);
    if let CtlError::NoResponse(reason) = &mut error {
        reason.push("if the write has reached a node, it may still take effect".into());
    }
    error
}

impl From<aspen_client::Error> for CtlError {
    fn from(error: aspen_client::Error) -> Self {
        let (cause, doubt) = error.into_parts();
        match cause {
            Cause::NoAnswer(silences) => {
                let reasons = silences.iter().map(|silence| EndpointFailure {
                    text: silence.to_string(),
                    is_busy: silence.kind == SilenceKind::Busy,
                });
                Self::NoResponse(reasons.collect())
            }
            Cause::Refused {
                endpoint,
                status,
                code,
                mut message,
                detail,
                ..
            } => {
                let kind = RefusalKind::parse(status, &code, detail.as_deref(), &message);
                // A node that says "nothing was done" speaks only of the attempt that it refuses.
                if doubt == Doubt::EarlierAttempt && matches!(status, 401 | 403 | 500 | 503 | 507) {
                    message += "; an earlier attempt was not confirmed, and may still take effect";
                }
                Self::Refused {
                    endpoint,
                    status,
                    code,
                    message,
                    kind,
                }
            }
            Cause::Protocol {
                endpoint,
                why: reason,
            } => Self::Protocol {
                endpoint,
                reason,
                is_validity_problem: false,
            },
            Cause::Tls { endpoint, source } => Self::Protocol {
                endpoint,
                reason: tls::explain_error(&source),
                is_validity_problem: tls::is_validity_problem(&source),
            },
            Cause::Trust(error) => Self::Trust(error),
            Cause::InvalidAnswer { endpoint, source } => Self::InvalidResponse {
                endpoint,
                source: serde_json::Error::custom(source),
            },
            Cause::Clusters(nodes) => Self::Clusters(nodes),
            Cause::TooSlow => {
                Self::Transient("the cluster answers too slowly for this --ttl".to_owned())
            }
            cause @ (Cause::Local(_) | Cause::Unreadable { .. }) => {
                Self::Transient(cause.to_string())
            }
        }
    }
}
