//! What `aspen-migrate` prints. Standard output gets either the lines that the operators' migration guide
//! shows, or one JSON object. Standard error gets warnings, errors and, if it is a terminal, a progress
//! bar.

use std::io::{IsTerminal as _, Write as _};
use std::path::PathBuf;

use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::error::ToolError;
use super::{ConversionError, MigrateArguments};
use crate::migration::MigrationError;
use crate::migration::detect::messages::corruption;
use crate::migration::history::Record;
use crate::migration::legacy::limits::LegacyLimit;
use crate::migration::legacy::rollback_to_legacy;
use crate::migration::progress::{MigrationEvent, Observer, Phase, Unit, suggests_a_fault};
use crate::rows::control::VerifiedPart;
use crate::rows::kind::FileKind;
use crate::rows::write_error::TargetError;
use aspen_base::os::exit::Exit;
use aspen_base::telemetry::{Chain, visible_json, visible_lines};

/// Fields of a record that describe a completed migration, so a dry run omits them.
const NOT_IN_A_DRY_RUN: [&str; 4] = ["id", "completed_at", "checksum", "seconds"];

/// Standard output and standard error of one run.
pub(super) struct Output<'a> {
    arguments: &'a MigrateArguments,
    /// With `--for-legacy`, the path of the Raft log that is written beside the target.
    legacy_log: Option<PathBuf>,
    /// The backends of the source and of the target.
    backends: Mutex<(FileKind, FileKind)>,
    /// The progress bar that is on the screen, and the phase that it shows.
    bar: Mutex<Option<(Phase, ProgressBar)>>,
    /// Whether standard error is a terminal.
    has_terminal: bool,
    /// The first error from writing to standard output. Nothing more is printed there after it.
    failure: Mutex<Option<std::io::Error>>,
}

/// The name of a backend, spelled as in the guide.
fn backend_name(kind: FileKind) -> &'static str {
    match kind {
        FileKind::Sqlite => "SQLite",
        _ => "redb",
    }
}

fn limit_as_json(limit: &LegacyLimit) -> Value {
    let mut object = json!(limit);
    object["exceeded"] = limit.is_exceeded().into();
    object["message"] = limit.to_string().into();
    object
}

impl<'a> Output<'a> {
    pub(super) fn new(arguments: &'a MigrateArguments) -> Self {
        let legacy_log = || rollback_to_legacy::log_of(&arguments.target);
        Self {
            arguments,
            legacy_log: arguments.for_legacy.then(legacy_log),
            backends: Mutex::new((FileKind::Redb, FileKind::Sqlite)),
            bar: Mutex::new(None),
            has_terminal: std::io::stderr().is_terminal(),
            failure: Mutex::new(None),
        }
    }

    fn is_text(&self) -> bool {
        !self.arguments.json && !self.arguments.quiet
    }

    /// Whether the verification must be reported exactly as the migration guide shows it, which is the
    /// case with `--verify` alone. The guide's lines count only the rows that were also looked up by
    /// their keys, and omit the digest. Every row is compared in any case.
    fn is_as_in_the_guide(&self) -> bool {
        self.arguments.verify && !self.arguments.full_verify && !self.arguments.for_legacy
    }

    fn line_for(&self, part: &VerifiedPart) -> Option<String> {
        Some(match part {
            VerifiedPart::Count(rows) => format!("Count verification: {rows} keys"),
            VerifiedPart::Rows { sampled, of } if self.is_as_in_the_guide() => {
                format!("Data verification: {sampled} of {of} keys sampled")
            }
            VerifiedPart::Rows { of, .. } => format!("Data verification: all {of} keys verified"),
            VerifiedPart::Metadata => "Metadata verification: passed".to_owned(),
            VerifiedPart::Digest(_) if self.is_as_in_the_guide() => return None,
            VerifiedPart::Digest(digest) => format!("Checksum verification: passed ({digest})"),
        })
    }

    /// Prints a line if the format is text.
    fn line(&self, text: &str) {
        self.finish_bar();
        if self.is_text() {
            self.print(text);
        }
    }

    /// Prints a line on standard output, whatever the format. A write error does not stop the conversion:
    /// [`finish`](Self::finish) reports it.
    fn print(&self, text: &str) {
        let (mut failure, mut out) = (self.failure.lock(), std::io::stdout());
        if failure.is_none() {
            *failure = writeln!(out, "{text}").and_then(|()| out.flush()).err();
        }
    }

