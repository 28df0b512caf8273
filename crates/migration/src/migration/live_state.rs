//! Lets the rest of the node watch and control a live migration. The migration's worker thread in
//! `service` owns the state and makes every transition. Other threads only read the state, and send
//! commands to the worker.

use std::sync::mpsc::Sender;

use tokio::sync::watch;

use aspen_base::protocol::api::responses::LiveMigration;

/// A command for the worker thread, which reads it after an attempt has failed.
pub enum LiveCommand {
    Retry,
    Stop,
}

/// Reads the state of a live migration, and sends commands to its worker thread.
#[derive(Clone)]
pub struct LiveHandle {
    /// `None` once the node serves from SQLite, and the copy is durable. The channel closes when the
    /// worker thread ends.
    pub state: watch::Receiver<Option<LiveMigration>>,
    pub commands: Sender<LiveCommand>,
}

impl LiveHandle {
    /// Asks for another attempt, and returns true once it has begun. Returns false if the migration has
    /// not failed, or the worker thread has ended.
    pub async fn retry(mut self) -> bool {
        let has_failed = matches!(
            *self.state.borrow_and_update(),
            Some(LiveMigration { error: Some(_), .. })
        );
        has_failed
            && self.commands.send(LiveCommand::Retry).is_ok()
            && self.state.changed().await.is_ok()
    }
}
