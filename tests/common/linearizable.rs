//! A linearizability checker for one key: it searches for a sequential order of the operations in
//! which each takes effect between its request and its response.
//!
//! The algorithm is Wing and Gong's, with Lowe's memoization: operations are added to the order one
//! by one, and a state (set of operations, value of the key) that has failed is not tried again. An
//! operation without a response may take effect at any later time, or never.

use std::collections::HashSet;

/// A value; none is written twice to the same key.
pub type Value = u32;

/// What was asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Get,
    Put(Value),
    /// Sets the second if the key holds the first.
    Compare(Option<Value>, Value),
    Delete,
    /// Deletes the key if it holds this.
    DeleteIf(Value),
}

impl Action {
    /// The value that it writes.
    pub fn value(self) -> Option<Value> {
        match self {
            Self::Put(value) | Self::Compare(_, value) => Some(value),
            Self::Get | Self::Delete | Self::DeleteIf(_) => None,
        }
    }
}

/// What was answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// To a get: what the key holds.
    Read(Option<Value>),
    /// To anything else: it was done.
    Done,
    /// To a compare: what the key holds instead.
    Conflict(Option<Value>),
    /// To a delete: there is no such key.
    Missing,
    /// No response: the operation may or may not have happened.
    Unknown,
}

/// One request, with the moments of a clock that all clients share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    pub action: Action,
    pub outcome: Outcome,
    /// Before it was sent.
    pub invoked: u64,
    /// After it was answered; without meaning where the outcome is unknown.
    pub completed: u64,
}

/// The longest valid order that the search found, and why it cannot go on.
#[derive(Debug)]
pub struct Contradiction {
    /// Operations in that order.
    pub order: Vec<Operation>,
    /// What the key then holds.
    pub holds: Option<Value>,
    /// The candidates for the next operation. None of them is possible.
    pub next: Vec<Operation>,
}

impl Operation {
    fn is_known(&self) -> bool {
        self.outcome != Outcome::Unknown
    }

    /// The key's value after this operation, if the key held `held` before. `None` if the outcome
    /// is impossible with that value.
    pub fn after(&self, held: Option<Value>) -> Option<Option<Value>> {
        use Action::{Compare, Delete, DeleteIf, Get, Put};
        use Outcome::{Conflict, Done, Missing, Read, Unknown};
        let (possible, new_value) = match (self.action, self.outcome) {
            (Get, Read(read)) => (read == held, held),
            (Put(value), Done | Unknown) => (true, Some(value)),
            (Compare(expect, value), Done) => (expect == held, Some(value)),
            (Compare(expect, _), Conflict(reported)) => (reported == held && expect != held, held),
            (Compare(expect, value), Unknown) if expect == held => (true, Some(value)),
            (Delete, Done) => (held.is_some(), None),
            (Delete, Missing) => (held.is_none(), None),
            (Delete, Unknown) => (true, None),
            (DeleteIf(expect), Done | Unknown) => (held == Some(expect), None),
            (DeleteIf(expect), Conflict(reported)) => {
                (reported == held && held != Some(expect), held)
            }
            (Get | Compare(..), Unknown) => (true, held),
            (action, outcome) => panic!("{outcome:?} is no answer to {action:?}"),
        };
        possible.then_some(new_value)
    }

    /// Whether this operation can observe an unanswered one that came directly before it and left
    /// the value `held`.
    fn observes(&self, held: Option<Value>) -> bool {
        match (self.action, self.is_known()) {
            (Action::Put(_), _) => false,
            (Action::Compare(expect, _), false) => expect == held,
            (Action::DeleteIf(expect), false) => Some(expect) == held,
            (_, known) => known,
        }
    }
}

/// Looks for an order of `operations`, all on one key that does not exist at first.
pub fn check(operations: &[Operation]) -> Result<(), Box<Contradiction>> {
    let mut operations = operations.to_vec();
    // Try answered operations first, and unanswered ones only if nothing else fits.
    operations.sort_by_key(|operation| (!operation.is_known(), operation.invoked));
    let known = operations.iter().filter(|operation| operation.is_known());
    let search = Search {
        left: known.count(),
        placed: vec![0; operations.len().div_ceil(64)],
        operations: &operations,
        held: None,
        unobserved: false,
    };
    search.run()
}