    /// The exit code of a run that has done its work. A failure to print the report is an error, unless
    /// the reader has closed the pipe, as `head` does.
    pub(super) fn finish(&self) -> Exit {
        let failure = self.failure.lock().take();
        let Some(error) = failure.filter(|it| it.kind() != std::io::ErrorKind::BrokenPipe) else {
            return Exit::Ok;
        };
        let done = if self.arguments.dry_run {
            "the dry run has found nothing in the way".to_owned()
        } else {
            format!("the copy {} is complete", self.arguments.target.display())
        };
        let _ = writeln!(
            std::io::stderr(),
            "Error: {done}, but the report cannot be written to standard output: {error}"
        );
        Exit::Io
    }

    /// Prints a warning on standard error, whatever the format.
    pub(super) fn warn(&self, text: &str) {
        self.finish_bar();
        let _ = writeln!(std::io::stderr(), "Warning: {text}");
    }

    fn finish_bar(&self) {
        if let Some((_, bar)) = self.bar.lock().take() {
            bar.finish_and_clear();
        }
    }

    /// Prints the heading, and remembers the backends for the later lines.
    pub(super) fn begin(&self, from: FileKind, to: FileKind) {
        *self.backends.lock() = (from, to);
        let (from_label, to_label) = (backend_name(from), backend_name(to));
        self.line("Aspen State Machine Migration Tool");
        self.line("===================================");
        // The spaces after the labels are exactly as in the guide, although the paths do not line
        // up.
        let gap = if (from, to) == (FileKind::Redb, FileKind::Sqlite) {
            "  "
        } else {
            " "
        };
        let MigrateArguments { source, target, .. } = self.arguments;
        self.line(&format!("Source ({from_label}):{gap}{}", source.display()));
        self.line(&format!("Target ({to_label}): {}", target.display()));
        self.line("");
    }

    pub(super) fn summary(&self, record: &Record, limits: &[LegacyLimit]) {
        self.finish_bar();
        if self.arguments.json {
            self.json_summary(record, limits);
        } else if self.arguments.dry_run {
            self.line("");
            self.line("Dry run: nothing was written, and nothing is in the way of the migration.");
        } else {
            self.text_summary(record);
        }
        for limit in limits {
            self.warn(&limit.to_string());
        }
    }

    fn json_summary(&self, record: &Record, limits: &[LegacyLimit]) {
        let mut object = json!(record);
        object["verified"] = (!self.arguments.dry_run).into();
        if self.arguments.dry_run {
            object["status"] = "checked".into();
            for field in NOT_IN_A_DRY_RUN {
                object.as_object_mut().map(|all| all.remove(field));
            }
        } else {
            object["status"] = "migrated".into();
            object["verification"] = json!(record.verified);
        }
        if let Some(log) = &self.legacy_log {
            object["raft_log"] = log.display().to_string().into();
            object["legacy_limits"] = limits.iter().map(limit_as_json).collect();
        }
        self.print(&visible_json(format!("{object:#}")));
    }

    fn text_summary(&self, record: &Record) {
        let (_, to) = *self.backends.lock();
        let MigrateArguments { source, target, .. } = self.arguments;
        self.line("");
        self.line("Migration Summary");
        self.line("=================");
        self.line(&format!("  Keys migrated:  {}", record.keys));
        self.line(&format!("  Source:         {}", source.display()));
        self.line(&format!("  Target:         {}", target.display()));
        self.line("  Verified:       true");
        if let Some(log) = &self.legacy_log {
            self.line(&format!("  Raft log:       {}", log.display()));
            if let Some(keys) = record.expiring_keys {
                self.line(&format!(
                    "  Left out:       the ttls of {keys} keys, which now never expire"
                ));
            }
            if let Some(keys) = record.idempotency_keys {
                self.line(&format!(
                    "  Left out:       {keys} idempotent writes, which would be done again if repeated"
                ));
            }
        }
        self.line("");
        self.line("Next steps:");
        if self.legacy_log.is_some() {
            self.line("  1. Install the legacy release");
            self.line("  2. Give it these two files; in a cluster, give every node the same two");
            self.line(&format!(
                "  3. Start it with ASPEN_STORAGE_BACKEND={} in its environment",
                record.to
            ));
            return;
        }
        if to == FileKind::Sqlite {
            self.line("  1. Backup the original redb file");
            self.line("  2. Update configuration to use SQLite storage");
        } else {
            self.line("  1. Move the original SQLite file aside");
            self.line("  2. Update configuration to use redb storage");
        }
        self.line("  3. Restart the Aspen node");
    }

