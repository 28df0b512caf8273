//! One request to whichever node answers.
//!
//! If a node cannot be reached, is silent, refuses the token, or answers 502, 503 or 504, the next
//! node gets the request. Any other answer is final, and the next request goes to the node that gave
//! it. A write has an `Idempotency-Key`, so it is applied only once, however often it is sent.
//!
//! Of several endpoints, each is asked for its cluster before it gets such a request. So a command
//! never begins on one cluster and ends on another.

use std::collections::BTreeSet;
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use ureq::Body;
use ureq::http::Response;

use super::endpoints::{self, Endpoints};
use super::request::{Sender, Wait, require_success};
use super::tls::{ClientTls, LocalCertificate};
use super::token::{BearerToken, ReadEnvironment};
use crate::config::sections::Sections;
use crate::config::settings::Secret;
use crate::ctl::error::CtlError;
use crate::ctl::{ConnectionOptions, output};
use crate::format::wire::api::answers::{NEWCOMER_UNREACHABLE, Status};
use crate::format::wire::api::watch;
use crate::os::threads;

pub(crate) use super::request::{HttpRequest, encoded, parse_answer};

/// How long a request is repeated before `aspenctl` gives up: enough for several elections.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a request is repeated before the user is told about it: enough for one election.
const RETRY_NOTICE_DELAY: Duration = Duration::from_secs(3);
/// The pause before all nodes are asked again.
const PAUSE: Duration = Duration::from_millis(250);
/// A larger write takes more than a second on a link of 2 Mbit/s.
const LARGE_WRITE_BYTES: usize = 256 << 10;

/// Asks the nodes of one cluster.
pub(crate) struct Client {
    sender: Sender,
    endpoints: Vec<String>,
    others: Vec<String>,
    local_certificate: Option<LocalCertificate>,
    seen: Mutex<Seen>,
}

/// What the client has learned about its endpoints.
#[derive(Default)]
struct Seen {
    /// The order in which they are asked; empty until the roll call.
    order: Vec<String>,
    /// Those that were asked for their cluster, and have not fallen silent since.
    checked: BTreeSet<String>,
    /// The first cluster id that an endpoint has reported, and that endpoint.
    cluster: Option<(String, String)>,
}

impl Client {
    pub(crate) fn new(
        connection: &ConnectionOptions,
        environment: ReadEnvironment,
    ) -> Result<Self, CtlError> {
        Self::for_endpoints(Endpoints::of(connection, environment)?, connection)
    }

    /// Asks the node on this machine that has these settings.
    pub(crate) fn of_node(settings: &Sections) -> Result<Self, CtlError> {
        Self::for_endpoints(endpoints::of_node(settings), &ConnectionOptions::default())
    }

    /// Like [`Self::of_node`], with exactly this token.
    pub(crate) fn of_node_with_token(
        settings: &Sections,
        token: &Secret,
    ) -> Result<Self, CtlError> {
        let mut endpoints = endpoints::of_node(settings);
        endpoints.token = BearerToken::fixed(Some(token));
        Self::for_endpoints(endpoints, &ConnectionOptions::default())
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
        Ok(Self {
            sender: Sender::new(tls, found.token, seconds.map(Duration::from_secs)),
            endpoints: found.urls,
            others: found.others,
            local_certificate: found.tls_pin,
            seen: Mutex::default(),
        })
    }

    /// The nodes that the user named, or else the node on this machine.
    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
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
    pub(crate) fn roll_call(&self) -> Result<Vec<Result<Status, CtlError>>, CtlError> {
        let wait = match self.endpoints.len() + self.others.len() {
            1 => Wait::Normal,
            _ => Wait::Brief,
        };
        let answers = ask_in_parallel(&self.endpoints, |endpoint| {
            self.sender.ask(endpoint, STATUS, None, wait)
        });
        let mut seen = self.seen.lock();
        for (endpoint, answer) in self.endpoints.iter().zip(&answers) {
            seen.note(endpoint, answer)?;
        }
        let mut order = self.endpoints.clone();
        order.sort_by_key(|endpoint| !seen.checked.contains(endpoint));
        seen.order = order;
        Ok(answers)
    }

