//! The steps of all commands, by what they change. Each kind has a file, with what its steps do, how
//! they are reversed, and how a plan shows them. `legacy_files` makes the data of a rollback, `exchange`
//! passes it between members, and `transfer` is the format for that. `checks` holds a started node against
//! the plan, and `reload` gives a running one new credentials. `aside` and `running` have what several kinds share.
//!
//! A step is durable when it ends, and may be repeated.

pub(super) mod aside;
mod checks;
pub(super) mod data;
pub(super) mod exchange;
pub(super) mod files;
pub(super) mod legacy_files;
mod members;
mod reload;
mod running;
mod transfer;
pub(super) mod units;

use std::fmt;

pub(super) use self::checks::{ExpectedData, ExpectedNode};
pub(super) use self::data::DataStep;
pub(super) use self::files::FileStep;
pub(super) use self::members::ClusterStep;
pub(super) use self::reload::{ExpectedCredentials, serves_other_certificate};
pub(super) use self::units::UnitStep;
use super::service::drop_ins;
use crate::error::CtlError;

/// One change, or a wait for its effect.
#[derive(Debug)]
pub(super) enum Step {
    File(FileStep),
    Unit(UnitStep),
    Data(DataStep),
    Cluster(ClusterStep),
}

impl Step {
    /// Makes the data of a kept unit available, which may be mounted only while that unit runs. The unit
    /// must be guarded, stopped and without its drop-in before these steps, and stopped again after the work
    /// on its data.
    pub(super) fn start_without_node(unit: &str) -> [Self; 2] {
        let purpose = format!("Have {unit} run its hooks without a node");
        let guard = drop_ins::GUARD_WITHOUT_NODE.to_owned();
        [
            FileStep::write(drop_ins::guard_file(unit), guard, &purpose).into(),
            UnitStep::Start(unit.to_owned()).into(),
        ]
    }

    pub(super) fn run(&self) -> Result<(), CtlError> {
        match self {
            Self::File(step) => step.run(),
            Self::Unit(step) => step.run(),
            Self::Data(step) => step.run(),
            Self::Cluster(step) => step.run(),
        }
    }

    /// The steps that undo this one, however far it gets. Call it just before the step runs.
    pub(super) fn reversal(&self) -> Result<Vec<Self>, CtlError> {
        Ok(match self {
            Self::File(step) => step.reversal()?.into_iter().map(Self::File).collect(),
            Self::Unit(step) => step.reversal()?.into_iter().map(Self::Unit).collect(),
            Self::Data(step) => step.reversal().into_iter().map(Self::Data).collect(),
            // A change of members is the cluster's, and stands.
            Self::Cluster(_) => Vec::new(),
        })
    }

    /// Whether it may change a file that systemd reads.
    pub(super) fn may_change_units(&self) -> bool {
        match self {
            Self::File(_) => true,
            Self::Unit(step) => step.changes_links(),
            Self::Data(_) | Self::Cluster(_) => false,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(step) => step.fmt(f),
            Self::Unit(step) => step.fmt(f),
            Self::Data(step) => step.fmt(f),
            Self::Cluster(step) => step.fmt(f),
        }
    }
}

impl From<FileStep> for Step {
    fn from(step: FileStep) -> Self {
        Self::File(step)
    }
}

impl From<UnitStep> for Step {
    fn from(step: UnitStep) -> Self {
        Self::Unit(step)
    }
}

impl From<DataStep> for Step {
    fn from(step: DataStep) -> Self {
        Self::Data(step)
    }
}

impl From<ClusterStep> for Step {
    fn from(step: ClusterStep) -> Self {
        Self::Cluster(step)
    }
}
