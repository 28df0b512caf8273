//! What a plan says besides its problems: steps, warnings, and what was not checked.

use std::path::Path;

use super::{WAYS_TO_A_CLUSTER, corruption, ids, listed, missing_state};
use crate::migration::detect::decide::table::Decision;
use crate::migration::detect::plan::{InitialState, StartPlan, StartStep, StartWarning, Unchecked};
use crate::migration::detect::standalone::SourceOverrides;
use crate::redb::check::CommitChoice;
use crate::rows::kind::FileKind;
use aspen_base::config::LoadedConfig;
use aspen_base::fs::names::{self, DataDir};
use aspen_base::fs::shell_quote;

/// One line for each step that an operator would notice. `config_file` is the file in which a migration
/// would be recorded.
pub fn steps(plan: &StartPlan, config: &LoadedConfig, config_file: Option<&Path>) -> Vec<String> {
    let name = |path: &Path| path.file_name().unwrap_or_default().display().to_string();
    let record_migration = |file: &Path| format!("record the migration in {}", file.display());
    // Holds the line for a checked Raft log until the step that takes the log over.
    let mut pending_log = None;
    let mut lines = Vec::new();
    for step in &plan.steps {
        match step {
            StartStep::RemoveLeftovers(paths) => {
                lines.extend(
                    paths
                        .iter()
                        .map(|it| format!("remove the leftover {}", name(it))),
                );
            }
            StartStep::RenameLegacyFile { from, to } => {
                lines.push(format!("rename {} to {}", name(from), name(to)));
            }
            StartStep::Announce(decision) => lines.extend(opening(decision, &plan.initial_state)),
            StartStep::CheckLog(_) => {
                pending_log = Some("back up the Raft log, and take it over".to_owned());
            }
            StartStep::ClearStaleTtls(keys) => {
                lines.push(format!("end the ttl of {}", count(keys.len())))
            }
            StartStep::Convert(source) if source.target == FileKind::Sqlite => {
                let meanwhile = if plan.is_live() {
                    ", while it serves"
                } else {
                    ""
                };
                lines.push(format!(
                    "back up state-machine.redb, copy its {} keys to state-machine.db, and verify \
                     them{meanwhile}",
                    source.keys
                ));
                lines.extend(pending_log.take());
                lines.extend(config_file.map(record_migration));
            }
            StartStep::Convert(source) => {
                lines.push(format!(
                    "back up state-machine.redb, and convert its {} keys to the current format of \
                     redb, not to SQLite; for SQLite, set {}",
                    source.keys,
                    config.setting_for_sqlite()
                ));
                lines.extend(pending_log.take());
            }
            StartStep::TakeOverLog => lines.extend(pending_log.take()),
            StartStep::RetireSource(_) => lines.push(
                "keep state-machine.redb as a backup, and open its copy state-machine.db".into(),
            ),
            StartStep::FinishMigration(None) => lines.extend(config_file.map(record_migration)),
            StartStep::Serve(_) if plan.waits_for_leader => lines.push(format!(
                "wait for a leader, and then serve on {}",
                config.settings.http.listen
            )),
            StartStep::Serve(_) => lines.push(format!("serve on {}", config.settings.http.listen)),
            _ => {}
        }
    }
    lines
}

/// The line that says which state machine the node opens or creates. `None` for a conversion or the
/// retiring of a source, because those steps have their own lines.
fn opening(decision: &Decision, initial_state: &InitialState) -> Option<String> {
    Some(match (decision, initial_state) {
        (Decision::Migrate | Decision::UpgradeRedb | Decision::FinishRetiring, _) => return None,
        (Decision::OpenSqlite, _) => "open state-machine.db".to_owned(),
        (Decision::OpenRedb { .. }, _) => "open state-machine.redb".to_owned(),
        (_, InitialState::ReplayLog(_)) => {
            "make the missing state machine again from the Raft log".to_owned()
        }
        (_, InitialState::Empty(prior_data)) if !prior_data.is_empty() => format!(
            "begin with an empty store, although data was found in {}",
            listed(prior_data)
        ),
        (Decision::Memory, _) => "keep the state machine in memory".to_owned(),
        _ => "begin with an empty store".to_owned(),
    })
}

