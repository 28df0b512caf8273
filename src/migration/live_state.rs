//! The state of a live migration. Its thread in `service` owns the state and makes every
//! transition. All others read it, and send messages.

use std::sync::mpsc::Sender;

use tokio::sync::watch;

use crate::protocol::api::responses::LiveMigration;

pub(crate) enum LiveCommand {
    Retry,
    Stop,
}

/// Reads the state, and sends messages to its owner.
#[derive(Clone)]
pub(crate) struct LiveHandle {
    /// `None` once the node serves from SQLite, and the copy is durable. The channel closes when the
    /// owner ends.
    pub(crate) state: watch::Receiver<Option<LiveMigration>>,
    pub(crate) commands: Sender<LiveCommand>,
}

impl LiveHandle {
    /// Returns once another attempt has begun; false if the migration had not failed.
    pub(crate) async fn retry(mut self) -> bool {
        let has_failed = matches!(
            *self.state.borrow_and_update(),
            Some(LiveMigration { error: Some(_), .. })
        );
        has_failed
            && self.commands.send(LiveCommand::Retry).is_ok()
            && self.state.changed().await.is_ok()
    }
}
