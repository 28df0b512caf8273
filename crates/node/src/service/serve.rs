//! What a node does from `READY=1` until a stop is requested: it reloads on SIGHUP, pings the
//! watchdog, keeps its status line current, and watches for failures.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval, interval_at, sleep, timeout};

use super::error::NodeError;
use super::http_server::HttpServer;
use super::signals::{Signal, Signals};
use super::{Lifecycle, OpenStorage, record_cluster, record_members, reload};
use crate::http::AppState;
use crate::raft::{Node, RaftStatus};
use crate::store::{StateMachine, StorageError};
use aspen_base::fs::lock::LockedDir;
use aspen_base::os::blocking_pool::blocking;
use aspen_base::protocol::api::responses::without_node_id;
use aspen_base::telemetry::{self, events};

/// How often the node checks whether the data directory still exists. Writes to removed files can
/// continue until the next check.
const DATA_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How often to resend messages that did not fit into the service manager's queue, and to check
/// whether the status has changed.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// How often the node checks whether certificates expire soon.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_hours(24);

/// What the service manager was told with `READY=1`.
pub(super) struct ReadyStatus {
    /// The URL of the API, which later status lines repeat.
    pub(super) url: String,
    pub(super) line: String,
}

impl Lifecycle {
    pub(super) async fn serve_until_stopped(
        &self,
        locked: &Arc<LockedDir>,
        node: &Node,
        storage: &OpenStorage,
        server: &mut HttpServer,
        signals: &mut Signals,
        ready: ReadyStatus,
    ) -> Result<(), NodeError> {
        let state_machine = &storage.state_machine;
        let url = &ready.url;
        let configuration = Arc::clone(&self.configuration);
        tokio::spawn(blocking(move || {
            configuration.record_closed_keys(&configuration.loaded.settings.http);
        }));
        let mut status = ready.line;
        let watchdog = self.notify.watchdog().map(|period| period / 2);
        if let Some(interval) = watchdog {
            let milliseconds = telemetry::milliseconds(interval);
            tracing::info!(
                target: "aspen::service::serve",
                MESSAGE_ID = events::WATCHDOG_ENABLED,
                ASPEN_INTERVAL_MS = milliseconds,
                "The event loop pings the watchdog every {milliseconds} ms"
            );
        }
        // Without a watchdog a ping does nothing, so the interval of one hour is arbitrary.
        let mut watchdog_pings = interval(watchdog.unwrap_or(Duration::from_secs(3600)));
        let mut expiry_checks = interval_at(
            Instant::now() + EXPIRY_CHECK_INTERVAL,
            EXPIRY_CHECK_INTERVAL,
        );
        let mut status_checks = interval(STATUS_INTERVAL);
        // After the process was suspended, these timers must not fire once for every missed tick.
        for ticks in [&mut watchdog_pings, &mut status_checks] {
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        }
        let mut data_loss = std::pin::pin!(wait_for_data_loss(locked, state_machine));
        let mut failed = std::pin::pin!(node.failed());
        let mut first_data = std::pin::pin!(notice_first_data(self.app_state.clone(), node));
        let mut members = std::pin::pin!(record_members::run(&self.configuration.loaded, node));
        let mut cluster = std::pin::pin!(record_cluster::run(&self.configuration, node));
        loop {
            tokio::select! {
                _ = watchdog_pings.tick() => self.notify.ping_watchdog(),
                _ = status_checks.tick() => {
                    self.notify.retry();
                    let new_status = status_line(url, node, &self.app_state);
                    if new_status != status {
                        self.notify.status(&new_status);
                        status = new_status;
                    }
                }
                error = &mut data_loss => return Err(error),
                never = &mut first_data => match never {},
                never = &mut members => match never {},
                never = &mut cluster => match never {},
                _ = expiry_checks.tick() => reload::warn_of_expiry(self.settings()),
                signal = signals.next() => match signal {
                    Signal::Stop(cause) => {
                        self.begin_stop(cause);
                        return Ok(());
                    }
                    Signal::Reload => self.reload_serving(node, url),
                },
                () = self.app_state.stop_requested() => {
                    self.begin_stop("POST /admin/shutdown");
                    return Ok(());
                }
                reason = &mut failed => {
                    return Err(match node.log_corruption() {
                        Some(corruption) => NodeError::Raft(corruption.into()),
                        None => cause_of_failure(reason, state_machine).await,
                    });
                }
                ended = &mut server.task => {
                    return Err(match ended {
                        Ok(Err(error)) => NodeError::Serve(error),
                        _ => NodeError::Bug,
                    });
                }
            }
        }
    }

    /// Like [`reload`](Self::reload), and also notifies the service manager. Errors stay in the
    /// status, because operators look for them there. The next reload, or a change of
    /// [`status_line`], replaces them.
    fn reload_serving(&self, node: &Node, url: &str) {
        self.notify.reloading("Reloading");
        let configuration = Arc::clone(&self.configuration);
        let node = node.clone();
        let notify = self.notify.clone();
        let url = url.to_owned();
        let app_state = self.app_state.clone();
        tokio::spawn(async move {
            let node_to_reload = node.clone();
            let state_to_update = app_state.clone();
            let errors = blocking(move || {
                let errors = configuration.reload(Some(&node_to_reload), &state_to_update);
                telemetry::flush_unless_stuck();
                errors
            });
            let errors = errors.await;
            // Read the status after the reload: the node may have been fenced or removed meanwhile.
            let line = status_line(&url, &node, &app_state);
            let status = match errors {
                Ok(errors) if errors.is_empty() => line,
                Ok(errors) => format!("{line}; not reloaded: {}", errors.join(" ")),
                Err(_) => format!("{line}; not reloaded: internal error; see the log messages"),
            };
            notify.reloaded(&status);
        });
    }
}

