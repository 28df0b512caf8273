//! What the routes share with each other, and with the service that runs the node.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime};

use axum::body::Bytes;
use parking_lot::RwLock;
use serde::Serialize;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use utoipa::ToSchema;

use super::key_counter::KeyCounter;
use super::messages::error::ApiError;
use super::messages::limits::Limits;
use super::request_metrics::RequestMetrics;
use crate::raft::{Consistency, Member, Node, RaftStatus};
use aspen_base::config::values::BackupKind;
use aspen_base::protocol::api::responses::LiveMigration;
use aspen_migration::migration::history::Record;
use aspen_migration::migration::live_state::LiveHandle;

pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// How long a status waits to learn whether the node has a key. Its disk may hang.
const KEY_CHECK_TIME: Duration = Duration::from_millis(200);

/// A start without data, beside signs of some.
#[derive(Clone)]
pub(crate) struct EmptyStart {
    /// Their paths, for a message.
    pub(crate) prior_data: String,
    /// Whether the node was told to join a cluster. That cluster's data is then the right data,
    /// even if it has no key.
    pub(crate) joins: bool,
}

/// How the running node differs from its configuration, as of the last reload.
#[derive(Clone, Default)]
pub(super) struct LastReload {
    /// Why the node has refused the configuration, or a part of it. A start would probably fail.
    pub(super) refused: Option<String>,
    /// The changed settings that only a restart applies.
    pub(super) restart_needed: Vec<String>,
    /// Says that other machines need no token, and how to change that. The start sets it too.
    pub(super) open_api: Option<String>,
}

/// What the node is doing, as the API reports it.
#[derive(Clone, Default)]
pub(crate) enum NodePhase {
    /// The node does not serve yet. For example, it opens its storage or replays the Raft log.
    #[default]
    Starting,
    /// The start waits for a lock that another process holds. The text describes that lock.
    Locked(String),
    /// A migration is under way.
    Migrating(Progress),
    /// Requests are served.
    Serving(Node),
    /// The node is stopping, and still serves requests.
    Draining(Node),
    /// The node is stopping, and serves no more requests.
    Stopping,
}

impl NodePhase {
    /// The name of the phase in responses and metrics.
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Starting | Self::Locked(_) => "starting",
            Self::Migrating(_) => "migrating",
            Self::Serving(_) => "serving",
            Self::Draining(_) | Self::Stopping => "stopping",
        }
    }

    /// The node, if it serves and is not stopping. Otherwise the error names this phase.
    pub(super) fn serving_node(&self) -> Result<&Node, ApiError> {
        match self {
            Self::Serving(node) => Ok(node),
            Self::Starting => Err(ApiError::unavailable("the node is starting")),
            Self::Locked(lock) => Err(ApiError::unavailable(format!(
                "the node is starting, and waits: {lock}"
            ))),
            Self::Migrating(progress) => Err(ApiError::unavailable(format!(
                "the node is migrating its data ({} %)",
                progress.percent
            ))),
            Self::Draining(_) | Self::Stopping => {
                Err(ApiError::unavailable("the node is stopping"))
            }
        }
    }
}

/// The progress of a migration.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Progress {
    /// The name of the migration's current phase; `inspect` until the first progress report.
    pub(crate) phase: &'static str,
    /// The progress of the whole migration, 0 to 100.
    pub percent: u8,
    /// Estimated seconds until the end, once an estimate is possible.
    pub(crate) seconds_left: Option<u64>,
    /// Bytes, keys or entries of the current phase that are done.
    pub done: u64,
    /// The total of the current phase, in the same unit.
    pub(crate) total: u64,
    /// All phases of this migration, in their order.
    pub(crate) steps: Vec<Step>,
    /// The files that the migration reads. Each of them is kept as a backup.
    pub files: Vec<KeptFile>,
}

