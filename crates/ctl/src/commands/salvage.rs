//! Exports what is readable of a corrupt state machine, offline.

use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::TypedValueParser as _;
use serde_json::json;

use super::verify_backup::{self, resolve_path};
use crate::error::CtlError;
use crate::files::output_file;
use crate::{output, progress};
use aspen_base::input::path::visible_path;
use aspen_base::input::standard_stream;
use aspen_base::protocol::api::responses::KeyValue;
use aspen_migration::datafile::reader::salvage;
use aspen_migration::migration::detect::messages::corruption;
use aspen_migration::rows::salvaged::Salvaged;
use aspen_migration::rows::sink::StopScan;
use aspen_node::recovery::salvage::Salvage;

/// Options of `aspenctl salvage`.
#[derive(Args, Debug)]
pub(crate) struct SalvageOptions {
    /// The state machine of a stopped node, or a backup
    #[arg(value_parser = visible_path().try_map(standard_stream::refuse))]
    source: PathBuf,
    /// The file to create, which `aspenctl import` can read; - is standard output
    #[arg(value_parser = visible_path())]
    pub(crate) file: PathBuf,
}

/// Returns false, which means exit code 1, if keys are lost or a saved row is wrong.
pub(crate) fn salvage(options: &SalvageOptions, json: bool) -> Result<bool, CtlError> {
    let source = resolve_path(&options.source)?;
    let opened = verify_backup::open(&source);
    let mut path = options.file.as_path();
    let bar = progress::keys();
    let write = |file: &mut dyn Write, name: &Path| {
        let mut out = BufWriter::new(file);
        let mut written = Ok(());
        let salvaged = salvage::salvage(&source, opened, &mut |key, value, ttl| {
            let pair = KeyValue {
                key: key.into(),
                value: value.into(),
                ttl,
            };
            written = output::write_json(&mut out, &pair);
            bar.inc(1);
            StopScan::when(written.is_err())
        });
        let flushed = written.and_then(|()| out.flush());
        flushed.map_err(CtlError::file("write to", name))?;
        Ok::<_, CtlError>(salvaged?)
    };
    let mut salvaged = if standard_stream::is_output(path) {
        path = Path::new("standard output");
        write(&mut io::stdout().lock(), path)?
    } else {
        output_file::complete(path, output_file::create(path)?, |file, temporary| {
            write(file, temporary)
        })?
    };
    let saved = bar.position();
    bar.finish_and_clear();
    salvaged.lacks_writes |= Salvage::is_behind_log(&source, &salvaged);
    let verified = salvaged.verified_of(saved);
    let lost = &salvaged.lost;
    if json {
        let matches = salvaged.matches_checksum;
        output::json(&json!({
            "exported": saved, "lost": lost, "suspect": salvaged.suspect, "matches_checksum": matches,
            "verified_keys": verified, "unverified_keys": saved - verified,
        }))?;
    } else {
        output::line(&format!(
            "{} saved in {}",
            output::keys(saved),
            path.display()
        ))?;
        output::line(&format!("verified: {}", output::keys(verified)))?;
        if verified < saved {
            output::line(&format!("unverified: {}", output::keys(saved - verified)))?;
        }
        for keys in lost {
            output::line(&format!("lost: {keys}"))?;
        }
        for key in &salvaged.suspect {
            output::line(&format!("suspect: the key {key:?}"))?;
        }
    }
    Ok(print_warnings(&salvaged, verified, &source))
}

/// Says how far to trust the saved rows, and what to do next. Returns whether they are complete and intact.
fn print_warnings(salvaged: &Salvaged, verified: u64, source: &Path) -> bool {
    if salvaged.has_orphans {
        output::stderr_line(
            "aspenctl: some keys are saved from pages that may be outdated. Such a key may have been \
             deleted, or have a former value",
        );
    }
    if !salvaged.has_all_ttls {
        output::stderr_line("aspenctl: not all ttls can be read, so keys may be saved without one");
    }
    let warning = warning_about(salvaged, source);
    let pages_confirm_rest = salvaged.pages_confirm_rest && verified > 0;
    if pages_confirm_rest && salvaged.suspect.is_empty() {
        output::stderr_line("aspenctl: the checksums of their pages confirm all saved values");
    } else if pages_confirm_rest {
        output::stderr_line(
            "aspenctl: the suspect keys are saved, but may be wrong. The checksums of their pages \
             confirm all other saved values",
        );
    } else if let Some(warning) = warning {
        output::stderr_line(&format!(
            "aspenctl: {warning}, so some of the saved data may be wrong; compare it with a backup"
        ));
    }
    let is_complete = salvaged.lost.is_empty() && salvaged.suspect.is_empty() && warning.is_none();
    if !is_complete && let Some(way) = corruption::lossless_recovery(source) {
        output::stderr_line(&format!(
            "aspenctl: unless you have tried it, another way may lose less. {way}"
        ));
    } else if !is_complete && let Some(step) = corruption::lossy_recovery(source) {
        output::stderr_line(&format!("aspenctl: {step}"));
    }
    is_complete
}

/// Why the saved rows may not be those that were written.
fn warning_about(salvaged: &Salvaged, source: &Path) -> Option<&'static str> {
    match salvaged.matches_checksum {
        _ if salvaged.lacks_writes => Some("the file lacks its node's last writes"),
        Some(true) => None,
        Some(false) if salvaged.lost.is_empty() => Some("the rows do not match their checksum"),
        Some(false) => Some("without the lost keys, the checksum cannot confirm the rows"),
        // An old backup has only a summary, and a legacy file only its structure.
        None => verify_backup::examine(source)
            .err()
            .map(|_| "the file fails its check, and no checksum confirms the rows"),
    }
}
