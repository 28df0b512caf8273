//! One request to whichever node answers.
//!
//! If a node cannot be reached, is silent, refuses the token, or answers 502, 503 or 504, the next
//! node gets the request. Any other response is final, and the next request goes to the node that gave
//! it. If every node has failed, `retry` decides whether there is another round.
//!
//! A write has an `Idempotency-Key`, so it is applied only once, however often it is sent. Its
//! `Idempotency-After` lets the cluster refuse it if that key may be forgotten.
//!
//! Of several endpoints, each is asked for its cluster before it gets such a request. So a client
//! does not fail over to another cluster.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::{Builder, scope, sleep};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cause::{Cause, Doubt};
use super::endpoint_states::EndpointStates;
use super::observed::{FRESH, Observed, index_in};
use super::request::{
    Answer, BRIEF_TIMEOUT, HttpRequest, Idempotency, STALE, Sender, WATCH_PATH, Wait,
};
use super::retry::{self, Decision, Failure, PAUSE, Policy};
use crate::{Error, ErrorKind};

/// How long a request is repeated by default: enough for several elections.
pub(crate) const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// A larger write takes more than a second on a link of 2 Mbit/s.
const LARGE_WRITE_BYTES: usize = 256 << 10;
/// A node's limit for the head of a request. A far longer URL cannot even be sent.
const MAX_TARGET_BYTES: usize = 16 << 10;

/// The request for a node's status.
pub const STATUS: HttpRequest<'_> = HttpRequest::get("/status");

/// Its response has the node's index, and needs neither a token nor a leader.
const LIVEZ: HttpRequest<'_> = HttpRequest::get("/livez");

/// Whom a connection serves.
#[derive(Clone, Copy)]
pub enum Caller {
    /// An application, which outlasts restarts and restores of the cluster.
    Application,
    /// A command of `aspenctl`, whose user wants to know at once if no node runs.
    Command {
        /// Whether to give up on an error that has lasted longer than an election.
        is_hopeless: fn(&Error) -> bool,
        /// Tells the user why a request takes so long, and what its time limit is.
        notice: fn(Error, Duration),
    },
}

/// What a request does while no node answers, as in a restart.
#[derive(Clone, Copy, Default)]
pub enum Outage {
    /// An application and a write outlast the outage. Any other request of a command fails.
    #[default]
    Usual,
    Outlast,
    /// An application's request fails as soon as the outage is longer than an election.
    Report,
}

/// How a request is sent and repeated.
#[derive(Clone, Copy, Default)]
pub struct Retries<'a> {
    pub wait: Wait,
    pub outage: Outage,
    /// Runs before each further round, and may [`prefer`](Connection::prefer) a node.
    pub before_retry: Option<&'a dyn Fn()>,
}

/// Asks the nodes of one cluster. Clones share their sockets, and what they learn.
#[derive(Clone)]
pub struct Connection {
    pub sender: Sender,
    endpoints: Arc<[String]>,
    caller: Caller,
    endpoint_states: Arc<Mutex<EndpointStates>>,
    observed: Arc<Mutex<Observed>>,
}

impl Connection {
    pub fn new(sender: Sender, endpoints: Vec<String>, caller: Caller) -> Self {
        Self {
            sender,
            endpoints: endpoints.into(),
            caller,
            endpoint_states: Arc::default(),
            observed: Arc::default(),
        }
    }

    /// A clone whose requests all end within `limit` from now.
    pub(crate) fn within(&self, limit: Duration) -> Self {
        let mut limited = self.clone();
        limited.sender.end_within(limit);
        limited
    }

    pub fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// The endpoints, beginning with the one that has answered last.
    pub fn by_preference(&self) -> Vec<String> {
        self.endpoint_states.lock().order.clone()
    }

    /// Has the next request go to `endpoint`, a node of this cluster that answers.
    pub fn prefer(&self, endpoint: &str) {
        self.endpoint_states.lock().prefer(endpoint);
    }

    /// Asks all endpoints for their status, side by side. Fails if they are of different clusters.
    pub fn roll_call(&self, wait: Wait) -> Result<Vec<Result<Value, Error>>, Error> {
        let responses: Vec<_> = scope(|scope| {
            let threads = Vec::from_iter(self.endpoints.iter().map(|endpoint| {
                Builder::new().spawn_scoped(scope, move || self.sender.ask(endpoint, STATUS, wait))
            }));
            let responses = threads.into_iter().map(|thread| {
                let response = thread.map_err(|_| Error::no_thread("ask"))?.join();
                response.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            });
            responses.collect()
        });
        for (endpoint, response) in self.endpoints.iter().zip(&responses) {
            self.note(endpoint, response)?;
        }
        let (mut endpoint_states, mut order) =
            (self.endpoint_states.lock(), self.endpoints.to_vec());
        order.sort_by_key(|endpoint| !endpoint_states.checked.contains(endpoint));
        endpoint_states.order = order;
        // The first write then need not ask for an index.
        if let Some(status) = responses.iter().flatten().next() {
            let index = status["last_applied"].as_u64();
            self.observed.lock().note_index(index);
        }
        Ok(responses)
    }

