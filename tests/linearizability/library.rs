//! A client of the Rust library that lists each member first in turn, whether that member is cut off, removed
//! or restored. It also lists the ports at which faults start copies of a member.

use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use aspen_client::Client;
use common::linearizable::{Action, Operation, Outcome};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use crate::linearizability::clients::{CONTENDED, Clients, number, text};

/// After this many operations, a new client begins without any knowledge.
const OPERATIONS: u32 = 20;

pub(crate) fn run(clients: &Clients, seed: u64) {
    let mut rng = StdRng::seed_from_u64(!seed);
    while !clients.stop.load(Ordering::Relaxed) {
        if let Some(client) = connect(clients, &mut rng) {
            let go_on = |_: &u32| !clients.stop.load(Ordering::Relaxed);
            for _ in (0..OPERATIONS).take_while(go_on) {
                operate(clients, &client, &mut rng);
            }
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn client_on(endpoints: &[SocketAddr]) -> Client {
    let builder = Client::builder().endpoints(endpoints.iter().map(SocketAddr::to_string));
    let builder = match endpoints[0].ip().is_loopback() {
        true => builder,
        false => builder.token(common::client::REMOTE_TOKEN),
    };
    builder.timeout(Duration::from_secs(3)).build().unwrap()
}

/// `None` unless the client has found the real cluster. If only a copy has responded, it cannot know better.
fn connect(clients: &Clients, rng: &mut StdRng) -> Option<Client> {
    let mut members = Vec::from_iter(clients.addresses.read().unwrap().values().copied());
    members.shuffle(rng);
    let copies = members.iter().map(|it| SocketAddr::new(it.ip(), 8081));
    let client = client_on(&Vec::from_iter(copies.chain(members.iter().copied())));
    // The log of a restored cluster goes on at an index of 13 digits.
    let distance = client
        .snapshot("none")
        .ok()?
        .index()
        .abs_diff(client_on(&members).snapshot("none").ok()?.index());
    (distance < 1 << 30).then_some(client)
}

fn operate(clients: &Clients, client: &Client, rng: &mut StdRng) {
    let key = clients.next_key(rng);
    if rng.random() {
        return put(clients, client, key);
    }
    let invoked = clients.history.now();
    if let Ok(value) = client.get(&format!("{CONTENDED}{key}")) {
        let outcome = Outcome::Read(value.as_deref().map(number));
        record(clients, key, Action::Get, outcome, invoked);
    }
}

fn put(clients: &Clients, client: &Client, key: u32) {
    let (value, invoked) = (clients.history.next_value(), clients.history.now());
    let result = client.put(&format!("{CONTENDED}{key}"), &text(value));
    let outcome = match &result {
        Ok(_) => Outcome::Done,
        Err(error) if error.may_have_happened() => Outcome::Unknown,
        Err(_) => return,
    };
    record(clients, key, Action::Put(value), outcome, invoked);
}

fn record(clients: &Clients, key: u32, action: Action, outcome: Outcome, invoked: u64) {
    let operation = Operation {
        action,
        outcome,
        invoked,
        completed: clients.history.now(),
    };
    clients.history.record_operation(key, operation);
}
