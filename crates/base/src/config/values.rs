//! What settings are made of: limits, choices and secrets.

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;

use serde::Deserialize;

/// The maximum number of read connections. Each needs two descriptors, for the database and for its
/// WAL. The total stays far below systemd's usual hard limit of 524288 descriptors, to which the
/// process raises its own limit.
pub(crate) const MAX_POOL_SIZE: u64 = 1024;
/// The minimum number of backups to keep: a rollback needs one.
pub(crate) const MIN_KEEP_BACKUPS: u64 = 1;
/// The smallest node id: 0 is what an unset id looks like in Raft messages.
pub const MIN_NODE_ID: u64 = 1;

/// The maximum number of API connections. Each costs a descriptor, and a process is rarely allowed
/// more descriptors than this.
pub(crate) const MAX_CONNECTIONS: u64 = 1_000_000;
/// The minimum length of a token: 16 random hexadecimal digits are 64 bits,
/// too many to be guessed over a network.
pub(crate) const MIN_TOKEN: usize = 16;
/// The maximum length of a token: several times the length of a generated token.
pub(crate) const MAX_TOKEN: usize = 128;
/// The minimum length of the secret between nodes. An attacker who reaches a node can test guesses
/// offline, as fast as a computer allows. So the secret must be longer than a token: 32 random
/// hexadecimal digits are 128 bits.
pub(crate) const MIN_SECRET: usize = 32;
/// The minimum number of different characters in the secret between nodes. It refuses patterns such
/// as `abab...`. A random secret of 32 hexadecimal digits fails this check less often than once in
/// 10 million times.
pub(crate) const MIN_DISTINCT_CHARS: usize = 8;
/// The minimum and maximum of `raft.log_keep`, in bytes.
pub(crate) const LOG_KEEP: RangeInclusive<u64> = 1 << 20..=1 << 40;
/// The default of `raft.log_keep`, for programs that read no configuration.
pub const DEFAULT_LOG_KEEP: u64 = 256 << 20;
/// The range of the election timeout, in milliseconds. The minimum leaves time for one sync of the
/// disk. The maximum is a minute, because a cluster whose leader has failed accepts no writes for
/// that long.
pub(crate) const ELECTION_MS: RangeInclusive<u64> = 50..=60_000;
/// The shortest and the longest interval of heartbeats in milliseconds.
pub(crate) const HEARTBEAT_MS: RangeInclusive<u64> = 10..=20_000;
/// The range of the interval between comparisons or scrubs, in seconds: 0 (never) to a year.
pub(crate) const COMPARE_SECONDS: RangeInclusive<u64> = 0..=365 * 24 * 60 * 60;

/// Defines an enum whose variants have names in the configuration.
macro_rules! choice {
    (
        $(#[$doc:meta])*
        $vis:vis $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)+ }
    ) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
        $vis enum $name {
            $($(#[$variant_doc])* #[serde(rename = $text)] $variant,)+
        }

        impl $name {
            /// The names in the configuration, in the order of the variants.
            $vis const NAMES: &'static [&'static str] = &[$($text,)+];

            /// The name in the configuration.
            #[must_use]
            $vis fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $text,)+
                }
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.name())
            }
        }
    };
}

choice! {
    /// Where the state machine lives.
    pub Backend {
        /// SQLite, the default.
        Sqlite = "sqlite",
        /// redb, deprecated.
        Redb = "redb",
        /// Memory: lost when the process ends.
        Memory = "memory",
    }
}

choice! {
    /// How the legacy source is kept after a migration.
    pub BackupKind {
        /// A reflink (shared blocks) if the file system supports it, else a hard link, else a copy.
        Auto = "auto",
        /// A file of its own: a reflink if the file system supports it, else a copy.
        Copy = "copy",
        /// A hard link. If that is not possible, the migration fails.
        Link = "link",
    }
}

choice! {
    /// The values of `migration.verify`. With either, every row of a copy is compared.
    pub Verify {
        /// Every row.
        Full = "full",
        /// The same as `Full`.
        Sample = "sample",
    }
}

choice! {
    /// When a node that has to migrate begins to serve.
    pub MigrationMode {
        /// After the migration.
        Offline = "offline",
        /// At once.
        Live = "live",
    }
}

choice! {
    /// The format of the text log.
    pub(crate) LogFormat {
        /// The journal if standard error is connected to it, else text.
        Auto = "auto",
        /// Native journal fields.
        Journald = "journald",
        /// Lines of text on standard error.
        Text = "text",
        /// One JSON object per line on standard error.
        Json = "json",
    }
}

/// Text that is never shown: not by `Debug`, and it has no `Display`.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub struct Secret(String);

impl Secret {
    /// Wraps `text`.
    #[must_use]
    pub fn new(text: &str) -> Self {
        Self(text.to_owned())
    }

    /// The text, for code that compares or sends it, or derives a key from it.
    #[must_use]
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(hidden)")
    }
}

/// How the nodes of a cluster authenticate each other. Their traffic is encrypted either way.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Protection {
    /// By a secret.
    Secret {
        /// The secret that this node authenticates with.
        own: Secret,
        /// A second secret that other nodes may use instead.
        second: Option<Secret>,
    },
    /// By certificates.
    Certificates(PeerFiles),
}

/// The files for TLS between nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerFiles {
    /// The certificate with its chain.
    pub certificate: PathBuf,
    /// Its private key.
    pub key: PathBuf,
    /// The authorities that sign the certificates of nodes.
    pub ca: PathBuf,
    /// The certificate revocation lists.
    pub crl: Option<PathBuf>,
}
