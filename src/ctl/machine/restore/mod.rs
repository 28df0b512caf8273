//! `aspenctl restore --replace`: a backup takes the place of the service's own data.

use std::path::{Path, PathBuf};

use serde_json::json;

use crate::config::rewrite::{self, NewSetting};
use crate::config::sections::Sections;
use crate::config::settings::Backend;
use crate::ctl::commands::restore::RestoreOptions;
use crate::ctl::commands::verify_backup;
use crate::ctl::error::CtlError;
use crate::ctl::machine::facts::nodes::MachineFacts;
use crate::ctl::machine::facts::read_text;
use crate::ctl::machine::figures;
use crate::ctl::machine::own_service::OwnService;
use crate::ctl::machine::plan::{FactSheet, Plan, take_machine};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::full_unit_name;
use crate::ctl::machine::steps::files::text_with_sqlite;
use crate::ctl::machine::steps::{Step, data};
use crate::fs::names::{self, DataDir};
use crate::fs::{durable, shell_quote};
use crate::migration::convert::preflight::RESERVE_BYTES;
use crate::migration::summary::DataSummary;
use crate::typed::standard_stream;

pub(crate) fn run(options: &RestoreOptions, json: bool) -> Result<bool, CtlError> {
    let RestoreOptions { from, consent, .. } = options;
    let _lock = take_machine(consent)?;
    let unit = options.unit.as_deref().map(full_unit_name);
    let facts = MachineFacts::read(unit.as_ref())?;
    let own = OwnService::choose(&facts, unit, "restore --from BACKUP --replace")?;
    let unit = own.service.unit();
    let settings = &own
        .loaded
        .as_ref()
        .ok_or(Refusal::NoSuchUnit(unit.clone()))?
        .settings;
    let dir = own.data_dir();
    let from = backup_path(from, &dir)?;
    let data = DataSummary::read(&dir).ok().flatten();
    let peer = peer_address(settings, data.as_ref());
    let is_member = settings.cluster.initial_members.len() > 1
        || data
            .as_ref()
            .is_some_and(|it| it.membership.nodes.len() > 1);

    let mut plan = describe(&own, &from, data.as_ref())?;
    let node_id = settings.node.id;
    plan.found.add(
        "node",
        &format!("id {node_id}, reached by peers at {peer}"),
        json!({"node_id": node_id, "peer": peer}),
    );
    let join = format!(
        "aspenctl join {} --replace",
        shell_quote::path(&own.service.cluster_file())
    );
    if is_member {
        plan.warnings.push(format!(
            "This begins a new cluster, so restore on one member only. Stop the clients: the others take writes that will be lost, until \
             you run this on each: {join}"
        ));
    }
    plan.steps.extend(own.stop_steps());
    plan.steps.push(Step::SetDataAside(dir.clone()));
    plan.steps.push(Step::Restore {
        from,
        dir: dir.clone(),
        node_id,
        peer,
    });
    plan.steps.extend(choose_sqlite(&own, &facts));
    plan.steps.extend(own.start_steps());
    plan.steps.push(Step::AwaitSqlite {
        unit: unit.clone(),
        settings: Box::new(settings.clone()),
    });
    plan.carry_out(consent, json, || {
        let mut sheet = FactSheet::new(format!(
            "Done. {unit} serves the backup. Make a new one: no earlier one can serve a repair."
        ));
        figures::add_result(&mut sheet, &dir);
        if is_member {
            sheet.add(
                "next",
                &format!("on each other member: {join}"),
                json!({"next": join}),
            );
        }
        sheet
    })
}

/// The absolute path of the backup.
fn backup_path(named: &Path, dir: &DataDir) -> Result<PathBuf, CtlError> {
    if standard_stream::is_input(named) {
        let why = "--replace verifies the backup before it stops the node, so it needs a file";
        return Err(CtlError::Usage(why.to_owned()));
    }
    let absolute = std::path::absolute(named).map_err(CtlError::file("find", named))?;
    let path = verify_backup::resolve_path(&absolute)?;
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

/// Where the other members reach this node: as it is configured, else as it is stored.
fn peer_address(settings: &Sections, data: Option<&DataSummary>) -> String {
    let id = settings.node.id;
    let listen = settings.cluster.peer_listen;
    let configured = settings
        .cluster
        .initial_members
        .get(&id)
        .map(|it| it.peer.clone());
    let stored = data
        .and_then(|it| it.membership.nodes.get(&id))
        .map(|it| it.addr.clone());
    let stored = stored.filter(|address| address.ends_with(&format!(":{}", listen.port())));
    configured.or(stored).unwrap_or_else(|| listen.to_string())
}

/// Verifies the backup, which reads all of it.
fn describe(own: &OwnService, from: &Path, data: Option<&DataSummary>) -> Result<Plan, CtlError> {
    let backup = verify_backup::examine(from)?;
    let mut plan = Plan {
        found: FactSheet::new(format!("Found {}, and verified the backup.", own.service.unit())),
        after_failure: "The former data is set aside, not deleted. Remove the cause, and run the command again.".to_owned(),
        warnings: vec!["All that was written after the backup is taken out of service.".to_owned()],
        ..Plan::default()
    };
    let made = backup
        .backed_up_at
        .as_ref()
        .map(|at| format!(", made at {at}"))
        .unwrap_or_default();
    let text = format!("{} keys in {}{made}", backup.keys, from.display());
    plan.found.add(
        "backup",
        &text,
        json!({"backup": backup, "unit": own.service.unit()}),
    );
    if let Some(data) = data {
        figures::add_data(&mut plan.found, data);
    }
    let dir: DataDir = own.data_dir();
    let bytes = durable::metadata(from).map_or(0, |it| it.len());
    let existing = dir
        .path()
        .ancestors()
        .find(|it| durable::is_dir(it))
        .unwrap_or(names::parent(dir.path()));
    if let Some(shortage) = figures::add_space(&mut plan.found, existing, bytes + RESERVE_BYTES) {
        return Err(shortage.into());
    }
    Ok(plan)
}

/// A restore always writes SQLite.
fn choose_sqlite(own: &OwnService, facts: &MachineFacts) -> Vec<Step> {
    let mut files = facts
        .node(&own.service.unit())
        .map(|it| it.setting_files())
        .unwrap_or_default();
    files.retain(|file| read_text(file).is_some_and(|text| text_with_sqlite(text.clone()) != text));
    let mut steps: Vec<_> = files.into_iter().map(Step::ChooseSqlite).collect();
    let file = own.config_file();
    if rewrite::names_other_backend(&file, Backend::Sqlite) {
        let settings = vec![NewSetting::text("cluster.storage_backend", "sqlite")];
        steps.push(Step::Configure { file, settings });
    }
    steps
}
