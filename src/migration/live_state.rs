//! The states of a live migration. Its thread in `service` owns the state and makes every
//! transition. All others read it, and send messages.

use std::sync::mpsc::Sender;

use tokio::sync::watch;

use super::progress::Phase;
use crate::format::wire::api::answers::LiveMigration;

#[derive(Clone, Debug)]
pub(crate) enum LiveState {
    Running {
        stage: LiveStage,
        /// 0 to 99.
        percent: u8,
        seconds_left: Option<u64>,
    },
    /// The node serves on, until an operator asks for another attempt.
    Failed {
        stage: LiveStage,
        percent: u8,
        cause: String,
    },
    /// The node serves from SQLite, and the copy is durable.
    Switched,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LiveStage {
    Inspect,
    Convert(Phase),
    CatchUp,
}

pub(crate) enum LiveCommand {
    Retry,
    Stop,
}

/// Reads the state, and sends messages to its owner.
#[derive(Clone)]
pub(crate) struct LiveHandle {
    /// It closes when the owner ends.
    pub(crate) state: watch::Receiver<LiveState>,
    pub(crate) commands: Sender<LiveCommand>,
}

impl LiveState {
    /// What health, status, metrics, the journal and systemd say; nothing after the switch.
    pub(crate) fn report(&self) -> Option<LiveMigration> {
        let (stage, percent, seconds_left, error) = match self.clone() {
            Self::Running {
                stage,
                percent,
                seconds_left,
            } => (stage, percent, seconds_left, None),
            Self::Failed {
                stage,
                percent,
                cause,
            } => (stage, percent, None, Some(cause)),
            Self::Switched => return None,
        };
        let phase = match stage {
            LiveStage::Inspect => "inspect",
            LiveStage::Convert(phase) => phase.name(),
            LiveStage::CatchUp => "catch-up",
        };
        Some(LiveMigration {
            phase: phase.into(),
            percent,
            seconds_left,
            error,
        })
    }
}

impl LiveHandle {
    /// Returns once another attempt has begun; false if the migration had not failed.
    pub(crate) async fn retry(mut self) -> bool {
        let has_failed = matches!(*self.state.borrow_and_update(), LiveState::Failed { .. });
        has_failed
            && self.commands.send(LiveCommand::Retry).is_ok()
            && self.state.changed().await.is_ok()
    }
}
