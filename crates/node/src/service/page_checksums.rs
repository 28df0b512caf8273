//! The step of a start that adds page checksums to a SQLite database, before clients read from it.

use std::time::Duration;

use super::Lifecycle;
use super::signals::{Signal, Signals};
use crate::raft::Node;
use aspen_base::config::values::MigrationMode;

const STEP: &str = "add page checksums";
/// How often progress is checked.
const INTERVAL: Duration = Duration::from_millis(500);

impl Lifecycle {
    /// Waits for the node's first attempt, whatever its result. Returns false after a signal to stop.
    pub(super) async fn add_page_checksums(&self, node: &Node, signals: &mut Signals) -> bool {
        let is_needed = node.lacks_page_checksums();
        let mut attempt = node.keep_page_checksums();
        // The operator has chosen to serve during a copy.
        if self.settings().migration.mode == MigrationMode::Live {
            return true;
        }
        let mut polls = tokio::time::interval(INTERVAL);
        let mut reported = None;
        loop {
            tokio::select! {
                _ = &mut attempt => return true,
                _ = polls.tick(), if is_needed => {
                    let percent = node.page_checksums_percent().await;
                    if Some(percent) > reported {
                        reported = Some(percent);
                        self.notify.status(&format!("Adding page checksums: {percent} %"));
                        self.watchdog.progress(STEP);
                    }
                }
                signal = signals.next() => match signal {
                    Signal::Stop(cause) => {
                        self.begin_stop(cause);
                        return false;
                    }
                    Signal::Reload => self.reload(),
                },
            }
        }
    }
}