/// The line that `systemctl status` shows. It says what a node waits for, and if it is fenced or
/// removed: the other members report such a node only as unreachable.
fn status_line(url: &str, node: &Node, app_state: &AppState) -> String {
    let migration = app_state.live_migration();
    let migration = migration.map_or(String::new(), |state| format!("; {state}"));
    let status = node.status();
    if let Some(corruption) = &status.integrity.damage {
        return format!("Degraded: {corruption}");
    }
    if let Some(reason) = &status.barred {
        return format!("Barred from its cluster: {reason}");
    }
    if status.membership == "removed" {
        return "Not a member of its cluster".to_owned();
    }
    let mut notes =
        Vec::from_iter(problem_of(&status).map(|problem| format!("Degraded: {problem}")));
    notes.extend(node.formation_wait().or_else(|| what_it_waits_for(&status)));
    if let Some(prior_data) = app_state.prior_data() {
        notes.push(format!("Empty, although data was found in {prior_data}"));
    }
    let mut serves = format!("{} on {url}{migration}", status.backend);
    if let Some(repaired) = status.integrity.history.recent_repair() {
        serves += &format!("; it {repaired}");
    }
    if notes.is_empty() {
        return format!("Ready: {serves}");
    }
    format!("{}; {serves}", notes.join(". "))
}

/// The line that goes with `READY=1`. [`status_line`] adds the details a moment later.
pub(super) fn first_status_line(url: &str, node: &Node) -> String {
    let status = node.status();
    let is_degraded = status.integrity.damage.is_some() || problem_of(&status).is_some();
    let state = if is_degraded { "Degraded" } else { "Ready" };
    format!("{state}: {} on {url}", status.backend)
}

/// Why the node refuses writes, or may have wrong data although it has found no corruption.
fn problem_of(status: &RaftStatus) -> Option<&str> {
    let problems = [
        &status.full,
        &status.locked,
        &status.stalled,
        &status.difference,
    ];
    let first = problems.into_iter().flatten().next()?;
    Some(without_node_id(first, status.node_id))
}

/// Why a node that has started cannot serve its clients yet.
fn what_it_waits_for(status: &RaftStatus) -> Option<String> {
    if status.leader.is_some() {
        return None;
    }
    let voters = status.members.iter().filter(|member| member.voter);
    let voters: Vec<_> = voters.map(|member| member.id.to_string()).collect();
    Some(match voters.as_slice() {
        [] => format!(
            "Waiting to be added: aspenctl members add {} HOST:PORT, on a member (a member that has \
             lost its data needs a new node.id)",
            status.node_id
        ),
        [only] => format!("Waiting for a leader: node {only} is the only voter"),
        _ => format!(
            "Waiting for a leader: {} of the voters {} must run and reach each other",
            voters.len() / 2 + 1,
            voters.join(", ")
        ),
    })
}

/// Clears the warning of an empty start once the node has data. It runs apart from the status checks,
/// because it reads the disk.
async fn notice_first_data(app_state: AppState, node: &Node) -> ! {
    while app_state.refresh_prior_data(node).await.is_some() {
        sleep(STATUS_INTERVAL).await;
    }
    std::future::pending().await
}

/// Finds out why consensus failed. If another program has overwritten the state machine's file,
/// returns that error instead of `reason`. The exit code of that error keeps the service manager
/// from restarting the node while the other program may still be writing.
async fn cause_of_failure(reason: String, state_machine: &Arc<StateMachine>) -> NodeError {
    match detect_overwrite(state_machine).await {
        Some(overwritten) => overwritten.into(),
        None => NodeError::Failed(reason),
    }
}

/// The error of a state machine whose file is no longer its own. `None` also if the check gives no
/// answer in time.
async fn detect_overwrite(state_machine: &Arc<StateMachine>) -> Option<StorageError> {
    let state_machine = Arc::clone(state_machine);
    let check = blocking(move || state_machine.require_own_content().err());
    let finished = timeout(DATA_CHECK_INTERVAL, check).await.ok()?;
    finished.ok()?
}

/// Resolves when the data directory, or a file in use, has gone or was overwritten. The checks
/// run in the blocking pool, so a disk that hangs does not block the event loop.
async fn wait_for_data_loss(
    locked: &Arc<LockedDir>,
    state_machine: &Arc<StateMachine>,
) -> NodeError {
    let mut polls = interval(DATA_CHECK_INTERVAL);
    polls.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        polls.tick().await;
        let locked = Arc::clone(locked);
        let state_machine = Arc::clone(state_machine);
        let checked = blocking(move || {
            locked.check()?;
            Ok::<_, NodeError>(state_machine.require_own_content()?)
        });
        if let Ok(Err(lost)) = checked.await {
            return lost;
        }
    }
}