    pub(super) fn failure(&self, error: &ToolError) {
        self.finish_bar();
        let message = match error {
            ToolError::Conversion(ConversionError::Migration(error)) => corruption::explain(error),
            error => Chain(error).to_string(),
        };
        if self.arguments.json {
            let object = json!({
                "status": "failed",
                "exit_code": error.exit().code(),
                "error": message,
                "source": self.arguments.source.display().to_string(),
                "target": self.arguments.target.display().to_string(),
            });
            self.print(&visible_json(format!("{object:#}")));
        }
        // The error may quote untrusted text from the source.
        let text = visible_lines(&message);
        let _ = writeln!(std::io::stderr(), "Error: {text}");
        if let ToolError::Conversion(ConversionError::Migration(error)) = error
            && let MigrationError::Target(TargetError::Value { key, .. }) = error
        {
            let _ = writeln!(std::io::stderr(), "       the key is {key:?}");
        }
    }
}

impl Observer for Output<'_> {
    fn event(&self, event: &MigrationEvent<'_>) {
        let (from, to) = *self.backends.lock();
        let (from, to) = (backend_name(from), backend_name(to));
        match event {
            MigrationEvent::Opening => {
                self.line(&format!("[1/6] Opening source {from} database..."))
            }
            MigrationEvent::Counted(rows) => {
                self.line(&format!("[2/6] Reading all key-value pairs from {from}..."));
                self.line(&format!("      Found {rows} key-value pairs"));
            }
            MigrationEvent::Metadata(metadata) => {
                self.line(&format!("[3/6] Reading metadata from {from}..."));
                match metadata.last_applied {
                    Some(id) => self.line(&format!("      Last applied log: {id}")),
                    None => self.line("      Last applied log: none"),
                }
            }
            MigrationEvent::Creating => {
                self.line(&format!("[4/6] Creating target {to} database..."));
                self.line(&format!("[5/6] Migrating data to {to}..."));
            }
            MigrationEvent::Finished(Phase::Copy) => self.line("      Migration complete!"),
            MigrationEvent::Verifying(_) => self.line("[6/6] Verifying migration integrity..."),
            MigrationEvent::PartVerified(part) => {
                if let Some(line) = self.line_for(part) {
                    self.line(&format!("      {line}"));
                }
            }
            MigrationEvent::Finished(Phase::Verify) => self.line("      Verification passed!"),
            MigrationEvent::ReadInKeyOrder { why, .. } if suggests_a_fault(why) => {
                self.warn(&format!(
                    "the source is read in key order instead, which takes longer: {}",
                    Chain(*why)
                ))
            }
            MigrationEvent::ReadInKeyOrder { why, .. } => self.line(&format!(
                "      Larger than memory, and read in key order, which takes longer: {}",
                Chain(*why)
            )),
            MigrationEvent::BookkeepingRebuilt(_) => self.warn(
                "the source's allocator state is corrupt and was rebuilt in memory; \
                 every row passes its checksum",
            ),
            _ => {}
        }
    }

    fn work(&self, phase: Phase, done: u64, total: u64) {
        if !self.is_text() || !self.has_terminal {
            return;
        }
        let mut current = self.bar.lock();
        if current
            .as_ref()
            .is_none_or(|(bar_phase, _)| *bar_phase != phase)
        {
            let unit = match phase.unit() {
                Unit::Keys => "{human_pos}/{human_len} keys",
                Unit::Entries => "{human_pos}/{human_len} entries",
                Unit::Bytes => "{bytes}/{total_bytes}",
            };
            let template = format!("      {{msg}} {{wide_bar}} {unit} {{eta}}");
            let style = ProgressStyle::with_template(&template)
                .unwrap_or_else(|_| ProgressStyle::default_bar());
            let bar = ProgressBar::new(total)
                .with_style(style)
                .with_message(phase.name());
            *current = Some((phase, bar));
        }
        if let Some((_, bar)) = current.as_ref().filter(|_| total > 1) {
            bar.set_length(total);
            bar.set_position(done);
        }
    }
}
