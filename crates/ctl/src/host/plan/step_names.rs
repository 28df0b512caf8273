//! Names steps for the tests of plans: the variant, and what it acts on. The wording of a plan is no part
//! of a name.

use std::fmt::Debug;
use std::path::Path;

use super::Plan;
use crate::host::samples::UNITS;
use crate::host::steps::{ClusterStep, FileStep, Step, UnitStep};

/// Such as `Stop kv.service`. The path of a unit or a drop-in is relative.
pub(in crate::host) fn name(step: &Step) -> String {
    let variant: &dyn Debug = match step {
        Step::File(step) => step,
        Step::Unit(step) => step,
        Step::Data(step) => step,
        Step::Cluster(step) => step,
    };
    let variant = String::from_iter(
        format!("{variant:?}")
            .chars()
            .take_while(char::is_ascii_alphabetic),
    );
    let short = |path: &Path| {
        path.strip_prefix(UNITS)
            .unwrap_or(path)
            .display()
            .to_string()
    };
    if let Step::File(FileStep::Write { path, .. } | FileStep::Remove { path, .. }) = step
        && let Some(unit) = short(path).strip_suffix(".d/zz-aspenctl-guard.conf")
    {
        let verb = if variant == "Write" {
            "Guard"
        } else {
            "Unguard"
        };
        return format!("{verb} {unit}");
    }
    let target = match step {
        Step::File(FileStep::Write { path, .. } | FileStep::Remove { path, .. }) => short(path),
        Step::File(FileStep::Rename { from, to }) => format!("{} to {}", short(from), short(to)),
        Step::Unit(
            UnitStep::Enable { unit, .. }
            | UnitStep::Disable(unit)
            | UnitStep::Stop(unit)
            | UnitStep::Start(unit),
        ) => unit.clone(),
        Step::Cluster(ClusterStep::RemoveMember { id, .. }) => id.to_string(),
        Step::Cluster(ClusterStep::AddMember { role, .. }) => format!("{role:?}"),
        Step::Cluster(ClusterStep::Remote { ids, arguments, .. }) => {
            return format!("{ids:?} {arguments}");
        }
        _ => return variant,
    };
    format!("{variant} {target}")
}

pub(in crate::host) fn names(steps: &[Step]) -> Vec<String> {
    steps.iter().map(name).collect()
}

/// How many steps are undone if one of them fails.
pub(in crate::host) fn undone(plan: &Plan) -> usize {
    (1..=plan.steps.len())
        .filter(|number| plan.undo_of_step(*number).is_some())
        .count()
}

/// The plan has exactly one step for each of `beginnings`, in their order.
#[track_caller]
pub(in crate::host) fn assert_steps(plan: &Plan, beginnings: &[&str]) {
    let steps = names(&plan.steps);
    let fits = steps.len() == beginnings.len()
        && steps
            .iter()
            .zip(beginnings)
            .all(|(step, start)| step.starts_with(start));
    assert!(fits, "expected {beginnings:#?}, found {steps:#?}");
}

/// The plan has steps with these `beginnings` in this order, and none that begins with one of `absent`.
#[track_caller]
pub(in crate::host) fn assert_order(plan: &Plan, beginnings: &[&str], absent: &[&str]) {
    let steps = names(&plan.steps);
    let mut rest = steps.iter();
    for start in beginnings {
        assert!(
            rest.any(|step| step.starts_with(start)),
            "{start}: {steps:#?}"
        );
    }
    for start in absent {
        assert!(
            !steps.iter().any(|step| step.starts_with(start)),
            "{start}: {steps:#?}"
        );
    }
}

/// `last` is how the last step begins whose failure is undone.
#[track_caller]
pub(in crate::host) fn assert_undone_up_to(plan: &Plan, last: Option<&str>) {
    let numbered = (1..).zip(names(&plan.steps));
    let undone = numbered.filter(|(number, _)| plan.undo_of_step(*number).is_some());
    match (undone.last(), last) {
        (Some((_, step)), Some(start)) => assert!(step.starts_with(start), "{step}"),
        (found, expected) => assert!(
            found.is_none() && expected.is_none(),
            "{found:?}, {expected:?}"
        ),
    }
}
