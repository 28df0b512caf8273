//! What the start of a node would do, and the disk space for it.

use std::path::{Path, PathBuf};

use crate::host::refusal::Refusal;
use aspen_base::config::LoadedConfig;
use aspen_base::fs::durable;
use aspen_migration::migration::detect::summary::DataSummary;
use aspen_migration::rows::kind::FileKind;
use aspen_node::service::DryRunResult;

/// The bytes that a step needs in a directory, and those that are free there.
#[derive(Clone, Debug)]
pub(in crate::host) struct Space {
    pub(crate) dir: PathBuf,
    pub(crate) needed: u64,
    /// `None` if the file system does not tell.
    pub(crate) free: Option<u64>,
}

impl Space {
    /// `dir` need not exist yet.
    pub(crate) fn read(dir: &Path, needed: u64) -> Self {
        let existing = dir.ancestors().find(|above| durable::is_dir(above));
        let dir = existing.unwrap_or(dir).to_owned();
        let free = durable::free_space(&dir).ok().flatten();
        Self { dir, needed, free }
    }

    pub(crate) fn require(&self) -> Result<(), Refusal> {
        match self.free {
            Some(found) if found < self.needed => Err(Refusal::Space {
                dir: self.dir.clone(),
                needed: self.needed,
                found,
            }),
            _ => Ok(()),
        }
    }
}

/// The dry run of a start.
#[derive(Debug, Default)]
pub(in crate::host) struct StartFacts {
    pub(crate) dry_run: DryRunResult,
    /// `None` if there is nothing to migrate.
    pub(crate) space_for_migration: Option<Space>,
}

impl StartFacts {
    /// If `replaces_running_node`, the node that uses the data directory now does not count against it.
    pub(crate) fn read(
        loaded: &LoadedConfig,
        data: Option<&DataSummary>,
        replaces_running_node: bool,
    ) -> Self {
        let dry_run = DryRunResult::of(loaded, replaces_running_node);
        let mut space_for_migration = None;
        if let Some(data) = data
            && data.backend == FileKind::Redb
            && dry_run.errors.is_empty()
        {
            let dir = &loaded.settings.node.data_dir;
            space_for_migration = Some(Space::read(dir, data.bytes_for_copy() + dry_run.log_bytes));
        }
        Self {
            dry_run,
            space_for_migration,
        }
    }
}