    /// Asks the nodes in order, and returns the first response that is final. Use it only for requests
    /// that are safe to repeat.
    pub fn ask<T: DeserializeOwned>(
        &self,
        request: HttpRequest<'_>,
        retries: Retries<'_>,
    ) -> Result<Answer<T>, Error> {
        let response = Call::new(self, request, None, retries).run();
        response.map_err(|error| error.with_doubt(Doubt::None))
    }

    pub(crate) fn get<T: DeserializeOwned>(&self, target: &str) -> Result<Answer<T>, Error> {
        self.ask(HttpRequest::get(target), Retries::default())
    }

    /// Like `ask`, for a write. The write is applied once, however often it has to be sent.
    pub fn write<T: DeserializeOwned>(&self, request: HttpRequest<'_>) -> Result<T, Error> {
        let key = idempotency_key(SystemTime::now());
        let mut retries = Retries::default();
        // A repetition would only queue behind a large write. The node gives up if that stops flowing.
        if request.body.map_or(0, str::len) > LARGE_WRITE_BYTES {
            retries.wait = Wait::LargeWrite;
        }
        let mut call = Call::new(self, request, Some(&key), retries);
        match call.run::<Value>() {
            Ok(Answer { body, .. }) => {
                self.observed.lock().note_index(body["index"].as_u64());
                let invalid = |error| Error::invalid_response(&self.by_preference()[0], error);
                serde_json::from_value(body).map_err(invalid)
            }
            // The cluster stores a conflict under the idempotency key, so it holds for all attempts.
            Err(error) if error.kind == ErrorKind::Conflict => Err(error),
            Err(error) if call.is_in_doubt => Err(error.with_doubt(Doubt::EarlierAttempt)),
            Err(error) => Err(error),
        }
    }

    /// Changes whenever the cluster may have gone back to older data.
    pub(crate) fn interruptions(&self) -> u64 {
        self.observed.lock().interruptions
    }

    pub(crate) fn serves_application(&self) -> bool {
        matches!(self.caller, Caller::Application)
    }

    fn note(&self, endpoint: &str, status: &Result<Value, Error>) -> Result<(), Error> {
        let mut endpoint_states = self.endpoint_states.lock();
        if self.serves_application() {
            endpoint_states.follow_restore(endpoint, status);
        }
        endpoint_states.note(endpoint, status)
    }
}

/// A new key: 48 bits of Unix milliseconds, and 128 random bits. The nodes keep these keys sorted, and
/// add one at the end much faster than at a random place. So a wrong clock only costs speed.
fn idempotency_key(now: SystemTime) -> String {
    let since_epoch = now.duration_since(SystemTime::UNIX_EPOCH);
    let milliseconds = since_epoch.unwrap_or_default().as_millis() % (1 << 48);
    format!("{milliseconds:012x}{:032x}", rand::random::<u128>())
}

/// One request, with all its attempts.
struct Call<'a> {
    connection: &'a Connection,
    request: HttpRequest<'a>,
    idempotency_key: Option<&'a str>,
    /// See [`Idempotency`].
    after: Option<u64>,
    retries: Retries<'a>,
    began: Instant,
    limit: Duration,
    attempts: usize,
    /// How long an endpoint may take to name its cluster.
    check_wait: Wait,
    /// Whether a failed attempt may have been carried out.
    is_in_doubt: bool,
}

impl<'a> Call<'a> {
    fn new(
        connection: &'a Connection,
        request: HttpRequest<'a>,
        idempotency_key: Option<&'a str>,
        retries: Retries<'a>,
    ) -> Self {
        Self {
            connection,
            request,
            idempotency_key,
            after: None,
            retries,
            began: Instant::now(),
            limit: connection.sender.limit().unwrap_or(RETRY_TIMEOUT),
            attempts: 0,
            check_wait: Wait::Brief,
            is_in_doubt: false,
        }
    }

    fn left(&self) -> Duration {
        let left = self.limit.saturating_sub(self.began.elapsed());
        left.min(self.connection.sender.limit().unwrap_or(left))
    }

    fn is_watch(&self) -> bool {
        self.request.target.starts_with(WATCH_PATH)
    }

    fn prepare(&mut self) -> Result<(), Error> {
        let connection = self.connection;
        if connection.serves_application() && self.request.target.len() > MAX_TARGET_BYTES {
            return Err(Error::local(
                ErrorKind::InvalidInput,
                "the key or prefix is too long",
            ));
        }
        if connection.endpoint_states.lock().order.is_empty() {
            match connection.endpoints() {
                [only] => connection.prefer(only),
                _ => drop(connection.roll_call(Wait::Brief)?),
            }
            self.began = Instant::now();
        }
        Ok(())
    }

