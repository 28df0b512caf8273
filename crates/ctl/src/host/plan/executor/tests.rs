//! What the executor has a machine do, and in which order.
#![allow(clippy::unwrap_used)]

use std::cell::RefCell;

use super::{Host, execute};
use crate::error::CtlError;
use crate::host::plan::step_names::name;
use crate::host::plan::{Plan, Undo};
use crate::host::steps::{DataStep, FileStep, Step, UnitStep};
use aspen_base::fs::names::DataDir;
use aspen_base::os::exit::Exit;

#[derive(Default)]
struct Recorder {
    failing: &'static [&'static str],
    done: RefCell<Vec<String>>,
}

impl Recorder {
    fn record(&self, action: &str) -> Result<(), CtlError> {
        self.done.borrow_mut().push(action.to_owned());
        if self.failing.contains(&action) {
            return Err(CtlError::Data(action.to_owned()));
        }
        Ok(())
    }
}

impl Host for Recorder {
    fn reversal(&self, step: &Step) -> Result<Vec<Step>, CtlError> {
        Ok(match step {
            Step::File(FileStep::Write { path, .. }) => vec![FileStep::remove(path.clone()).into()],
            Step::Unit(UnitStep::Stop(unit)) => vec![UnitStep::Start(unit.clone()).into()],
            Step::Unit(UnitStep::Start(unit)) => vec![UnitStep::Stop(unit.clone()).into()],
            _ => Vec::new(),
        })
    }

    fn run(&self, step: &Step) -> Result<(), CtlError> {
        self.record(&name(step))
    }

    fn reload_units(&self) -> Result<(), CtlError> {
        self.record("reload")
    }
}

fn steps(names: &str) -> Vec<Step> {
    let step = |name: &str| match name.split_once(' ').unwrap() {
        ("Write", path) => FileStep::write(path.into(), String::new(), "").into(),
        ("Stop", unit) => UnitStep::Stop(unit.into()).into(),
        ("Start", unit) => UnitStep::Start(unit.into()).into(),
        ("Restart", unit) => UnitStep::Restart(unit.into()).into(),
        ("Enable", unit) => UnitStep::enable(unit).into(),
        ("Create", dir) => DataStep::Create(DataDir::new(dir)).into(),
        _ => unreachable!("{name}"),
    };
    names.split(", ").map(step).collect()
}

#[test]
fn systemd_reads_changed_units_before_it_acts_on_one_and_at_the_end() {
    for (planned, expected) in [
        ("Create d", "Create"),
        (
            "Stop a, Create d, Start a",
            "reload, Stop a, Create, Start a",
        ),
        (
            "Stop a, Write f, Write g, Start a",
            "reload, Stop a, Write f, Write g, reload, Start a",
        ),
        (
            "Stop a, Enable a, Create d, Restart a",
            "reload, Stop a, Enable a, Create, reload, Restart",
        ),
        ("Start a, Write f", "reload, Start a, Write f, reload"),
    ] {
        let mut plan = Plan::default();
        plan.add_all(steps(planned));
        let host = Recorder::default();
        execute(&plan, &host).unwrap();
        assert_eq!(host.done.take().join(", "), expected);
    }
}

#[test]
fn an_undo_goes_backwards_from_the_failed_step_and_starts_the_node_last() {
    let opposite = Undo::Opposite(Box::new(|| Ok(steps("Start old, Write h"))));
    let cases: [(Undo, &[&str], &str); 6] = [
        (Undo::Reverse, &["Write guard"], "Remove guard, reload"),
        (
            Undo::Reverse,
            &["Write f"],
            "Remove f, Remove guard, reload, Start old",
        ),
        (
            Undo::Reverse,
            &["Start new"],
            "reload, Stop new, Remove f, Remove guard, reload, Start old",
        ),
        (Undo::Reverse, &["Write f", "Remove f"], "Remove f"),
        (Undo::Reverse, &["Write late"], ""),
        (opposite, &["Write f"], "reload, Start old, Write h, reload"),
    ];
    for (undo, failing, expected) in cases {
        let mut plan = Plan::default();
        plan.add_all(steps("Write guard, Stop old, Write f, Start new"));
        plan.undo_steps_so_far(undo, String::new());
        plan.add_all(steps("Write late, Write last"));
        let host = Recorder {
            failing,
            ..Recorder::default()
        };
        assert_eq!(execute(&plan, &host).unwrap_err().exit(), Exit::Data.code());
        let done = host.done.take();
        let failed = done.iter().position(|action| action == failing[0]).unwrap();
        assert_eq!(done[failed + 1..].join(", "), expected);
    }
}
