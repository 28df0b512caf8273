//! The rows of the table, and the data that each needs.

use std::fmt;

use super::calls::Call;
use super::commands::Task;
use super::python::{Function, Library, PythonCall};
use super::stage::{LOADED_KEYS, Store};
use crate::client::aspen::KeyForm;
use crate::data::Shape;
use crate::load::Request;
use crate::table::thousands;

/// The size of values where the input is a number of keys.
pub(super) const VALUE_BYTES: usize = 220;
/// How many times larger the large input is.
const FACTOR: u64 = 10;

const SHORT_VALUES: Input = Input::ValueBytes(100);
const LONG_VALUES: Input = Input::ValueBytes(100_000);
const BATCH: Input = Input::Keys(10);
const LISTING: Input = Input::Keys(10_000);
const DATABASE: Input = Input::Keys(30_000);

/// The small input.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Input {
    None,
    ValueBytes(u64),
    Keys(u64),
    Waiters(u64),
}

/// What many connections are compared with.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reference {
    Etcd,
    /// Aspen's own puts without an `Idempotency-Key`.
    PlainPuts,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Work {
    Command(Task),
    Python(PythonCall),
    Rust(Call),
    RustList,
    Http(Call),
    /// HTTP on many connections.
    Load(Request, Reference),
}

#[derive(PartialEq, Eq)]
pub(super) struct Operation {
    pub(super) name: &'static str,
    pub(super) input: Input,
    pub(super) work: Work,
}

#[rustfmt::skip]
pub(super) fn all() -> Vec<Operation> {
    use Library::{Asyncio, Blocking};
    use Reference::{Etcd, PlainPuts};
    use Work::{Command, Http, Load, Rust, RustList};

    let python = |library, function, at_once| Work::Python(PythonCall { library, function, at_once });
    let random_put = Request::IdempotentPut(KeyForm::Random);
    let rows = [
        ("get", SHORT_VALUES, Command(Task::Get)),
        ("put", SHORT_VALUES, Command(Task::Put)),
        ("put", LONG_VALUES, Command(Task::Put)),
        ("lock, uncontended", Input::None, Command(Task::Lock)),
        ("lock, in turn", Input::Waiters(20), Command(Task::LockInTurn)),
        ("watch, past changes", Input::Keys(3_000), Command(Task::Watch)),
        ("list", DATABASE, Command(Task::List)),
        ("list --count", DATABASE, Command(Task::Count)),
        ("export", DATABASE, Command(Task::Export)),
        ("import", DATABASE, Command(Task::Import)),
        ("delete --prefix", DATABASE, Command(Task::DeletePrefix)),
        ("backup", DATABASE, Command(Task::Backup)),
        ("verify", DATABASE, Command(Task::Verify)),
        ("restore", DATABASE, Command(Task::Restore)),

        ("get", SHORT_VALUES, python(Blocking, Function::Get, 1)),
        ("get", LONG_VALUES, python(Blocking, Function::Get, 1)),
        ("get, 50 threads", SHORT_VALUES, python(Blocking, Function::Get, 50)),
        ("put", SHORT_VALUES, python(Blocking, Function::Put, 1)),
        ("put", LONG_VALUES, python(Blocking, Function::Put, 1)),
        ("batch", BATCH, python(Blocking, Function::Batch, 1)),
        ("update", SHORT_VALUES, python(Blocking, Function::Update, 1)),
        ("lock, uncontended", Input::None, python(Blocking, Function::Lock, 1)),
        ("list", LISTING, python(Blocking, Function::List, 1)),
        ("put until a mirror has it", LISTING, python(Blocking, Function::Mirror, 1)),

        ("get", SHORT_VALUES, python(Asyncio, Function::Get, 1)),
        ("get, 50 at once", SHORT_VALUES, python(Asyncio, Function::Get, 50)),
        ("put", SHORT_VALUES, python(Asyncio, Function::Put, 1)),
        ("put, 50 at once", SHORT_VALUES, python(Asyncio, Function::Put, 50)),
        ("put until a watch has it", SHORT_VALUES, python(Asyncio, Function::Watch, 1)),
        ("lock, in turn", Input::Waiters(5), python(Asyncio, Function::LockInTurn, 1)),

        ("get", SHORT_VALUES, Rust(Call::Get)),
        ("get", LONG_VALUES, Rust(Call::Get)),
        ("put", SHORT_VALUES, Rust(Call::Put)),
        ("put", LONG_VALUES, Rust(Call::Put)),
        ("batch", BATCH, Rust(Call::Batch)),
        ("list", LISTING, RustList),

        ("get, 1 connection", SHORT_VALUES, Http(Call::Get)),
        ("get, 1 connection", LONG_VALUES, Http(Call::Get)),
        ("get, 64 connections", SHORT_VALUES, Load(Request::Get, Etcd)),
        ("put, 1 connection", SHORT_VALUES, Http(Call::Put)),
        ("put, 1 connection", LONG_VALUES, Http(Call::Put)),
        ("put, 64 connections", SHORT_VALUES, Load(Request::LIBRARY_PUT, Etcd)),
        ("put, 64 connections, against plain puts", SHORT_VALUES, Load(Request::LIBRARY_PUT, PlainPuts)),
        ("put with a random key, against plain puts", SHORT_VALUES, Load(random_put, PlainPuts)),
    ];
    rows.map(|(name, input, work)| Operation { name, input, work }).into()
}

