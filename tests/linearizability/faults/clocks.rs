//! Nodes whose clocks are set.

use std::path::{Path, PathBuf};

use crate::linearizability::testbed::Testbed;

impl Testbed {
    /// Gives every node a clock of its own, made by `library`; before the first start.
    pub(crate) fn with_clocks(mut self, library: &Path) -> Self {
        for id in self.ids() {
            let clock = self.clock(id).to_str().unwrap().to_owned();
            let library = library.to_str().unwrap().to_owned();
            *self.environment(id) = [
                ("LD_PRELOAD", library),
                ("FAKETIME_TIMESTAMP_FILE", clock),
                ("FAKETIME_CACHE_DURATION", "1".into()),
                // The monotonic clock cannot be set on a real machine either.
                ("DONT_FAKE_MONOTONIC", "1".into()),
            ]
            .map(|(name, value)| (name.to_owned(), value))
            .into();
            self.set_clock(id, 0);
        }
        self
    }

    fn clock(&self, id: u64) -> PathBuf {
        self.log(id).with_extension("clock")
    }

    /// Sets a node's clock to so many seconds from now.
    pub(crate) fn set_clock(&self, id: u64, seconds: i64) {
        let clock = self.clock(id);
        let new = clock.with_extension("new");
        std::fs::write(&new, format!("{seconds:+}\n")).unwrap();
        std::fs::rename(new, clock).unwrap();
    }
}