/// A phase of a migration.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub(crate) struct Step {
    /// One word, as in the node's log messages.
    pub name: &'static str,
    /// `done`, `under_way` or `to_come`
    pub state: &'static str,
    /// Bytes, keys or entries that are done.
    pub done: u64,
    /// The total, in the same unit; 0 until it is known.
    pub(crate) total: u64,
    /// How long it has taken.
    pub seconds: f64,
}

/// A file that a migration reads and keeps.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub(crate) struct KeptFile {
    /// Its name in the data directory.
    pub name: String,
    /// Its size.
    pub bytes: u64,
    /// The name under which it is kept; null until the backup is made.
    #[schema(required)]
    pub backup: Option<String>,
}

/// A handle that may be cloned; all clones share the same state.
#[derive(Clone, Default)]
pub(crate) struct AppState(Arc<SharedAppState>);

struct SharedAppState {
    started: Instant,
    phase: RwLock<NodePhase>,
    migration: OnceLock<Record>,
    live_migration: OnceLock<LiveHandle>,
    backup_kind: OnceLock<BackupKind>,
    addresses: OnceLock<BTreeMap<u64, String>>,
    /// Until the node has data.
    empty_start: RwLock<Option<EmptyStart>>,
    last_reload: RwLock<LastReload>,
    keys: KeyCounter,
    description: OnceLock<Bytes>,
    stop: Notify,
    is_serving: watch::Sender<bool>,
    limits: Limits,
    metrics: RequestMetrics,
}

impl Default for SharedAppState {
    fn default() -> Self {
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        Self {
            started: Instant::now(),
            phase: RwLock::default(),
            migration: OnceLock::new(),
            live_migration: OnceLock::new(),
            backup_kind: OnceLock::new(),
            addresses: OnceLock::new(),
            empty_start: RwLock::default(),
            last_reload: RwLock::default(),
            keys: KeyCounter::default(),
            description: OnceLock::new(),
            stop: Notify::new(),
            is_serving: watch::Sender::new(false),
            limits: Limits::default(),
            metrics: RequestMetrics::new(VERSION, now.unwrap_or_default().as_secs_f64()),
        }
    }
}

impl AppState {
    /// Changes the phase.
    pub(crate) fn set(&self, phase: NodePhase) {
        self.0
            .is_serving
            .send_replace(matches!(phase, NodePhase::Serving(_)));
        *self.0.phase.write() = phase;
    }

    /// The phase now.
    #[must_use]
    pub(crate) fn phase(&self) -> NodePhase {
        self.0.phase.read().clone()
    }

    /// Sets the record of the migration that made the state machine, for `/status`. Only the first
    /// call has an effect.
    pub(crate) fn set_migration(&self, record: Record) {
        let _ = self.0.migration.set(record);
    }

    /// Set if this start has begun a live migration.
    pub(crate) fn live_handle(&self) -> &OnceLock<LiveHandle> {
        &self.0.live_migration
    }

    /// The live migration, until it is done.
    pub(crate) fn live_migration(&self) -> Option<LiveMigration> {
        self.live_handle().get()?.state.borrow().clone()
    }

    /// Sets how a migration would back up its source, for `/admin/migration`. Only the first call
    /// has an effect.
    pub(crate) fn set_backup_kind(&self, kind: BackupKind) {
        let _ = self.0.backup_kind.set(kind);
    }

    pub(super) fn backup_kind(&self) -> BackupKind {
        self.0
            .backup_kind
            .get()
            .copied()
            .unwrap_or(BackupKind::Auto)
    }

    /// Sets the HTTP addresses of the members, by id, for `/status` and `/admin/members`. Only the
    /// first call has an effect.
    pub(crate) fn set_addresses(&self, addresses: BTreeMap<u64, String>) {
        let _ = self.0.addresses.set(addresses);
    }

    pub(crate) fn set_empty_start(&self, start: EmptyStart) {
        *self.0.empty_start.write() = Some(start);
    }

    /// The signs of data beside which the node has started empty, until it is seen to have data.
    pub(crate) fn prior_data(&self) -> Option<String> {
        let start = self.0.empty_start.read();
        start.as_ref().map(|start| start.prior_data.clone())
    }