    /// The endpoints that answer, and the errors of the others. Fails if they are of different
    /// clusters. A single endpoint is not asked.
    pub(crate) fn answering(&self) -> Result<(Vec<String>, Vec<CtlError>), CtlError> {
        if self.endpoints.len() == 1 {
            return Ok((self.endpoints.clone(), Vec::new()));
        }
        let (mut answering, mut failures) = (Vec::new(), Vec::new());
        for (endpoint, answer) in self.endpoints.iter().zip(self.roll_call()?) {
            match answer {
                Err(error) if is_retryable(&error) => failures.push(error),
                _ => answering.push(endpoint.clone()),
            }
        }
        Ok((answering, failures))
    }

    /// The endpoints, beginning with the one that has answered last.
    pub(crate) fn by_preference(&self) -> Vec<String> {
        self.seen.lock().order.clone()
    }

    /// Has the next request go to `endpoint`, a node of this cluster that answers.
    pub(crate) fn prefer(&self, endpoint: &str) {
        let mut seen = self.seen.lock();
        seen.order.retain(|other| other != endpoint);
        seen.order.insert(0, endpoint.to_owned());
        seen.checked.insert(endpoint.to_owned());
    }

    /// Sends `request` to one node, once. An answer with an error status is returned as `Ok`.
    pub(crate) fn send(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<Response<Body>, CtlError> {
        self.sender.send(endpoint, request, None, Wait::Normal)
    }

    /// Sends a request to one node, once, and waits while the node reads all its data. An error
    /// status is returned as an error.
    pub(crate) fn send_long(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<Response<Body>, CtlError> {
        let answer = self.sender.send(endpoint, request, None, Wait::Long)?;
        require_success(endpoint, answer)
    }

    /// Sends `request` to one node, and parses the answer.
    pub(crate) fn ask_one<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        self.sender.ask(endpoint, request, None, Wait::Normal)
    }

    /// Like `ask_one`, for an answer that the command can do without.
    pub(crate) fn ask_briefly<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        self.sender.ask(endpoint, request, None, Wait::Brief)
    }

    /// Like `ask`, for one node that may read all its data first.
    pub(crate) fn ask_long<T: DeserializeOwned>(
        &self,
        endpoint: &str,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        let only = Self {
            sender: self.sender.clone(),
            endpoints: vec![endpoint.to_owned()],
            others: Vec::new(),
            local_certificate: None,
            seen: Mutex::default(),
        };
        only.ask_with_retries(request, None, Wait::Long, &|| {})
    }

    /// Asks the nodes in order, and returns the first answer that is final (see [`is_retryable`]).
    /// Use it only for requests that are safe to repeat.
    pub(crate) fn ask<T: DeserializeOwned>(&self, request: HttpRequest<'_>) -> Result<T, CtlError> {
        self.ask_with_retries(request, None, Wait::Normal, &|| {})
    }

