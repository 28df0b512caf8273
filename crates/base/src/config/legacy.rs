//! What remains of the legacy release's settings after `sources::legacy` has translated them.

use std::path::PathBuf;

use super::keys::legacy_keys::LegacyKey;

/// What the legacy settings say beyond `Settings`. None of it was compared with the disk.
#[derive(Debug, Default)]
pub struct LegacySettings {
    /// One for each setting of a path, in any source.
    pub files: Vec<NamedFile>,
    /// The name and origin of a list of peers or a ticket, unless that is empty.
    pub discovery: Option<String>,
    /// The port of the actor server, unless it is 0.
    pub actor_port: Option<u16>,
    /// Whether the configuration file is a legacy file.
    pub(super) has_file: bool,
    /// Each with its name as it was given: key, variable or flag.
    pub(super) ignored: Vec<(&'static LegacyKey, String)>,
    /// The variables and keys that neither release can read, if the node runs in a legacy unit.
    pub(super) skipped: Vec<String>,
    /// The heartbeat interval in milliseconds, if it had to be lowered.
    pub(super) lowered_heartbeat: Option<u64>,
}

/// A file of the node's data to which a legacy setting gives a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedFile {
    /// Its name in a data directory.
    pub standard_name: &'static str,
    pub path: PathBuf,
    /// The name and origin of the setting.
    pub named_by: String,
}

impl LegacySettings {
    /// Adds the settings of a source with higher precedence.
    pub(super) fn and(mut self, higher: Self) -> Self {
        self.files.extend(higher.files);
        self.ignored.extend(higher.ignored);
        self.discovery = higher.discovery.or(self.discovery);
        self.actor_port = higher.actor_port.or(self.actor_port);
        self
    }

    /// One line that names all legacy settings which do not take effect as they are written.
    pub fn notice(&self) -> Option<String> {
        let mut names = Vec::new();
        let mut sentences = Vec::new();
        for (key, name) in &self.ignored {
            if !names.contains(&name.as_str()) {
                names.push(name.as_str());
            }
            let advice = key.advice.map(str::to_owned);
            sentences.extend(advice.filter(|it| !sentences.contains(it)));
        }
        names.extend(self.skipped.iter().map(String::as_str));
        if !names.is_empty() {
            let names = names.join(", ");
            sentences.insert(0, format!("These legacy settings are ignored: {names}."));
        }
        sentences.extend(self.lowered_heartbeat.map(|ms| {
            format!("The heartbeat is lowered to {ms} ms, under a third of the election timeout.")
        }));
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }
}
