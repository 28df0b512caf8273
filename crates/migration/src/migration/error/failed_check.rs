//! Problems that prevent a migration, with messages for the operator.

use std::path::PathBuf;

use crate::sqlite::MAX_ROW_BYTES;
use aspen_base::config::values::BackupKind;
use aspen_base::fs::attributes_and_quota::Obstacle;
use aspen_base::fs::{ROOM_FOR_WRITES_BYTES, shell_quote};
use aspen_base::os::exit::Exit;

/// Problems that must be solved before a migration can succeed.
#[derive(Debug)]
pub struct Problems(pub Vec<Problem>);

impl std::fmt::Display for Problems {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let texts: Vec<_> = self.0.iter().map(Problem::to_string).collect();
        f.write_str(&texts.join("; "))
    }
}

/// One problem.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// Not enough free space.
    #[error(
        "not enough disk space in {}: {needed} bytes are needed, {found} are {}{}. \
         To take writes, a node needs up to {} MiB more",
        dir.display(),
        if *by_quota {
"left of this user's quota; free some space, or raise the quota"
} else {
"free; free some space (df -h)"
},
        match backup {
            Some(BackupKind::Copy) => ", or set migration.backup = \"link\"",
            _ => "",
        },
        ROOM_FOR_WRITES_BYTES >> 20
    )]
    Space {
        /// The directory.
        dir: PathBuf,
        /// Bytes needed, including those that must stay free after the migration.
        needed: u64,
        /// Bytes free on the disk, or left of the quota.
        found: u64,
        /// Whether this user's quota sets the limit, not the disk.
        by_quota: bool,
        /// The backup that is to be made, if one is.
        backup: Option<BackupKind>,
    },
    /// Not enough inodes.
    #[error(
        "not enough inodes in {}: {needed} are needed, {found} are free; remove some files (df -i)",
        dir.display()
    )]
    Inodes {
        /// The directory.
        dir: PathBuf,
        /// Files that are going to be made.
        needed: u64,
        /// Inodes free.
        found: u64,
    },
    /// This user may not write to the directory.
    #[error("this user may not write to {}; make this user the owner (chown)", .0.display())]
    NotWritable(PathBuf),
    /// The directory's file system is read-only.
    #[error(
        "the file system of {} is read-only; mount it for writing, or list the directory in \
         ReadWritePaths= of the service",
        .0.display()
    )]
    ReadOnly(PathBuf),
    /// A file cannot be renamed or removed as planned, because of the file itself or of its
    /// directory.
    #[error("{} can be neither renamed nor removed: {}", path.display(), explain(*reason))]
    Immovable {
        /// The file or directory.
        path: PathBuf,
        /// Why.
        reason: Obstacle,
    },
    /// The backup must be a hard link, but the file cannot be linked.
    #[error(
        "cannot create a hard link to {} ({reason}), but migration.backup = \"link\" needs one; \
         set migration.backup to \"auto\" or \"copy\"",
        path.display()
    )]
    NoLink {
        /// The file.
        path: PathBuf,
        /// The operating system's reason.
        reason: String,
    },
    /// The directory's file system cannot map a file into several processes.
    #[error(
        "the file system of {} cannot map files into the memory of several processes, which \
         SQLite needs; move the data directory to a local one, such as ext4 or XFS",
        .0.display()
    )]
    NoSharedMemory(PathBuf),
    /// The process cannot start as many threads as a migration needs.
    #[error(
        "this process cannot start enough threads; raise TasksMax= and LimitNPROC= of the \
         service (systemctl edit), or `ulimit -u` of the shell"
    )]
    NoThread,
    /// A file already has the name of one of the copy's SQLite companion files, such as `-wal`.
    #[error(
        "{} belongs to a database that is not there, and SQLite would replay it into the copy; \
         if that database is of no use any more: {}",
        .0.display(),
        shell_quote::remove(std::slice::from_ref(.0))
    )]
    InTheWay(PathBuf),
    /// A row is larger than SQLite accepts.
    #[error(
        "row {number} (counted in key order) has {bytes} bytes, but SQLite accepts at most \
         {MAX_ROW_BYTES}; start with storage_backend = \"redb\", delete its key, then try again"
    )]
    HugeRow {
        /// Its position in key order, from 1.
        number: u64,
        /// Bytes of key and value.
        bytes: u64,
    },
}

