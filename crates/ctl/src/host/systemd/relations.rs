//! The effective dependencies of units, whichever file, link or other unit has declared them.

use std::collections::{BTreeMap, BTreeSet};

use super::query;
use crate::error::CtlError;

const PROPERTIES: &str = "Id,Requires,Requisite,Wants,BindsTo,PartOf,Upholds,Conflicts,Before,After,\
    PropagatesStopTo,StopPropagatedFrom,RequiresMountsFor,WantedBy,RequiredBy,UpheldBy,RequisiteOf,\
    ConflictedBy,TriggeredBy,StopWhenUnneeded";

/// The words of each of a unit's [`PROPERTIES`].
#[derive(Debug, Default)]
pub(in crate::host) struct Relations(BTreeMap<String, Vec<String>>);

impl Relations {
    pub(crate) fn of_all(units: &BTreeSet<String>) -> Result<Vec<Self>, CtlError> {
        if units.is_empty() {
            return Ok(Vec::new());
        }
        let mut arguments = vec!["show", "--property", PROPERTIES, "--"];
        arguments.extend(units.iter().map(String::as_str));
        Ok(query(&arguments)?
            .split_terminator("\n\n")
            .map(Self::parse)
            .collect())
    }

    pub(crate) fn parse(lines: &str) -> Self {
        let pairs = lines.lines().filter_map(|line| line.split_once('='));
        Self(
            pairs
                .map(|(name, value)| (name.to_owned(), shlex::split(value).unwrap_or_default()))
                .collect(),
        )
    }

    /// The words of these properties, whose names are separated by spaces.
    pub(crate) fn get(&self, names: &str) -> BTreeSet<String> {
        names
            .split(' ')
            .filter_map(|name| self.0.get(name))
            .flatten()
            .cloned()
            .collect()
    }
}

/// `units`, and all that are ordered before them other than through the `ignored` ones.
pub(in crate::host) fn with_all_earlier(
    mut units: BTreeSet<String>,
    ignored: &[&str],
) -> Result<BTreeSet<String>, CtlError> {
    let mut found = BTreeSet::new();
    while !units.is_empty() {
        let relations = Relations::of_all(&units)?;
        found.append(&mut units);
        units.extend(relations.iter().flat_map(|unit| unit.get("After")));
        units.retain(|unit| !found.contains(unit) && !ignored.contains(&unit.as_str()));
    }
    Ok(found)
}