fn count(keys: usize) -> String {
    match keys {
        1 => "1 key".to_owned(),
        _ => format!("{keys} keys"),
    }
}

pub fn warning(warning: &StartWarning, dir: &DataDir) -> String {
    match warning {
        StartWarning::TornCommit(path) => torn_commit(path),
        StartWarning::WritesLost(invalid_state) => invalid_state.cause(),
        StartWarning::LogMissing => format!(
            "There is no Raft log {}, so a new one begins after the last applied entry",
            dir.raft_log().display()
        ),
        StartWarning::CorruptRows => {
            "The state machine is corrupt, or somebody has edited it. The \
            node starts degraded: a member repairs itself, and `aspenctl status` says what \
            a single node needs"
                .to_owned()
        }
        StartWarning::TtlsCleared(keys) => ttls_ended(*keys),
        StartWarning::LegacyNodeBootstraps => format!(
            "The legacy node in {} was never a member of a cluster, so this node forms one of its \
             own and takes writes. If it should not, stop it and empty that directory. Then, \
             {WAYS_TO_A_CLUSTER}",
            dir.path().display()
        ),
        StartWarning::LegacyNodeAwaitsCluster => format!(
            "The legacy node in {} never received an entry, but other nodes may count it as a \
             member. So this node waits for their leader, and takes no writes. Give it their \
             cluster.initial_members and its own cluster.peer_listen, and restart it: it then gets \
             the data from them. To run it alone, list only this node in cluster.initial_members",
            dir.path().display()
        ),
        StartWarning::HadData(host) => missing_state::bootstrap_warning(dir, host),
        StartWarning::UnlistedMembers(members) => format!(
            "The stored members include {}, which cluster.initial_members does not list. That is \
             right if the cluster removed them while this node was down. Otherwise add them: this \
             node cannot reach them at their stored addresses",
            ids(members)
        ),
        StartWarning::CompanionsLeft(paths) => format!(
            "A SQLite database is gone, but a companion file remains. It is harmless now, but \
             prevents this node from going back to SQLite; remove it: {}",
            shell_quote::remove(paths)
        ),
        StartWarning::LowSpace(text) => text.clone(),
        StartWarning::FailsWhileServing(error) => {
            format!("the node would serve, but {}", corruption::explain(error))
        }
    }
}

/// The warnings of a tool that reads the state machine `path` with `overrides`.
pub fn of_overrides(path: &Path, overrides: &SourceOverrides) -> Vec<String> {
    let mut warnings = Vec::new();
    if overrides.commit == CommitChoice::BeforeTorn {
        warnings.push(format!(
            "The last commit of {} is torn, as a stop during a write can leave it, so the commit \
             before it is read. Its writes are only in the Raft log: a node that has this log \
             applies them again",
            path.display()
        ));
    }
    if !overrides.stale_ttls.is_empty() {
        warnings.push(ttls_ended(overrides.stale_ttls.len()));
    }
    warnings
}

fn ttls_ended(keys: usize) -> String {
    format!(
        "The legacy program has run on this database, and it knows no ttls. So the ttl of {} that it \
         wrote, or may have written, is removed: such a key stays until it is deleted",
        count(keys)
    )
}

fn torn_commit(path: &Path) -> String {
    let is_log = path.ends_with(names::RAFT_LOG) || path.ends_with(names::LEGACY_SQLITE_LOG);
    let reason = if is_log {
        "The state machine shows that nothing was applied from it"
    } else {
        "The Raft log has its writes, and a node applies them again"
    };
    format!(
        "The last commit of {} is torn, as a stop during a write can leave it, so the commit before \
         it is taken. {reason}: no acknowledged write is lost",
        path.display()
    )
}

pub fn unchecked(what: &Unchecked) -> &'static str {
    match what {
        Unchecked::HotJournal => {
            "the data: SQLite must first roll back the transaction of a killed program"
        }
        Unchecked::BeingWritten => {
            "a part of the data, which the running node may have changed while it was read"
        }
        Unchecked::InUse => {
            "the checksums, whether the Raft log fits the state machine, the disk space for that \
             log, and the ports. A start checks them once the running node has stopped"
        }
    }
}
