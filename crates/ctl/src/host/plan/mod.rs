//! A plan: what was found, the steps, and their undo.
//!
//! - `executor` prints a plan, runs its steps, and undoes them if one fails.
//! - `figures` and `summary` describe the data, before and after a command.
//! - `reports` makes one plan of the members' dry runs.

mod executor;
pub(super) mod figures;
pub(super) mod reports;
#[cfg(test)]
pub(super) mod step_names;
pub(super) mod summary;

use serde_json::{Map, Value, json};

use super::steps::Step;
use crate::error::CtlError;
use aspen_base::os::panics::assert_invariant;

/// Facts under a headline, for people and for programs.
#[derive(Debug, Default)]
pub(super) struct FactSheet {
    headline: String,
    lines: Vec<String>,
    pub(super) fields: Map<String, Value>,
}

impl FactSheet {
    pub(super) fn new(headline: String) -> Self {
        Self {
            headline,
            ..Self::default()
        }
    }

    /// Adds a line of text, and the fields of the JSON object `fields`, which say the same.
    pub(super) fn add(&mut self, label: &str, text: &str, fields: Value) {
        self.add_text(&format!("  {label:9} {text}"), fields);
    }

    /// Like [`Self::add`], for text without a label.
    pub(super) fn add_text(&mut self, text: &str, fields: Value) {
        self.lines.push(text.to_owned());
        self.add_fields(fields);
    }

    /// Adds facts that only programs need.
    pub(super) fn add_fields(&mut self, fields: Value) {
        if let Value::Object(fields) = fields {
            self.fields.extend(fields);
        }
    }

    pub(super) fn text(&self) -> String {
        let lines = std::iter::once(&self.headline).chain(&self.lines);
        lines.cloned().collect::<Vec<_>>().join("\n")
    }
}

/// What a procedure is going to do. Without steps, the headline says why there is nothing to do.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) found: FactSheet,
    pub(super) steps: Vec<Step>,
    pub(super) warnings: Vec<String>,
    /// The units of this machine that run the node, before or after the plan.
    pub(super) units: Vec<String>,
    /// Whether no step stops a node.
    pub(super) spares_nodes: bool,
    /// Fails if the facts have changed while the operator was asked. For those that no lock protects.
    pub(super) recheck: Option<Recheck>,
    pub(super) on_failure: Option<OnFailure>,
    /// What the operator can do if a step fails, and is not undone.
    pub(super) after_failure: String,
    /// Finds what the operator must know about the nodes that an undo has brought back.
    pub(super) warnings_after_undo: Option<Box<dyn Fn() -> Vec<String>>>,
}

type Recheck = Box<dyn Fn() -> Result<(), CtlError>>;

/// How a plan is undone.
pub(super) enum Undo {
    /// Each step that has begun is [reversed](Step::reversal), the last one first. This would lose the
    /// writes of a node that has served other data in between.
    Reverse,
    /// The opposite command reads the machine, and plans as it would after an interruption. It converts
    /// the data, so every write stays.
    Opposite(Box<dyn Fn() -> Result<Vec<Step>, CtlError>>),
}

/// The undo of a plan's first steps.
pub(super) struct OnFailure {
    last_step: usize,
    undo: Undo,
    /// What the undo brings back.
    outcome: String,
}

impl Plan {
    pub(super) fn nothing_to_do(reason: &str) -> Self {
        Self::default().without_steps(reason)
    }

    /// Keeps the facts and the warnings of a plan whose work is done.
    pub(super) fn without_steps(mut self, reason: &str) -> Self {
        self.found.headline = format!("There is nothing to do: {reason}.");
        self.steps.clear();
        self.on_failure = None;
        self
    }

    pub(super) fn add(&mut self, step: impl Into<Step>) {
        self.steps.push(step.into());
    }

    pub(super) fn add_all(&mut self, steps: impl IntoIterator<Item = impl Into<Step>>) {
        self.steps.extend(steps.into_iter().map(Into::into));
    }

    /// Has `undo` run if one of the steps so far fails. `outcome` ends the sentence "If a step fails, ...".
    pub(super) fn undo_steps_so_far(&mut self, undo: Undo, outcome: String) {
        assert_invariant(
            !matches!(
                (self.undo_of_step(1), &undo),
                (Some(Undo::Opposite(_)), Undo::Reverse)
            ),
            "no plan reverses steps after which writes may have come",
        );
        self.on_failure = Some(OnFailure {
            last_step: self.steps.len(),
            undo,
            outcome,
        });
    }

    /// `number` is counted from 1.
    pub(super) fn undo_of_step(&self, number: usize) -> Option<&Undo> {
        let on_failure = self.on_failure.as_ref()?;
        (number <= on_failure.last_step).then_some(&on_failure.undo)
    }

    /// What happens if a step fails.
    pub(super) fn failure_text(&self) -> String {
        match &self.on_failure {
            None => "If a step fails, nothing is undone.".to_owned(),
            Some(on_failure) if on_failure.last_step == self.steps.len() => {
                format!("If a step fails, {}.", on_failure.outcome)
            }
            Some(on_failure) => format!(
                "If a step up to {} fails, {}. Later steps are not undone.",
                on_failure.last_step, on_failure.outcome
            ),
        }
    }

    pub(super) fn text(&self) -> String {
        let mut lines = vec![self.found.text()];
        if !self.steps.is_empty() {
            lines.push("\nThe plan:".to_owned());
        }
        lines.extend(
            (1..)
                .zip(&self.steps)
                .map(|(n, step)| format!("{n:4}. {step}")),
        );
        if !self.steps.is_empty() {
            lines.push(format!("\n{}", self.failure_text()));
        }
        lines.extend(self.warnings.iter().map(|it| format!("\nWarning: {it}")));
        lines.join("\n")
    }

    pub(super) fn for_programs(&self) -> Value {
        let steps: Vec<_> = self.steps.iter().map(ToString::to_string).collect();
        json!({
            "message": self.found.headline,
            "lines": self.found.lines,
            "found": self.found.fields,
            "steps": steps,
            "on_failure": self.failure_text(),
            "warnings": self.warnings,
        })
    }
}
