//! Gives the packaged service the legacy unit's place among the other units: all of it, or the upgrade is
//! refused. Half of it is worse than none, as with a target that stops the node and never starts it.

use std::collections::BTreeSet;
use std::path::Path;

use crate::error::CtlError;
use crate::host::refusal::Refusal;
use crate::host::systemd::relations::{Relations, with_all_earlier};
use crate::host::systemd::unit_file::{Directive, UnitSettings, unescaped};
use crate::host::upgrade_record::UpgradeRecord;

/// Each setting of `[Unit]`, the properties that it stands for, and the units that any service has there.
const ORDER_AND_NEEDS: [(&str, &str, &str); 11] = [
    ("Requires", "Requires", "sysinit.target"),
    ("Requisite", "Requisite", ""),
    ("Wants", "Wants", "tmp.mount"),
    ("BindsTo", "BindsTo", ""),
    ("PartOf", "PartOf", ""),
    ("Upholds", "Upholds", ""),
    ("Conflicts", "Conflicts ConflictedBy", "shutdown.target"),
    ("PropagatesStopTo", "PropagatesStopTo", ""),
    ("StopPropagatedFrom", "StopPropagatedFrom", ""),
    ("Before", "Before", "shutdown.target"),
    ("After", "After", EARLY_UNITS),
];
const EARLY_UNITS: &str = "sysinit.target basic.target tmp.mount systemd-journald.socket \
    systemd-tmpfiles-setup.service systemd-remount-fs.service";
/// What the packaged units come after, and what starts them.
const PACKAGED_AFTER: [&str; 3] = ["basic.target", "network-online.target", "time-sync.target"];
const PACKAGED_TARGET: &str = "multi-user.target";

/// The settings for the service's drop-in.
pub(super) fn read(record: &UpgradeRecord) -> Result<Vec<Directive>, CtlError> {
    let legacy = &record.legacy.unit;
    let refuse = |reason: String| Err(Refusal::needs_own_unit(legacy, &reason).into());
    let relations = Relations::of_all(&[legacy.clone()].into())?
        .pop()
        .unwrap_or_default();
    if !record.shares_unit_name()
        && let Some(other) = relations.get("RequisiteOf UpheldBy TriggeredBy").first()
    {
        return refuse(format!("{other} depends on the name of that unit"));
    }
    let mut mounts = relations.get("After");
    mounts.retain(|unit| is_mount_above(unit, &record.data_dir));
    for mount in Relations::of_all(&mounts)? {
        if mount.get("StopWhenUnneeded").contains("yes") || mount.get("BindsTo").contains(legacy) {
            return refuse("the data is mounted only while that unit runs".to_owned());
        }
    }
    let settings = UnitSettings(translate(&relations, record));
    if let Some(other) = unit_in_cycle(&settings, record)? {
        return refuse(format!(
            "the service would have to start both before and after {other}"
        ));
    }
    Ok(settings.0)
}

fn is_mount_above(unit: &str, path: &Path) -> bool {
    unit.strip_suffix(".mount")
        .is_some_and(|name| path.starts_with(Path::new("/").join(unescaped(name))))
}

fn translate(relations: &Relations, record: &UpgradeRecord) -> Vec<Directive> {
    let required_by = relations.get("RequiredBy");
    let mut wanted_by = relations.get("WantedBy");
    // systemd knows only the units that it has loaded.
    wanted_by.extend(record.legacy.wanted_by.iter().cloned());
    let wanted_by = &wanted_by - &required_by;
    let paths = relations.get("RequiresMountsFor");
    let mut settings = Vec::new();
    let mut add = |section, name, units: BTreeSet<String>| {
        if !units.is_empty() {
            settings.push(Directive::new(
                section,
                name,
                &Vec::from_iter(units).join(" "),
            ));
        }
    };
    for (name, properties, usual) in ORDER_AND_NEEDS {
        let is_implied = |unit: &String| match name {
            "Before" => {
                unit.starts_with("aspen-backup")
                    || unit.ends_with(".target") && wanted_by.contains(unit)
            }
            "After" | "Requires" => {
                unit.ends_with(".slice")
                    || paths
                        .iter()
                        .any(|path| is_mount_above(unit, Path::new(path)))
            }
            _ => false,
        };
        let mut units = relations.get(properties);
        units.retain(|unit| {
            !is_implied(unit)
                && !record.concerns(unit)
                && !usual.split(' ').any(|usual| usual == unit)
        });
        add("Unit", name, units);
    }
    if !required_by.is_empty() || wanted_by.iter().any(|unit| unit != PACKAGED_TARGET) {
        add("Install", "WantedBy", [String::new()].into());
        add("Install", "WantedBy", wanted_by);
        add("Install", "RequiredBy", required_by);
    }
    settings
}

/// systemd would break an ordering cycle at the next boot, by leaving out one of its units.
fn unit_in_cycle(
    settings: &UnitSettings,
    record: &UpgradeRecord,
) -> Result<Option<String>, CtlError> {
    if settings.0.is_empty() {
        return Ok(None);
    }
    let units = |name| {
        let values = settings.values(name).into_iter();
        BTreeSet::from_iter(values.flat_map(str::split_whitespace).map(str::to_owned))
    };
    let mut earlier = units("After");
    earlier.extend(PACKAGED_AFTER.map(str::to_owned));
    let mut starters = &units("WantedBy") | &units("RequiredBy");
    if starters.is_empty() {
        starters.insert(PACKAGED_TARGET.to_owned());
    }
    // A target comes after the units that it starts, unless they say the opposite.
    starters.retain(|unit| unit.ends_with(".target") && !earlier.contains(unit));
    let later = &units("Before") | &starters;
    let earlier = with_all_earlier(earlier, &[&record.legacy.unit, &record.service.unit()])?;
    Ok(earlier.intersection(&later).next().cloned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::samples;

    #[test]
    fn both_directions_are_carried_over_without_what_any_service_has() {
        for (shown, expected) in [
            (
                "After=basic.target -.mount srv.mount system.slice, RequiresMountsFor=/srv/kv, \
                 Before=multi-user.target shutdown.target, WantedBy=multi-user.target",
                "",
            ),
            (
                "PartOf=app.target, WantedBy=app.target",
                "PartOf=app.target, WantedBy=, WantedBy=app.target",
            ),
            (
                "Before=a.service, RequiredBy=a.service",
                "Before=a.service, WantedBy=, RequiredBy=a.service",
            ),
            (
                "ConflictedBy=a.service aspen-node.service",
                "Conflicts=a.service",
            ),
            (
                "After=srv.mount, Before=basic.target",
                "Before=basic.target, After=srv.mount",
            ),
        ] {
            let relations = Relations::parse(&shown.replace(", ", "\n"));
            let settings = translate(&relations, &samples::record("kv-upgraded"));
            assert_eq!(
                Vec::from_iter(settings.iter().map(ToString::to_string)).join(", "),
                expected
            );
        }
    }
}