/// The state of the backtracking search.
struct Search<'a> {
    /// Known ones first, each kind in the order of the requests.
    operations: &'a [Operation],
    /// Which of them are in the order, bit by bit.
    placed: Vec<u64>,
    /// How many answered operations are not in the order yet.
    left: usize,
    held: Option<Value>,
    /// The last operation in the order has no response, so the next one must observe it. Otherwise
    /// the order is as good without it. This rule keeps many unanswered operations from making the
    /// search exponential.
    unobserved: bool,
}

/// How it was before an operation was placed.
struct Step {
    operation: usize,
    held: Option<Value>,
    unobserved: bool,
}

impl Search<'_> {
    fn run(mut self) -> Result<(), Box<Contradiction>> {
        let (mut steps, mut tried) = (Vec::<Step>::new(), HashSet::new());
        let (mut from, mut farthest) = (0, None);
        while self.left > 0 {
            match self.next(from) {
                Some((operation, new_value)) => {
                    let step = self.place(operation, new_value);
                    let state = (self.placed.clone(), self.held, self.unobserved);
                    if tried.insert(state) {
                        steps.push(step);
                        from = 0;
                    } else {
                        self.undo(&step);
                        from = operation + 1;
                    }
                }
                None => {
                    if farthest.as_ref().is_none_or(|(left, _)| self.left < *left) {
                        farthest = Some((self.left, self.contradiction(&steps)));
                    }
                    let Some(step) = steps.pop() else {
                        return Err(Box::new(farthest.unwrap().1));
                    };
                    self.undo(&step);
                    from = step.operation + 1;
                }
            }
        }
        Ok(())
    }

    fn is_placed(&self, operation: usize) -> bool {
        self.placed[operation / 64] >> (operation % 64) & 1 == 1
    }

    /// The unplaced operations that were invoked before any unplaced operation completed.
    fn candidates(&self) -> impl Iterator<Item = usize> {
        let open = || (0..self.operations.len()).filter(|at| !self.is_placed(*at));
        let responses = open().map(|at| &self.operations[at]);
        let responses = responses.take_while(|operation| operation.is_known());
        let answered = responses.map(|operation| operation.completed).min();
        let answered = answered.unwrap_or(u64::MAX);
        open().filter(move |at| self.operations[*at].invoked <= answered)
    }

    /// The first candidate from `from` on that can be next, and what it leaves.
    fn next(&self, from: usize) -> Option<(usize, Option<Value>)> {
        let mut candidates = self.candidates().filter(|at| *at >= from);
        candidates.find_map(|at| {
            let operation = &self.operations[at];
            let new_value = operation.after(self.held)?;
            let idle = !operation.is_known() && new_value == self.held;
            let useless = idle || (self.unobserved && !operation.observes(self.held));
            (!useless).then_some((at, new_value))
        })
    }

    fn place(&mut self, operation: usize, new_value: Option<Value>) -> Step {
        let step = Step {
            operation,
            held: self.held,
            unobserved: self.unobserved,
        };
        let known = self.operations[operation].is_known();
        self.placed[operation / 64] |= 1 << (operation % 64);
        self.left -= usize::from(known);
        (self.held, self.unobserved) = (new_value, !known);
        step
    }

    fn undo(&mut self, step: &Step) {
        self.placed[step.operation / 64] &= !(1 << (step.operation % 64));
        self.left += usize::from(self.operations[step.operation].is_known());
        (self.held, self.unobserved) = (step.held, step.unobserved);
    }

    fn contradiction(&self, steps: &[Step]) -> Contradiction {
        let placed = steps.iter().map(|step| self.operations[step.operation]);
        Contradiction {
            order: placed.collect(),
            holds: self.held,
            next: self.candidates().map(|at| self.operations[at]).collect(),
        }
    }
}
