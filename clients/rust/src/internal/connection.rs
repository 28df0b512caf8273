//! One request to whichever node answers.
//!
//! If a node cannot be reached, is silent, refuses the token, or answers 502, 503 or 504, the next
//! node gets the request. Any other response is final, and the next request goes to the node that gave
//! it. If every node has failed, `retry` decides whether there is another round.
//!
//! A write has an `Idempotency-Key`, so it is applied only once, however often it is sent. Its
//! `Idempotency-After` lets the cluster refuse it if that key may be forgotten.
//!
//! A client does not fail over to another cluster: see `endpoint_states`.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::thread::{Builder, scope, sleep};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ureq::http::{HeaderMap, StatusCode};

use super::cause::{Cause, Doubt};
use super::endpoint_states::EndpointStates;
use super::observed::{CLUSTER, FRESH, Observed, RUN, index_in, is_behind, text_in};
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

/// How often a load balancer is asked for a certain node. It has one of at most ten members.
const TRIES_FOR_RUN: usize = 100;
/// How often a load balancer is asked for a node that is not behind. Most of them are not.
const TRIES_FOR_INDEX: usize = 8;

/// The request for a node's status.
pub const STATUS: HttpRequest<'_> = HttpRequest::get("/status");

/// Its response has the node's cluster and index, and needs neither a token nor a leader.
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

    fn side_by_side<T: Send>(
        &self,
        ask: impl Fn(&str) -> Result<T, Error> + Sync,
    ) -> Vec<Result<T, Error>> {
        let ask = &ask;
        scope(|scope| {
            let spawn = |endpoint| Builder::new().spawn_scoped(scope, move || ask(endpoint));
            let threads = Vec::from_iter(self.endpoints.iter().map(String::as_str).map(spawn));
            let responses = threads.into_iter().map(|thread| {
                let response = thread.map_err(|_| Error::no_thread("ask"))?.join();
                response.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            });
            responses.collect()
        })
    }

    /// Asks all endpoints for their status. Fails if they are of different clusters.
    pub fn statuses(&self, wait: Wait) -> Result<Vec<Result<Value, Error>>, Error> {
        let statuses = self.side_by_side(|it| self.sender.ask::<Value>(it, STATUS, wait));
        let mut named = Vec::new();
        let mut states = self.endpoint_states.lock();
        for (endpoint, status) in self.endpoints.iter().zip(&statuses) {
            if !status.as_ref().is_err_and(Error::is_retryable) {
                states.responding.insert(endpoint.clone());
            }
            if let Ok(status) = status
                && status["barred"].is_null()
            {
                named.extend(status["cluster_id"].as_str().map(|id| (&**endpoint, id)));
            }
        }
        states.note_all(&named)?;
        let mut order = self.endpoints.to_vec();
        order.sort_by_key(|endpoint| !states.responding.contains(endpoint));
        states.order = order;
        Ok(statuses)
    }

    /// Asks all endpoints for their cluster and their index, and prefers those that are up to date.
    fn roll_call(&self) -> Result<(), Error> {
        let responses = self.side_by_side(|it| livez(&self.sender, it, Wait::Brief));
        // A node of 1.1.0 names its cluster only in its status.
        let is_unnamed = |it: &HeaderMap| index_in(it).is_some() && !it.contains_key(RUN);
        if responses.iter().flatten().any(is_unnamed) {
            return self.statuses(Wait::Brief).map(drop);
        }
        let mut all = Vec::from_iter(self.endpoints.iter().zip(&responses));
        all.sort_by_key(|(_, headers)| headers.as_ref().map_or(2, |it| u8::from(is_behind(it))));
        let responding = all
            .iter()
            .filter_map(|(endpoint, headers)| Some((endpoint.as_str(), headers.as_ref().ok()?)));
        let named = responding
            .clone()
            .filter_map(|(endpoint, headers)| Some((endpoint, text_in(headers, CLUSTER)?)));
        let mut states = self.endpoint_states.lock();
        states.note_all(&Vec::from_iter(named))?;
        states.order = Vec::from_iter(all.iter().map(|(endpoint, _)| (*endpoint).clone()));
        states.responding = responding.clone().map(|(it, _)| it.to_owned()).collect();
        // A fenced node names no cluster, and its index may be that of another one.
        let serving =
            responding.filter(|(_, it)| text_in(it, CLUSTER) == states.cluster.as_deref());
        let index = serving.filter_map(|(_, headers)| index_in(headers)).max();
        self.observed.lock().note_index(index);
        Ok(())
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

    /// Reads a further page of a stale listing, if possible from the node with `run` that has sent the first
    /// one. The other nodes behind a load balancer may be far ahead or behind, and without a quorum stay so.
    pub fn get_from_run<T: DeserializeOwned>(
        &self,
        target: &str,
        run: Option<&str>,
    ) -> Result<Answer<T>, Error> {
        for _ in 1..TRIES_FOR_RUN {
            let answer = self.get(target)?;
            if run.is_none() || answer.run.as_deref() == run {
                return Ok(answer);
            }
        }
        self.get(target)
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
}

fn livez(sender: &Sender, endpoint: &str, wait: Wait) -> Result<HeaderMap, Error> {
    let mut response = sender.send(endpoint, LIVEZ, None, wait)?;
    // The next request can use this connection only after the body.
    drop(response.body_mut().read_to_vec());
    Ok(response.into_parts().0.headers)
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
        let states = connection.endpoint_states.lock();
        let knows_nothing = states.responding.is_empty() && states.cluster.is_none();
        drop(states);
        if knows_nothing {
            match connection.endpoints() {
                [only] => connection.prefer(only),
                _ => connection.roll_call()?,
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
            last_refusal = Some(error).filter(|error| !error.is_no_response());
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
        if self.idempotency_key.is_some() && !(self.is_in_doubt && self.after.is_some()) {
            self.after = self.recent_index(&sender, endpoint, wait)?;
        }
        let after = self.after;
        let sent = Instant::now();
        let idempotency = self.idempotency_key.map(|key| Idempotency { key, after });
        let cluster = self.connection.endpoint_states.lock().cluster.clone();
        let request = HttpRequest {
            cluster: cluster.as_deref(),
            ..self.request
        };
        let response = sender.send(endpoint, request, idempotency, wait)?;
        let named = text_in(response.headers(), CLUSTER);
        if let Some(named) = named {
            let noted = self.connection.endpoint_states.lock().note(endpoint, named);
            if response.status() == StatusCode::MISDIRECTED_REQUEST {
                noted.or_else(|error| self.follow_restore(endpoint, error))?;
                if self.connection.endpoint_states.lock().cluster != cluster {
                    return self.attempt(endpoint);
                }
            }
        }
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
                detail: None,
                key: None,
            }));
        }
        let mut observed = self.connection.observed.lock();
        observed.note_run(response.headers());
        // A stale read may come from a node that is cut off.
        if let Some(index) = index_in(response.headers())
            && !self.request.target.contains(STALE)
        {
            observed.note_index(Some(index));
        }
        drop(observed);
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

    /// Handles the `refusal` by an endpoint of another cluster. A command writes nothing to a restored
    /// cluster, which lacks what the command has written before.
    fn follow_restore(&self, endpoint: &str, refusal: Error) -> Result<(), Error> {
        let connection = self.connection;
        let may_follow = connection.serves_application() || self.request.method == "GET";
        if !may_follow || !connection.endpoint_states.lock().members.contains(endpoint) {
            return Err(refusal);
        }
        connection.roll_call()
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
        let mut headers = livez(sender, endpoint, wait)?;
        let connection = self.connection;
        for _ in 1..TRIES_FOR_INDEX {
            if is_behind(&headers) && connection.endpoints.len() == 1 {
                headers = livez(sender, endpoint, wait)?;
            }
        }
        if is_behind(&headers) && connection.endpoints.len() > 1 && connection.roll_call().is_ok() {
            return Ok(connection.observed.lock().fresh_index());
        }
        Ok(index_in(&headers))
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
            && self.connection.endpoint_states.lock().responding.len() > 1
        {
            return Wait::Brief;
        }
        self.retries.wait
    }

    fn another_node_may_serve(&self, error: &Error) -> bool {
        if matches!(error.cause, Cause::Clusters(_)) || error.status() == Some(421) {
            return true;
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
