//! `aspenctl restore --replace --data-dir`, which a refused start names: it also works without systemd, and
//! the backup may be the node's own state machine.
//!
//! The new files are complete before any old one is moved. While they change places, a start finds signs of
//! data, and does not begin empty. The directory itself stays, because it may be a mount point.

use std::path::Path;

use serde_json::json;

use crate::commands::restore::{RECEIVED, RestoreOptions};
use crate::commands::verify_backup;
use crate::error::CtlError;
use crate::files::output_file;
use crate::files::spool::InputStream;
use crate::host::lock::take_host;
use crate::host::plan::{FactSheet, Plan, summary};
use crate::host::repair::service_on;
use crate::host::steps::{DataStep, FileStep, UnitStep};
use crate::output;
use aspen_base::fs::durable;
use aspen_base::fs::lock::LockedDir;
use aspen_base::fs::names::DataDir;
use aspen_base::protocol::advice::AFTER_LEGACY_STEP;
use aspen_migration::migration::detect::messages::corruption;

const NEW_CLUSTER: &str = "Any write that this file lacks is lost. The node begins a new \
    cluster, and the other members of its present one stop serving.";

pub(crate) fn run(options: &RestoreOptions, dir: &Path, json: bool) -> Result<bool, CtlError> {
    let Some(node_id) = options.node_id else {
        return Err(CtlError::Usage("--data-dir needs --node-id".to_owned()));
    };
    let dir = DataDir::new(dir).absolute();
    let unit = service_on(dir.path())?.map(|own| own.service.unit());
    let _lock = unit
        .as_ref()
        .map(|_| take_host(&options.consent))
        .transpose()?;
    durable::require_dir(dir.path()).map_err(CtlError::file("find", dir.path()))?;
    // Fails beside a running node, so the plan needs no undo.
    if durable::exists(&dir.lock()) {
        drop(LockedDir::take(dir.clone(), "aspenctl")?);
    }
    // The copy of a stream is removed when this function returns.
    let (from, name, backup, _copy) = match InputStream::open(&options.from)? {
        Some(stream) => {
            // Not `spool::create`, with which SIGHUP would end the process in the middle of the plan.
            let copy = stream.save(output_file::create(&dir.path().join(RECEIVED))?)?;
            let examined = verify_backup::examine(&copy.path);
            let mut backup = examined.map_err(|error| stream.named_in(&error))?;
            backup.path.clone_from(&stream.name);
            (copy.path.clone(), stream.name, backup, Some(copy))
        }
        None => {
            let from = verify_backup::newest_in(&options.from)?;
            let backup = verify_backup::examine(&from)?;
            let name = from.display().to_string();
            (from, name, backup, None)
        }
    };

    let mut found = FactSheet::new(format!("Verified {name}."));
    let mut contents = output::keys(backup.keys);
    if let Some(at) = &backup.backed_up_at {
        contents += &format!(", made at {at}");
    }
    found.add("backup", &contents, json!({"backup": backup}));
    let mut plan = Plan {
        found,
        warnings: vec![NEW_CLUSTER.to_owned()],
        units: Vec::from_iter(unit.clone()),
        after_failure: "Nothing was deleted. Remove the cause, and run the command again.".into(),
        ..Plan::default()
    };
    let restored = DataDir::new(durable::unused_name(dir.path().join("restored")));
    // The unit may be waiting for a restart.
    plan.add_all(unit.clone().map(UnitStep::Stop));
    plan.add(DataStep::Restore {
        from,
        dir: restored.clone(),
        in_place_of: dir.clone(),
        node_id,
        peer: options.peer.clone(),
    });
    plan.add(FileStep::remove(restored.lock()));
    plan.add(DataStep::set_aside(dir.clone()));
    plan.add(DataStep::PutBack {
        dir: dir.clone(),
        from: restored.path().to_owned(),
    });
    plan.add_all(unit.clone().map(UnitStep::Start));
    let was_legacy = corruption::has_legacy_data(&dir);
    plan.carry_out(&options.consent, json, || {
        let mut sheet = FactSheet::new(match &unit {
            Some(unit) => format!("Done. {unit} serves the restored data."),
            None if was_legacy => format!("Done. {AFTER_LEGACY_STEP}"),
            None => format!(
                "Done. Start the node, with node.id = {node_id} and storage_backend = \"sqlite\"."
            ),
        });
        summary::add_result(&mut sheet, &dir);
        sheet.add(
            "next",
            "make a backup: a repair cannot use older ones",
            json!({}),
        );
        sheet
    })
}
