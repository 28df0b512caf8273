//! The figures, as a line of progress for each case and as one table in Markdown.

use std::fmt;

use super::Side;
use super::operations::{Case, Input, Operation, Reference, Work};
use crate::common::Runs;
use crate::table;

/// The turns of one case.
pub(super) struct Figures<'a> {
    case: Case<'a>,
    aspen: Runs,
    reference: Runs,
    /// What each of Aspen's turns has added to the Raft log.
    log_entries: Runs,
}

impl<'a> Figures<'a> {
    pub(super) fn of(case: Case<'a>) -> Self {
        Self {
            case,
            aspen: Runs::default(),
            reference: Runs::default(),
            log_entries: Runs::default(),
        }
    }

    pub(super) fn add(&mut self, side: Side, seconds: f64, log_entries: u64) {
        match side {
            Side::Aspen => {
                self.aspen.0.push(seconds);
                self.log_entries.0.push(log_entries as f64);
            }
            Side::Reference => self.reference.0.push(seconds),
        }
    }

    /// How many times as fast as the reference Aspen is, round by round.
    fn ratios(&self) -> Runs {
        let pairs = self.reference.0.iter().zip(&self.aspen.0);
        Runs(pairs.map(|(theirs, ours)| theirs / ours).collect())
    }

    /// A rate for concurrent calls, and otherwise a time.
    fn show(&self, seconds: &Runs) -> String {
        let is_concurrent = match self.case.operation.work {
            Work::Python(call) => call.at_once > 1,
            work => matches!(work, Work::Load(..)),
        };
        match is_concurrent {
            true => format!("{}/s", table::rate(seconds.median().recip())),
            false => table::time(seconds.median()),
        }
    }

    fn entries_for_each_waiter(&self) -> Option<f64> {
        let has_waiters = matches!(self.case.operation.input, Input::Waiters(_));
        has_waiters.then(|| self.log_entries.median() / self.case.amount as f64)
    }

    fn is_beside_etcd(&self) -> bool {
        !matches!(
            self.case.operation.work,
            Work::Load(_, Reference::PlainPuts)
        )
    }
}

impl fmt::Display for Figures<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (ours, theirs) = (self.show(&self.aspen), self.show(&self.reference));
        let (ratio, (least, most)) = (self.ratios().median(), self.ratios().spread());
        write!(
            f,
            "{}: {ours} against {theirs}, {ratio:.2} ({least:.2} to {most:.2})",
            self.case
        )?;
        match self.entries_for_each_waiter() {
            Some(entries) => write!(f, ", {entries:.1} log entries for each"),
            None => Ok(()),
        }
    }
}

/// Prints a line for each operation that has results, and the median of the ratios to etcd.
pub(super) fn print(operations: &[Operation], results: &[Figures<'_>]) {
    println!("| through | operation | small / large input | small | ratio | large | ratio |");
    println!("|---|---|---|--:|--:|--:|--:|");
    for operation in operations {
        let cases = operation.cases();
        let of_case = |n: usize| results.iter().find(|it| Some(&it.case) == cases.get(n));
        let figures = [of_case(0), of_case(1)];
        let inputs = Vec::from_iter(cases.iter().map(|case| case.input()));
        let inputs = inputs
            .join(" / ")
            .replace(" keys /", " /")
            .replace(" waiters /", " /");
        let line = |name: &str, cells: fn(&Figures<'_>) -> Option<String>| {
            let cells = figures.map(|figures| figures.and_then(cells));
            if cells.iter().any(Option::is_some) {
                let [small, large] = cells.map(|cells| cells.unwrap_or_else(|| "|".to_owned()));
                let interface = operation.interface();
                println!("| {interface} | {name} | {inputs} | {small} | {large} |");
            }
        };
        line(operation.name, |it| {
            Some(format!(
                "{} | {:.2}",
                it.show(&it.aspen),
                it.ratios().median()
            ))
        });
        line("log entries for each waiter", |it| {
            Some(format!("{:.1} |", it.entries_for_each_waiter()?))
        });
    }
    let beside_etcd = results.iter().filter(|it| it.is_beside_etcd());
    let ratios = Runs(beside_etcd.map(|it| it.ratios().median()).collect());
    if !ratios.0.is_empty() {
        println!(
            "\nThe median of the {} ratios to etcd is **{:.2}**, and {} of them are below 1.",
            ratios.0.len(),
            ratios.median(),
            ratios.0.iter().filter(|ratio| **ratio < 1.0).count(),
        );
    }
}