    fn policy(&self) -> Policy {
        match (self.connection.caller, self.retries.outage) {
            (Caller::Application, Outage::Report) => Policy::Mirror,
            (Caller::Application, _) => Policy::Application,
            _ if self.idempotency_key.is_some() => Policy::CommandWrite,
            (_, Outage::Outlast | Outage::Report) => Policy::CommandWait,
            _ if self.request.method == "GET" => Policy::CommandRead,
            _ => Policy::CommandAction,
        }
    }

    fn run<T: DeserializeOwned>(&mut self) -> Result<Answer<T>, Error> {
        self.prepare()?;
        let (is_hopeless, mut notice) = match self.connection.caller {
            Caller::Application => (None, None),
            Caller::Command {
                is_hopeless,
                notice,
            } => (Some(is_hopeless), Some(notice)),
        };
        let mut last_refusal = None;
        loop {
            let was_hurried = self.hurried_wait().is_some();
            let mut errors = match self.round() {
                ControlFlow::Break(result) => return result,
                ControlFlow::Continue(errors) => errors,
            };
            // If time has run out during this round, the reason is that of the round before.
            if self.left().is_zero() {
                errors.extend(last_refusal.take());
            }
            let error = self.most_informative(errors);
            let failure = if is_hopeless.is_some_and(|is_hopeless| is_hopeless(&error)) {
                Failure::Hopeless
            } else {
                Failure::of(&error, was_hurried)
            };
            match retry::decide(self.policy(), failure, self.began.elapsed(), self.left()) {
                Decision::GiveUp => return Err(error),
                Decision::Retry => {}
                Decision::RetryWithNotice => {
                    if let Some(notice) = notice.take() {
                        notice(error.clone(), self.limit);
                    }
                }
            }
            if error.is_no_response() {
                // All nodes may just be slow.
                self.check_wait = self.hurried_wait().unwrap_or(self.retries.wait);
                last_refusal = None;
            } else {
                self.check_wait = Wait::Brief;
                last_refusal = Some(error);
            }
            sleep(PAUSE);
            if let Some(before_retry) = self.retries.before_retry {
                before_retry();
            }
        }
    }

    /// Tries each endpoint once. Breaks with a final result, or continues with the errors of all.
    fn round<T: DeserializeOwned>(&mut self) -> ControlFlow<Result<Answer<T>, Error>, Vec<Error>> {
        let connection = self.connection;
        let mut errors = Vec::new();
        for endpoint in connection.by_preference() {
            match self.attempt(&endpoint) {
                Err(error) if self.another_node_may_serve(&error) => {
                    if error.is_no_response() {
                        connection.endpoint_states.lock().note_silence(&endpoint);
                    }
                    if self.is_watch() && error.is_retryable() {
                        connection.observed.lock().interruptions += 1;
                    }
                    self.is_in_doubt |= error.may_have_happened();
                    errors.push(error);
                }
                Err(error) if matches!(error.cause, Cause::Clusters(_)) => {
                    return ControlFlow::Break(Err(error));
                }
                result => {
                    connection.prefer(&endpoint);
                    return ControlFlow::Break(result);
                }
            }
            if connection.sender.is_past_deadline() {
                break;
            }
        }
        ControlFlow::Continue(errors)
    }

    fn attempt<T: DeserializeOwned>(&mut self, endpoint: &str) -> Result<Answer<T>, Error> {
        let mut sender = self.connection.sender.clone();
        sender.timeout = sender.timeout.map(|_| self.left());
        let wait = self.hurried_wait().unwrap_or_else(|| self.usual_wait());
        self.attempts += 1;
        let endpoint_states = self.connection.endpoint_states.lock();
        let needs_check =
            endpoint_states.order.len() > 1 && !endpoint_states.checked.contains(endpoint);
        drop(endpoint_states);
        if needs_check {
            let status = sender.ask(endpoint, STATUS, self.check_wait);
            self.connection.note(endpoint, &status)?;
            if let Some(error) = status.err().filter(Error::is_retryable) {
                return Err(error.with_doubt(Doubt::None));
            }
        }
        if self.idempotency_key.is_some() && !(self.is_in_doubt && self.after.is_some()) {
            self.after = self.recent_index(&sender, endpoint, wait)?;
        }
        let after = self.after;
        let sent = Instant::now();
        let idempotency = self.idempotency_key.map(|key| Idempotency { key, after });
        let response = sender.send(endpoint, self.request, idempotency, wait)?;
        // A new or replaced node would report that no key exists.
        if self.connection.serves_application()
            && self.request.target.ends_with(STALE)
            && index_in(response.headers()) == Some(0)
        {
            return Err(Error::new(Cause::Refused {
                endpoint: endpoint.to_owned(),
                status: 503,
                code: "unavailable".to_owned(),
                message: "the node has not received the cluster's data yet".to_owned(),
                key: None,
            }));
        }
        self.connection.observed.lock().note(response.headers());
        // A node's "nothing was done" may come through a proxy that has tried another node first.
        let may_hide_attempt =
            self.connection.serves_application() && response.status().is_server_error();
        match Answer::parse(endpoint, self.request, response) {
            Err(error) if may_hide_attempt => Err(error.with_doubt(Doubt::ThisAttempt)),
            Err(error) if error.is_forgotten() => {
                self.connection.observed.lock().note_index(None);
                // During a slow attempt, a proxy may have tried another node first.
                self.is_in_doubt |= sent.elapsed() >= FRESH;
                Err(error)
            }
            response => response,
        }
    }