    /// Like `ask`, and also outlasts a time in which no node answers, as in a restart.
    pub(crate) fn ask_patiently<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        let deadline = Instant::now() + self.sender.timeout.unwrap_or(RETRY_TIMEOUT);
        loop {
            match self.ask(request) {
                Err(CtlError::NoAnswer(_)) if Instant::now() < deadline => sleep(PAUSE),
                answered => return answered,
            }
        }
    }

    /// Like `ask`. `redirect` runs before each repetition, and may [`prefer`](Self::prefer) a node.
    pub(crate) fn ask_redirected<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
        redirect: &dyn Fn(),
    ) -> Result<T, CtlError> {
        self.ask_with_retries(request, None, Wait::Normal, redirect)
    }

    /// Like `ask`, for a write. The write is applied once, however often it has to be sent.
    pub(crate) fn write<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
    ) -> Result<T, CtlError> {
        let key = format!("aspenctl-{:032x}", rand::random::<u128>());
        // A repetition would only queue behind a large write. The node gives up if that stops flowing.
        let bytes = request.body.map_or(0, |body| body.to_string().len());
        let wait = if bytes > LARGE_WRITE_BYTES {
            Wait::LargeWrite
        } else {
            Wait::Normal
        };
        let mut written = self.ask_with_retries(request, Some(&key), wait, &|| {});
        if let Err(CtlError::NoAnswer(why)) = &mut written {
            why.push("if the write has reached a node, it may still take effect".to_owned());
        }
        written
    }

    fn ask_with_retries<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
        idempotency_key: Option<&str>,
        usual: Wait,
        before_retry: &dyn Fn(),
    ) -> Result<T, CtlError> {
        if self.seen.lock().order.is_empty() {
            match self.endpoints.as_slice() {
                [only] => self.prefer(only),
                _ => drop(self.roll_call()?),
            }
        }
        // A node that is alive may be cut off, or wait for its disk. Only the first attempt is cut
        // short for that: the whole cluster may be slow. A command for the leader never is, because
        // it takes equally long through every node.
        let is_quick =
            usual == Wait::Normal && (request.method == "GET" || idempotency_key.is_some());
        let mut wait = match is_quick && self.seen.lock().checked.len() > 1 {
            true => Wait::Brief,
            false => usual,
        };
        let limit = self.sender.timeout.unwrap_or(RETRY_TIMEOUT);
        let (began, mut notice_printed) = (Instant::now(), false);
        let left = || limit.saturating_sub(began.elapsed());
        let (mut refusal, mut check_wait, mut is_in_doubt) = (None, Wait::Brief, false);
        loop {
            let (order, mut failures) = (self.seen.lock().order.clone(), Vec::new());
            for endpoint in &order {
                let mut sender = self.sender.clone();
                sender.timeout = sender.timeout.map(|_| left());
                let checked = match order.len() {
                    1 => Ok(()),
                    _ => self.check(&sender, endpoint, check_wait),
                };
                let wait = std::mem::replace(&mut wait, usual);
                let is_write = checked.is_ok() && idempotency_key.is_some();
                match checked.and_then(|()| sender.ask(endpoint, request, idempotency_key, wait)) {
                    Err(error) if is_retryable(&error) || cannot_watch(request, &error) => {
                        if matches!(error, CtlError::NoAnswer(_)) {
                            self.seen.lock().checked.remove(endpoint);
                        }
                        is_in_doubt |= is_write && is_unconfirmed(&error);
                        failures.push(error);
                    }
                    Err(error) if refuses_token(&error) => failures.push(error),
                    Err(error @ CtlError::Clusters(_)) => return Err(error),
                    answered => {
                        self.prefer(endpoint);
                        return answered.map_err(|error| with_doubt(error, is_in_doubt));
                    }
                }
            }
            // If time has run out during this round, the reason is that of the round before.
            failures.extend(refusal.take().filter(|_| left().is_zero()));
            // A node that knows the token has the better reason, and may serve after an election.
            failures.sort_by_key(|error| (refuses_token(error), cannot_watch(request, error)));
            let error = CtlError::most_informative(failures);
            let is_late = began.elapsed() > RETRY_NOTICE_DELAY;
            if !may_be_temporary(&error, is_late, idempotency_key.is_some()) || left() < PAUSE {
                return Err(with_doubt(error, is_in_doubt));
            }
            if !notice_printed && is_late {
                notice_printed = true;
                let (seconds, why) = (limit.as_secs(), error.node_message());
                output::stderr_line(&format!("aspenctl: trying for {seconds} s, since {why}"));
            }
            refusal = Some(error).filter(|error| matches!(error, CtlError::Refused { .. }));
            // If no node has answered, all may just be slow.
            check_wait = refusal.as_ref().map_or(usual, |_| Wait::Brief);
            sleep(PAUSE);
            before_retry();
        }
    }

    /// Asks `endpoint` for its cluster, unless that is known.
    fn check(&self, sender: &Sender, endpoint: &str, wait: Wait) -> Result<(), CtlError> {
        if self.seen.lock().checked.contains(endpoint) {
            return Ok(());
        }
        let answer = sender.ask(endpoint, STATUS, None, wait);
        self.seen.lock().note(endpoint, &answer)?;
        answer.err().filter(is_retryable).map_or(Ok(()), Err)
    }
}

