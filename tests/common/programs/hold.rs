//! Keeps a node's migration or flush at one step, while the rest of the node runs.

use std::path::PathBuf;

use crate::client::eventually;
use crate::fixture::{Scratch, quick_scratch};
use crate::node::Launch;

/// Steps of a live migration, in their order.
pub const COPY: &str = "create state-machine.db.aspen-tmp";
pub const VERIFY: &str = "verify state-machine.db.aspen-tmp";
pub const PUBLISH: &str = "rename state-machine.db";
/// The copy has applied a batch from the Raft log.
pub const CATCH_UP: &str = "catch up state-machine.db";
/// The first sync after the switch.
pub const SYNC: &str = "fsync state-machine.db-wal";

/// Steps of a flush of the write buffer, in their order.
pub const FLUSH: &str = "flush state-machine.db";
pub const COMMIT_FLUSH: &str = "commit flush state-machine.db";
/// The database has the changes, and the buffer still has them too.
pub const FLUSHED: &str = "flushed state-machine.db";

pub struct Hold(Scratch);

impl Hold {
    pub fn at(step: &str) -> Self {
        let hold = Self(quick_scratch());
        hold.move_to(step);
        hold
    }

    fn file(&self) -> PathBuf {
        self.0.join("hold")
    }

    /// The variable of a program that obeys this hold.
    pub fn variable(&self) -> (&'static str, String) {
        ("ASPEN_TEST_HOLD_FILE", self.file().display().to_string())
    }

    /// The variables of a node that migrates live, obeys this hold, and keeps the shortest log.
    pub fn environment(&self) -> [(&'static str, String); 3] {
        [
            self.variable(),
            ("ASPEN_MIGRATION__MODE", "live".to_owned()),
            ("ASPEN_RAFT__LOG_KEEP", "1MiB".to_owned()),
        ]
    }

    pub fn obeyed_by(&self, launch: Launch) -> Launch {
        let variables = self.environment().into_iter();
        variables.fold(launch, |launch, (name, value)| launch.env(name, value))
    }

    pub fn move_to(&self, step: &str) {
        std::fs::write(self.0.join("next"), step).unwrap();
        std::fs::rename(self.0.join("next"), self.file()).unwrap();
    }

    /// Lets the migration run up to `step`, and waits until it is there.
    pub fn run_to(&self, step: &str) {
        self.move_to(step);
        eventually(step, || self.0.join(step).exists());
    }

    /// Holds at `step`, also if that was reached before.
    pub fn return_to(&self, step: &str) {
        let _ = std::fs::remove_file(self.0.join(step));
        self.move_to(step);
    }

    pub fn release(&self) {
        self.move_to("");
    }
}