    /// `None` if the client knows none, and the endpoint does not tell, as while it starts. The request
    /// is part of the attempt, so its failure counts as the write's.
    fn recent_index(
        &self,
        sender: &Sender,
        endpoint: &str,
        wait: Wait,
    ) -> Result<Option<u64>, Error> {
        if let Some(index) = self.connection.observed.lock().fresh_index() {
            return Ok(Some(index));
        }
        let mut response = sender.send(endpoint, LIVEZ, None, wait)?;
        // The write can use this connection only after the body.
        drop(response.body_mut().read_to_vec());
        Ok(index_in(response.headers()))
    }

    /// Watches and applications cut their early attempts short, even with a single endpoint. That may
    /// be a proxy, whose healthy nodes answer the liveness probes while a hung node has the request.
    /// Later attempts get the usual time, because the whole cluster may be slow.
    fn hurried_wait(&self) -> Option<Wait> {
        let brief = if self.is_watch() {
            BRIEF_TIMEOUT
        } else if self.connection.serves_application() && self.retries.wait == Wait::Normal {
            self.connection.sender.brief
        } else {
            return None;
        };
        let mut limits = [brief, 2 * brief].into_iter();
        limits
            .find(|limit| self.began.elapsed() < *limit)
            .map(Wait::AtMost)
    }

    /// A node that is alive may be cut off, or wait for its disk. Only the first attempt is cut short
    /// for that. A command for the leader never is, because it takes equally long through every node.
    fn usual_wait(&self) -> Wait {
        let is_quick = self.retries.wait == Wait::Normal
            && (self.request.method == "GET" || self.idempotency_key.is_some());
        if is_quick
            && self.attempts == 0
            && self.connection.endpoint_states.lock().checked.len() > 1
        {
            return Wait::Brief;
        }
        self.retries.wait
    }

    fn another_node_may_serve(&self, error: &Error) -> bool {
        if let Cause::Clusters(_) = error.cause {
            return self.connection.serves_application();
        }
        if error.is_forgotten() {
            // No attempt was carried out, so the next one can have a newer index.
            return !self.is_in_doubt;
        }
        // Each node has its own configuration of tokens.
        error.is_retryable() || error.kind == ErrorKind::Denied || self.cannot_watch(error)
    }

    /// Whether the node is too old for this watch, has restarted, or is full.
    fn cannot_watch(&self, error: &Error) -> bool {
        self.is_watch() && matches!(error.status(), Some(404 | 410 | 429))
    }

    /// The error to report if all nodes have failed. An error status says most, and silence least. A
    /// node that knows the token has the better reason, and may serve after an election.
    fn most_informative(&self, mut failures: Vec<Error>) -> Error {
        failures.sort_by_key(|error| {
            let is_denied = error.kind == ErrorKind::Denied;
            (
                error.status().is_none(),
                is_denied,
                self.cannot_watch(error),
            )
        });
        let mut silent = Vec::new();
        for failure in failures {
            match failure.cause {
                Cause::NoAnswer(reason) => silent.extend(reason),
                _ => return failure,
            }
        }
        Error::new(Cause::NoAnswer(silent))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idempotency_key_begins_with_the_time_and_is_unique_whatever_the_clock_says() {
        let epoch = SystemTime::UNIX_EPOCH;
        for (now, start) in [
            (
                epoch + Duration::from_millis(0x01a2_b3c4_d5e6),
                "01a2b3c4d5e6",
            ),
            (epoch - Duration::from_secs(1), "000000000000"),
            (epoch + Duration::from_millis((1 << 48) + 1), "000000000001"),
        ] {
            let key = idempotency_key(now);
            assert!(key.starts_with(start) && key.len() == 44, "{key}");
            assert_ne!(key, idempotency_key(now));
        }
    }
}