/// Why a file cannot be renamed or removed, and what to do about it.
fn explain(reason: Obstacle) -> &'static str {
    match reason {
        Obstacle::Mount => {
            "it is a mount of its own; mount the whole data directory instead of this file"
        }
        Obstacle::Immutable => "it is immutable; remove that attribute (chattr -i)",
        Obstacle::AppendOnly => "it is append-only; remove that attribute (chattr -a)",
        Obstacle::Refused => {
            "the system denies permission; make this user the owner of the file and of its \
             directory (chown)"
        }
        Obstacle::Sticky => {
            "it belongs to another user, and its directory has the sticky bit; make this user its \
             owner (chown)"
        }
    }
}

impl std::error::Error for Problems {}

impl Problems {
    /// The exit code of the first problem that a restart cannot solve, or else of the first
    /// problem.
    #[must_use]
    pub fn exit(&self) -> Exit {
        let mut codes = self.0.iter().map(Problem::exit);
        let first = codes.clone().next().unwrap_or(Exit::Data);
        codes.find(|exit| *exit != Exit::Io).unwrap_or(first)
    }
}

impl Problem {
    fn exit(&self) -> Exit {
        match self {
            Self::Space { .. } | Self::Inodes { .. } | Self::NoThread => Exit::Io,
            Self::NotWritable(_) | Self::ReadOnly(_) => Exit::Permission,
            Self::Immovable { .. } | Self::NoLink { .. } | Self::NoSharedMemory(_) => Exit::Config,
            Self::InTheWay(_) | Self::HugeRow { .. } => Exit::Data,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_listed_in_order_and_a_permanent_one_decides_the_exit_code() {
        let [a, b] = ["/a", "/b"].map(|path| Problem::NotWritable(path.into()));
        let one_after_another = format!("{}; {}", Problems(vec![a]), Problems(vec![b]));
        let both = ["/a", "/b"].map(|path| Problem::NotWritable(path.into()));
        let both = Problems(both.into());
        assert_eq!(both.to_string(), one_after_another);
        assert!(one_after_another.starts_with("this user"), "{both}");

        let temporary = || Problem::NoThread;
        assert_eq!(Problems(vec![temporary()]).exit(), Exit::Io);
        let forbidden = Problem::ReadOnly("/a".into());
        let problems = vec![temporary(), forbidden, Problem::InTheWay("/b".into())];
        assert_eq!(Problems(problems).exit(), Exit::Permission);
    }

    #[test]
    fn the_message_for_an_impossible_hard_link_names_the_setting_to_change() {
        let (path, reason) = ("/data/file".into(), "Operation not permitted".to_owned());
        let problem = Problem::NoLink { path, reason };
        let message = problem.to_string();
        assert!(message.contains("migration.backup"), "{message}");
        assert_eq!(problem.exit(), Exit::Config);
    }

    #[test]
    fn a_file_that_cannot_be_moved_is_reported_with_its_remedy() {
        for (reason, remedy) in [
            (Obstacle::Mount, "mount the whole data directory"),
            (Obstacle::Immutable, "chattr -i"),
            (Obstacle::AppendOnly, "chattr -a"),
            (Obstacle::Sticky, "chown"),
            (Obstacle::Refused, "chown"),
        ] {
            let path = "/data/file".into();
            let message = Problem::Immovable { path, reason }.to_string();
            assert!(message.contains(remedy), "{message}");
        }
    }
}
