//! `aspenctl restore --replace`: a backup takes the place of the service's own data.

mod plan;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use serde_json::json;

use self::plan::RestoreFacts;
use super::facts::nodes::{FoundNode, MachineFacts};
use super::facts::start::Space;
use super::lock::take_machine;
use super::own_service::OwnService;
use super::plan::FactSheet;
use super::refusal::Refusal;
use super::service::full_unit_name;
use super::steps::data;
use super::summary;
use crate::config::rewrite;
use crate::config::settings::Backend;
use crate::ctl::commands::restore::RestoreOptions;
use crate::ctl::commands::verify_backup;
use crate::ctl::error::CtlError;
use crate::fs::durable;
use crate::fs::names::DataDir;
use crate::migration::convert::preflight::RESERVE_BYTES;
use crate::migration::summary::DataSummary;
use crate::typed::standard_stream;

pub(crate) fn run(options: &RestoreOptions, json: bool) -> Result<bool, CtlError> {
    let RestoreOptions { from, consent, .. } = options;
    let _lock = take_machine(consent)?;
    let unit = options.unit.as_deref().map(full_unit_name);
    let machine = MachineFacts::read(unit.as_ref())?;
    let own = OwnService::choose(&machine, unit, "restore --from BACKUP --replace")?;
    let facts = read_facts(&own, from, &machine)?;
    plan::plan(&own, &facts)?.carry_out(consent, json, || {
        let mut sheet = FactSheet::new(format!(
            "Done. {} serves the backup. Make a new backup now: a repair cannot use older ones.",
            own.service.unit()
        ));
        summary::add_result(&mut sheet, &own.data_dir());
        if facts.is_member() {
            let join = plan::join_command(&own);
            let text = format!("on each other member: {join}");
            sheet.add("next", &text, json!({"next": join}));
        }
        sheet
    })
}

/// Verifies the backup, which reads all of it.
fn read_facts(
    own: &OwnService,
    from: &Path,
    machine: &MachineFacts,
) -> Result<RestoreFacts, CtlError> {
    let unit = own.service.unit();
    let Some(loaded) = &own.loaded else {
        return Err(Refusal::NoSuchUnit(unit).into());
    };
    let dir = own.data_dir();
    let path = backup_path(from, &dir)?;
    let backup = verify_backup::examine(&path)?;
    let bytes = durable::metadata(&path).map_or(0, |file| file.len());
    let files_that_choose_redb = machine.node(&unit).map(FoundNode::files_that_choose_redb);
    Ok(RestoreFacts {
        settings: loaded.settings.clone(),
        backup_keys: backup.keys,
        backed_up_at: backup.backed_up_at.clone(),
        backup_report: json!(backup),
        backup: path,
        data: DataSummary::read(&dir).ok().flatten(),
        space: Space::read(dir.path(), bytes + RESERVE_BYTES),
        files_that_choose_redb: files_that_choose_redb.unwrap_or_default(),
        config_names_other_backend: rewrite::names_other_backend(
            &own.config_file(),
            Backend::Sqlite,
        ),
    })
}

/// The absolute path of the backup.
fn backup_path(named: &Path, dir: &DataDir) -> Result<PathBuf, CtlError> {
    if standard_stream::is_input(named) {
        let why = "--replace verifies the backup before it stops the node, so it needs a file";
        return Err(CtlError::Usage(why.to_owned()));
    }
    let absolute = std::path::absolute(named).map_err(CtlError::file("find", named))?;
    let path = verify_backup::resolve_path(&verify_backup::newest_in(&absolute)?)?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    if durable::is_same_dir(durable::parent(&path), dir.path()) && data::is_replaced(&name) {
        let why = format!(
            "{} is the node's own file; copy it elsewhere first",
            path.display()
        );
        return Err(CtlError::Usage(why));
    }
    Ok(path)
}