    /// Like [`Self::prior_data`], but first looks whether `node` has data by now.
    pub(crate) async fn refresh_prior_data(&self, node: &Node) -> Option<String> {
        let start = self.0.empty_start.read().clone()?;
        let has_joined = start.joins && node.status().leader.is_some();
        if has_joined || timeout(KEY_CHECK_TIME, node.has_keys()).await == Ok(true) {
            *self.0.empty_start.write() = None;
        }
        self.prior_data()
    }

    /// Records what the last reload has refused; nothing if there are no `errors`.
    pub(crate) fn set_reload_errors(&self, errors: &[String]) {
        self.0.last_reload.write().refused = (!errors.is_empty()).then(|| errors.join(" "));
    }

    pub(crate) fn set_restart_needed(&self, settings: &[&str]) {
        let settings = settings.iter().map(ToString::to_string);
        self.0.last_reload.write().restart_needed = settings.collect();
    }

    pub(crate) fn set_open_api(&self, notice: Option<String>) {
        self.0.last_reload.write().open_api = notice;
    }

    pub(super) fn last_reload(&self) -> LastReload {
        self.0.last_reload.read().clone()
    }

    /// The number of keys at the last count, if it is known.
    pub(super) async fn recent_key_count(&self, node: Node) -> Option<u64> {
        // A count would compete with the copy, or meet the same corruption again and again.
        if node.is_migrating() || node.is_corrupt() {
            return None;
        }
        let applied = node.last_applied().map_or(0, |last| last.index);
        let app = self.clone();
        let count = async move {
            tokio::select! {
                keys = node.count_keys(String::new(), Consistency::Stale) => keys.ok(),
                () = app.until_stopping() => None,
            }
        };
        self.0.keys.refresh(applied, count).await
    }

    /// Resolves when `POST /admin/shutdown` requests a stop, or at once if it did so earlier.
    pub(crate) async fn stop_requested(&self) {
        self.0.stop.notified().await;
    }

    /// Resolves once the node has begun to stop.
    pub(super) async fn until_stopping(&self) {
        let _ = self
            .0
            .is_serving
            .subscribe()
            .wait_for(|serves| !serves)
            .await;
    }

    pub(super) fn request_stop(&self) {
        self.0.stop.notify_one();
    }

    /// The node, once it serves, and also while it drains.
    pub(super) fn node(&self) -> Result<Node, ApiError> {
        match &*self.0.phase.read() {
            NodePhase::Draining(node) => Ok(node.clone()),
            phase => phase.serving_node().cloned(),
        }
    }

    /// Refreshes the node's disk usage, and returns its status. Fails if [`Self::node`] fails.
    pub(super) async fn status(&self) -> Result<RaftStatus, ApiError> {
        let node = self.node()?;
        node.refresh_disk_usage().await;
        Ok(node.status())
    }

    pub(super) fn uptime(&self) -> Duration {
        self.0.started.elapsed()
    }

    pub(super) fn migration(&self) -> Option<&Record> {
        self.0.migration.get()
    }

    /// Where clients reach a member, if this node knows the address. The configuration comes first:
    /// it may have the name that is in the member's certificate.
    pub(super) fn address(&self, node: &Node, member: &Member) -> Option<String> {
        let configured = self.0.addresses.get().and_then(|all| all.get(&member.id));
        configured.cloned().or_else(|| node.http_address(member))
    }

    /// Sets the content of `/openapi.json`.
    pub(super) fn set_description(&self, description: Bytes) {
        // Every router sets the same description.
        let _ = self.0.description.set(description);
    }

    pub(super) fn description(&self) -> Bytes {
        self.0.description.get().cloned().unwrap_or_default()
    }

    pub(super) fn limits(&self) -> &Limits {
        &self.0.limits
    }

    pub(super) fn metrics(&self) -> &RequestMetrics {
        &self.0.metrics
    }
}