impl Operation {
    pub(super) fn interface(&self) -> &'static str {
        match self.work {
            Work::Command(_) => "aspenctl",
            Work::Python(call) if call.library == Library::Asyncio => "asyncio",
            Work::Python(_) => "Python",
            Work::Rust(_) | Work::RustList => "Rust",
            Work::Http(_) | Work::Load(..) => "HTTP",
        }
    }

    /// The small case, and the large one if there is an input.
    pub(super) fn cases(&self) -> Vec<Case<'_>> {
        let case = |amount, is_large| Case {
            operation: self,
            amount,
            is_large,
        };
        match self.input {
            Input::None => vec![case(1, false)],
            Input::ValueBytes(small) | Input::Keys(small) | Input::Waiters(small) => {
                vec![case(small, false), case(small * FACTOR, true)]
            }
        }
    }
}

/// An operation with one of its inputs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Case<'a> {
    pub(super) operation: &'a Operation,
    /// In the unit of the input.
    pub(super) amount: u64,
    pub(super) is_large: bool,
}

impl Case<'_> {
    /// Whether each of `words` is a word of its description.
    pub(super) fn matches(self, words: &str) -> bool {
        let own = self.to_string().to_lowercase().replace(", ", " ");
        let has = |word: &str| own.split(' ').any(|own| own == word);
        words
            .to_lowercase()
            .replace(", ", " ")
            .split_whitespace()
            .all(has)
    }

    pub(super) fn input(self) -> String {
        match (self.operation.input, self.amount) {
            (Input::None, _) => String::new(),
            (Input::ValueBytes(_), bytes @ 1_000_000..) => format!("{} MB", bytes / 1_000_000),
            (Input::ValueBytes(_), bytes @ 1_000..) => format!("{} kB", bytes / 1_000),
            (Input::ValueBytes(_), bytes) => format!("{bytes} B"),
            (Input::Keys(_), keys) => format!("{} keys", thousands(keys)),
            (Input::Waiters(_), waiters) => format!("{waiters} waiters"),
        }
    }

    /// The keys of an operation on many keys.
    pub(super) fn shape(self) -> Shape {
        let (keys, value_bytes) = match self.operation.input {
            Input::ValueBytes(_) => (LOADED_KEYS, self.amount as usize),
            _ => (self.amount, VALUE_BYTES),
        };
        Shape { keys, value_bytes }
    }

    pub(super) fn store(&self) -> Store {
        let puts = Store::Puts {
            are_large: self.operation.input == LONG_VALUES,
        };
        let shape = self.shape();
        match self.operation.work {
            Work::Command(Task::Get) | Work::Rust(Call::Get) | Work::Http(Call::Get) => Store::Gets,
            Work::Command(Task::Put | Task::Lock | Task::LockInTurn)
            | Work::Rust(_)
            | Work::Http(_) => puts,
            Work::Command(Task::Import) => Store::UsedUp(Shape { keys: 0, ..shape }),
            Work::Command(Task::DeletePrefix) => Store::UsedUp(shape),
            Work::Load(Request::IdempotentPut(form), _) => Store::Records(form),
            Work::Command(_) | Work::RustList | Work::Load(..) => Store::Kept(shape),
            Work::Python(call) => match call.function {
                Function::Get => Store::Gets,
                Function::List | Function::Mirror => Store::Kept(shape),
                _ => puts,
            },
        }
    }
}

impl fmt::Display for Case<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.operation.interface(), self.operation.name)?;
        match self.operation.input {
            Input::None => Ok(()),
            _ if self.is_large => write!(f, ", large, {}", self.input()),
            _ => write!(f, ", small, {}", self.input()),
        }
    }
}