/// The request for a node's [`Status`].
pub(crate) const STATUS: HttpRequest<'_> = HttpRequest::get("/status");

impl Seen {
    /// Records an endpoint's answer to [`STATUS`]. Fails if it is of another cluster.
    fn note(&mut self, endpoint: &str, answer: &Result<Status, CtlError>) -> Result<(), CtlError> {
        // A node that has just started, or waits to be added, has no cluster id yet.
        if let Some(id) = answer.as_ref().ok().and_then(Status::serving_cluster) {
            let first = || (id.clone(), endpoint.to_owned());
            let (known, other) = self.cluster.get_or_insert_with(first);
            if known != id && other == endpoint {
                let change = format!(
                    "{endpoint} of {known} at first, and now of {id}; after a restore, just run the command again"
                );
                return Err(CtlError::Clusters(change));
            }
            if known != id {
                let nodes = format!("{other} of {known}, {endpoint} of {id}");
                return Err(CtlError::Clusters(nodes));
            }
        }
        // An endpoint that refuses to tell, such as a proxy for the keys alone, may still be used.
        if !answer.as_ref().is_err_and(is_retryable) {
            self.checked.insert(endpoint.to_owned());
        }
        Ok(())
    }
}

/// Calls `ask` for all endpoints in parallel. Returns the answers in the order of the endpoints.
pub(crate) fn ask_in_parallel<E: Sync, T: Send>(
    endpoints: &[E],
    ask: impl Fn(&E) -> Result<T, CtlError> + Sync,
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

/// Whether the node does not know the token, or gives it too few rights. Each node has its own
/// configuration, so another may serve the request.
fn refuses_token(error: &CtlError) -> bool {
    matches!(
        error,
        CtlError::Refused {
            status: 401 | 403,
            ..
        }
    )
}

/// Whether a write that has ended with `error` may take effect all the same.
fn is_unconfirmed(error: &CtlError) -> bool {
    match error {
        CtlError::Refused { status, .. } => matches!(status, 502 | 504),
        error => matches!(error, CtlError::NoAnswer(_)),
    }
}

/// A node that says "nothing was done" speaks only of the attempt that it refuses.
fn with_doubt(mut error: CtlError, is_in_doubt: bool) -> CtlError {
    if let CtlError::Refused {
        status: 401 | 403 | 500 | 503 | 507,
        message,
        ..
    } = &mut error
        && is_in_doubt
    {
        message.push_str("; an earlier attempt was not confirmed, and may still take effect");
    }
    error
}

/// Whether to ask all nodes again, after a round has ended with `error`.
fn may_be_temporary(error: &CtlError, is_late: bool, has_idempotency_key: bool) -> bool {
    match error {
        // A node that is just starting needs no longer.
        CtlError::Refused { message, .. } if message.contains(NEWCOMER_UNREACHABLE) => !is_late,
        // At least one node has answered 502, 503 or 504.
        CtlError::Refused { .. } => is_retryable(error),
        // If no node answers at all, other requests fail at once.
        CtlError::NoAnswer(_) => has_idempotency_key,
        _ => false,
    }
}

/// Whether another node may serve this watch: this one is too old, has restarted, or is full.
fn cannot_watch(request: HttpRequest<'_>, error: &CtlError) -> bool {
    request.target.starts_with(watch::PATH)
        && matches!(
            error,
            CtlError::Refused {
                status: 404 | 410 | 429,
                ..
            }
        )
}
