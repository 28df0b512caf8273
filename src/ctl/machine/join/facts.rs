//! Reads what `join` depends on: the machine's own data, and the clusters that answer.

use crate::config::cluster_file::ClusterFile;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::ClusterAccess;
use crate::ctl::machine::own_service::OwnService;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::steps::aside;
use crate::format::wire::api::answers::{Member, Status};
use crate::fs::durable;
use crate::migration::summary::DataSummary;

/// What the decision depends on.
pub(super) struct JoinFacts<'a> {
    pub(super) file: &'a ClusterFile,
    pub(super) line: u64,
    /// The id in the service's configuration, and whether that has `cluster.join`.
    pub(super) configured_id: u64,
    pub(super) is_joining: bool,
    pub(super) has_fitting_id: bool,
    pub(super) own: OwnData,
    pub(super) newest: Option<AnsweringCluster>,
}

/// The data on this machine.
#[derive(Default)]
pub(super) struct OwnData {
    /// Whether it has applied an entry, or cannot be read.
    pub(super) exists: bool,
    /// Whether a node has run here, even if it has applied nothing.
    pub(super) has_files: bool,
    pub(super) cluster_id: Option<String>,
    pub(super) applied: Option<u64>,
    /// Whether its node runs, and is neither barred nor damaged.
    pub(super) works: bool,
    /// Whether its node runs, and is the only member of its cluster.
    pub(super) is_alone: bool,
}

pub(super) struct AnsweringCluster {
    pub(super) id: String,
    /// The lines of the file whose nodes belong to it.
    pub(super) lines: Vec<u64>,
    /// `None` without a leader.
    pub(super) members: Option<Vec<Member>>,
}

impl<'a> JoinFacts<'a> {
    pub(super) fn read(
        file: &'a ClusterFile,
        line: u64,
        service: &OwnService,
    ) -> Result<Self, CtlError> {
        let own_status = service.status();
        let own = OwnData::read(service, own_status.as_ref());
        let others = file.members.keys().copied().filter(|id| *id != line);
        let settings = service.loaded.as_ref().map(|it| &it.settings);
        let configured_id = settings.map_or(line, |it| it.node.id);
        let is_joining = settings.is_some_and(|it| it.cluster.join);
        // A node that was started alone by mistake is node 1 of a cluster that does not count.
        let has_fitting_id = configured_id == line || is_joining;
        let own_status = own_status.filter(|_| has_fitting_id);
        let mut statuses = Vec::from_iter(own_status.map(|status| (line, status)));
        for (id, answer) in ClusterAccess::to_lines(file, others.collect()).statuses()? {
            match answer {
                Ok(status) => statuses.push((id, status)),
                Err(CtlError::NoAnswer(_) | CtlError::Refused { status: 503, .. }) => {}
                // A member with data founds nothing, and may be the first to get new tokens or TLS.
                Err(_) if own.exists => {}
                Err(error) => {
                    return Err(Refusal::Stranger {
                        id,
                        why: error.to_string(),
                    }
                    .into());
                }
            }
        }
        statuses.retain(|(_, status)| status.serving_cluster().is_some());
        let newest = statuses
            .iter()
            .max_by_key(|(_, status)| status.last_log_index);
        let newest = newest
            .and_then(|(_, status)| status.cluster_id.clone())
            .map(|id| {
                let of_it = statuses
                    .iter()
                    .filter(|(_, it)| it.cluster_id.as_ref() == Some(&id));
                let lines: Vec<_> = of_it.map(|(line, _)| *line).collect();
                let members = ClusterAccess::to_lines(file, lines.clone()).members_soon();
                AnsweringCluster {
                    id,
                    lines,
                    members: members.map(|it| it.members),
                }
            });
        Ok(Self {
            file,
            line,
            configured_id,
            is_joining,
            has_fitting_id,
            own,
            newest,
        })
    }
}

impl OwnData {
    fn read(service: &OwnService, status: Option<&Status>) -> Self {
        let dir = service.data_dir();
        let has_files = durable::has_node_data(dir.path());
        if let Some(status) = status {
            return Self {
                exists: status.last_applied.is_some_and(|index| index > 0)
                    || status.barred.is_some(),
                has_files,
                cluster_id: status.cluster_id.clone(),
                applied: status.last_applied,
                works: status.barred.is_none()
                    && status.integrity.damage.is_none()
                    && status.leader.is_some(),
                is_alone: status.members.len() == 1,
            };
        }
        match DataSummary::read(&dir) {
            Ok(Some(data)) => Self {
                exists: data.applied.is_some_and(|id| id.index > 0),
                has_files,
                cluster_id: data.cluster_id,
                applied: data.applied.map(|id| id.index),
                ..Self::default()
            },
            _ => Self {
                exists: has_files || aside::is_setting_aside(&dir),
                has_files,
                ..Self::default()
            },
        }
    }
}
