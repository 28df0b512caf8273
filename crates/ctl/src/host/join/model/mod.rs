//! A seeded model test of `join`, `rotate` and `restore`. An operator takes random actions, is interrupted in
//! them, and uses any file that has ever been written.
//!
//! After each action, the cluster must be as the operator has asked.
#![allow(clippy::unwrap_used)]

mod world;

use std::collections::{BTreeMap, BTreeSet};

use rand::rngs::StdRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};

use self::world::{Machine, World, line_at};
use super::facts::{Caller, JoinRequest};
use crate::host::cluster::credentials::{Credential, CredentialPair};
use crate::host::cluster::history::{self, Subject};
use crate::host::refusal::Refusal;
use crate::host::restore::members::MemberSources;
use crate::host::rotate::plan::{Fingerprints, holder_of_new_token, rounds};
use crate::host::samples;
use crate::host::steps::{ClusterStep, Step};
use aspen_base::config::cluster_file::{ApiAuthority, ClusterFile};
use aspen_base::config::values::Secret;

const ACTIONS: usize = 25;
const REPLACE: JoinRequest = JoinRequest {
    may_replace: true,
    is_learner: false,
    caller: Caller::Operator,
};

struct Operator {
    rng: StdRng,
    world: World,
    /// Every cluster file that has been written.
    files: Vec<ClusterFile>,
    /// The machines that are to be members, and whether each is to vote.
    wanted: BTreeMap<usize, bool>,
    /// The credentials that are to work. All others are revoked.
    valid: world::Credentials,
    /// The names that the certificates are to have.
    certified: Vec<String>,
    /// What every member has recorded at the last change of names.
    history_of_names: BTreeSet<String>,
    names: u64,
}

impl Operator {
    fn with_new_cluster(seed: u64) -> Self {
        let mut operator = Self {
            rng: StdRng::seed_from_u64(seed),
            world: World {
                cluster_id: "first".to_owned(),
                ..World::default()
            },
            files: Vec::new(),
            wanted: BTreeMap::new(),
            valid: BTreeMap::new(),
            certified: Vec::new(),
            history_of_names: BTreeSet::new(),
            names: 0,
        };
        let mut file = ClusterFile::new(Secret::new(""), BTreeMap::new());
        for credential in Credential::ALL {
            let pair = CredentialPair::new(&operator.new_secret(), None);
            credential.set_in_file(&mut file, pair.clone());
            operator.valid.insert(credential, pair);
        }
        file.ca = Some(ApiAuthority {
            certificate: vec![1],
            key: vec![2],
        });
        let founders = if seed.is_multiple_of(2) { 1 } else { 3 };
        for id in 1..=founders {
            let machine = operator.new_machine();
            file.members
                .insert(id, line_at(&operator.world.machines[machine].host));
            operator.wanted.insert(machine, true);
        }
        history::record(&mut file);
        operator.join_via(&file, "join").unwrap();
        for (machine, (id, line)) in file.members.iter().enumerate() {
            operator.world.add_member(*id, &line.peer, true);
            operator.world.machines[machine].data = Some(("first".to_owned(), *id));
        }
        operator.world.record_members();
        operator.files.push(file);
        operator
    }

    fn new_name(&mut self) -> String {
        self.names += 1;
        format!("name-{}", self.names)
    }

    fn new_secret(&mut self) -> Secret {
        Secret::new(&format!(
            "0123456789-abcdefghijklmnopqrstuv-{}",
            self.new_name()
        ))
    }

    fn new_machine(&mut self) -> usize {
        let host = self.new_name();
        self.world.machines.push(Machine {
            host,
            ..Machine::default()
        });
        self.world.machines.len() - 1
    }

    fn any_member(&mut self) -> usize {
        *Vec::from_iter(self.wanted.keys().copied())
            .choose(&mut self.rng)
            .unwrap()
    }

    fn current_file(&mut self) -> ClusterFile {
        let member = self.any_member();
        self.files.push(self.world.export(member));
        self.world.export(member)
    }

    /// Also a copy on a machine, which need not be a member any more.
    fn any_file(&mut self) -> ClusterFile {
        let copies = self
            .world
            .machines
            .iter()
            .filter_map(|machine| machine.copy.as_ref());
        let all = Vec::from_iter(self.files.iter().chain(copies));
        (*all.choose(&mut self.rng).unwrap()).clone()
    }

    /// Repeats the command until it is not interrupted. The id that it has recorded must stay.
    fn join(
        &mut self,
        machine: usize,
        file: &ClusterFile,
        request: JoinRequest,
    ) -> Result<(), Refusal> {
        let mut recorded_id = None;
        self.world.election = self.rng.random_range(0..60);
        let mut planned = self.world.plan_join(machine, file, request)?;
        while self.rng.random_bool(0.5) {
            let count = self.rng.random_range(0..planned.plan.steps.len());
            self.world.run(&planned, count, self.rng.random());
            recorded_id = recorded_id.or(self.world.machines[machine]
                .unfinished
                .as_ref()
                .map(|it| it.id));
            planned = self.world.plan_join(machine, file, request).unwrap();
        }
        self.world.run(&planned, usize::MAX, false);
        assert!(recorded_id.is_none() || recorded_id == self.world.machines[machine].id);
        Ok(())
    }

    fn join_via(&mut self, file: &ClusterFile, arguments: &str) -> Result<(), Refusal> {
        let request_of = |arguments: &str| JoinRequest {
            may_replace: arguments.contains("--replace"),
            is_learner: false,
            caller: if arguments.contains("--with-others") {
                Caller::ViaBeforeOthers
            } else {
                Caller::Via
            },
        };
        let mut file = file.clone();
        self.world.survey(&mut file, None);
        let mut reports = BTreeMap::new();
        for (id, line) in &file.members {
            let machine = self.world.machine_at(&line.peer).ok_or(Refusal::NoNode)?;
            let found = self
                .world
                .plan_join(machine, &file, request_of(arguments))?
                .plan
                .found
                .fields;
            reports.insert(
                *id,
                samples::report(serde_json::from_value(found.into()).unwrap()),
            );
        }
        for step in super::remote::plan("false {host}", &file, &reports, arguments)?.steps {
            let Step::Cluster(ClusterStep::Remote {
                ids,
                arguments: remote,
                ..
            }) = step
            else {
                unreachable!()
            };
            for id in ids {
                let machine = self.world.machine_at(&file.members[&id].peer).unwrap();
                self.join(machine, &file, request_of(&remote)).unwrap();
            }
            // The command is interrupted, and run again.
            if self.rng.random_bool(0.05) {
                self.join_via(&file, arguments).unwrap();
                break;
            }
        }
        Ok(())
    }

    /// A new machine gets the id of a member that works.
    fn add_under_used_id(&mut self) {
        let mut file = self.current_file();
        let (member, other, new) = (self.any_member(), self.any_member(), self.new_machine());
        file.members.insert(
            self.world.member_on(member).unwrap(),
            line_at(&self.world.machines[new].host),
        );
        for arguments in ["join", "join --replace"] {
            assert!(
                self.join_via(&file, arguments).is_err(),
                "an id is given twice"
            );
        }
        for machine in [other, new] {
            assert!(self.join(machine, &file, JoinRequest::default()).is_err());
        }
    }

    /// A removed machine comes back, with whatever credentials it had.
    fn bring_back(&mut self, at: usize) {
        let mut file = self.current_file();
        let asked = self.any_member();
        let machine = &mut self.world.machines[at];
        let Some(id) = machine.id.filter(|id| !file.members.contains_key(id)) else {
            return;
        };
        file.members.insert(id, line_at(&machine.host));
        let mut request = REPLACE;
        // After a restore, a learner keeps its role: its machine cannot tell that it was removed before.
        let stays_learner =
            machine.known.is_learner && machine.known.cluster_id != self.world.cluster_id;
        if self.rng.random_bool(0.7) {
            machine.running = Some(machine.stored.clone());
            if self.world.add_removed_member(at, asked) {
                let stored = &self.world.machines[at].stored;
                assert!(*stored == self.valid, "a revoked token works again");
                // It may have missed changes of names and addresses.
                (file, request) = (self.current_file(), JoinRequest::default());
            }
        }
        self.join(at, &file, request).unwrap();
        self.wanted.insert(at, !stays_learner);
    }

    /// There are few names, so the operator often goes back to earlier ones.
    fn change_names(&mut self) {
        let mut file = self.current_file();
        file.names = ["a", "b"].map(str::to_owned)[..self.rng.random_range(0..3)].to_vec();
        let earlier = self.current_file();
        self.join_via(&file, "join").unwrap();
        self.certified.clone_from(&file.names);
        self.history_of_names = history::MemberHistory::default().copy_after(&file).history;
        if self.wanted.len() > 1 && self.rng.random_bool(0.3) {
            self.replace(&earlier);
        }
        self.files.push(file);
    }

    fn add(&mut self) {
        let mut file = self.current_file();
        let machine = self.new_machine();
        let request = JoinRequest {
            may_replace: false,
            is_learner: self.rng.random_bool(0.3),
            caller: Caller::Operator,
        };
        // The operator does not know which ids have been used.
        for id in 1.. {
            if file.members.contains_key(&id) {
                continue;
            }
            file.members
                .insert(id, line_at(&self.world.machines[machine].host));
            match self.join(machine, &file, request) {
                Err(Refusal::Removed(_)) => drop(file.members.remove(&id)),
                result => {
                    result.unwrap();
                    break;
                }
            }
        }
        self.files.push(file);
        self.wanted.insert(machine, !request.is_learner);
    }

    fn remove(&mut self, machine: usize) {
        self.world
            .remove_member(self.world.member_on(machine).unwrap());
        self.wanted.remove(&machine);
        if self.rng.random() {
            self.world.machines[machine].running = None;
        }
    }

    /// The member has lost its data, or all its files.
    fn replace(&mut self, earlier: &ClusterFile) {
        let current = self.current_file();
        let at = self.any_member();
        let machine = &mut self.world.machines[at];
        (machine.running, machine.data, machine.has_files) = (None, None, false);
        if self.rng.random() {
            *machine = Machine {
                host: machine.host.clone(),
                ..Machine::default()
            };
        }
        if self.join(at, earlier, REPLACE).is_err() {
            let file = self.world.machines[at]
                .copy
                .clone()
                .unwrap_or_else(|| current.clone());
            self.replace_with_copy(at, &file);
        }
        // A new machine knows only the history in its file. If the names have changed and changed back since,
        // it could not tell the files in between from newer ones.
        if !self.world.machines[at]
            .copy
            .as_ref()
            .unwrap()
            .history
            .is_superset(&self.history_of_names)
        {
            self.join(at, &current, JoinRequest::default()).unwrap();
        }
    }

    /// A member's copy works, unless a restore has given one of its ids to another machine.
    fn replace_with_copy(&mut self, at: usize, copy: &ClusterFile) {
        match self.join(at, copy, REPLACE) {
            Err(Refusal::IdInUse(_)) if !self.world.old.1.is_empty() => {}
            result => return result.unwrap(),
        }
        let working = self
            .wanted
            .keys()
            .find(|other| self.world.member_on(**other).is_some());
        let mut file = self.world.export(*working.unwrap());
        let line = line_at(&self.world.machines[at].host);
        if !file.members.values().any(|listed| *listed == line) {
            file.members
                .insert(file.members.keys().max().unwrap() + 1, line);
        }
        self.join(at, &file, REPLACE).unwrap();
    }

    fn move_member(&mut self) {
        let mut file = self.current_file();
        let machine = self.any_member();
        // Each machine has two addresses, so every other move goes back.
        let present = &self.world.machines[machine].host;
        let host = present
            .strip_suffix("-b")
            .map_or_else(|| format!("{present}-b"), str::to_owned);
        file.members
            .insert(self.world.member_on(machine).unwrap(), line_at(&host));
        self.world.machines[machine].host = host;
        self.join_via(&file, "join").unwrap();
        self.files.push(file);
    }

    /// The operator changes a credential in the file.
    fn edit(&mut self, credential: Credential) {
        let mut file = self.current_file();
        let pair = CredentialPair::new(&self.new_secret(), None);
        credential.set_in_file(&mut file, pair.clone());
        match self.join_via(&file, "join") {
            Ok(()) => drop(self.valid.insert(credential, pair)),
            Err(refusal) => return assert!(self.valid[&credential].second.is_some(), "{refusal}"),
        }
        self.files.push(file);
    }

    fn assert_no_guess(&mut self, at: usize, file: &ClusterFile) {
        let result = self.join(at, file, REPLACE);
        assert!(
            matches!(result, Err(Refusal::SeveralClusters(_))),
            "{result:?}"
        );
    }

    /// A removed machine serves a backup, while a member is replaced with a file that still lists it.
    fn restore_on_spare_machine(&mut self) {
        let file = self.current_file();
        let (spare, cluster_id) = (self.any_member(), self.new_name());
        let id = self.world.member_on(spare).unwrap();
        self.world.old = (
            cluster_id.clone(),
            [(id, self.world.members[&id].clone())].into(),
        );
        self.world.remove_member(id);
        self.wanted.remove(&spare);
        self.world.machines[spare].data = Some((cluster_id, id));

        let at = self.any_member();
        let machine = &mut self.world.machines[at];
        (machine.running, machine.data, machine.has_files) = (None, None, false);
        self.assert_no_guess(at, &file);
        let running = self.world.machines.clone();
        for member in self.wanted.keys() {
            self.world.machines[*member].running = None;
        }
        self.assert_no_guess(at, &file);
        self.world.intended = Some(self.world.cluster_id.clone());
        assert!(matches!(
            self.join(at, &file, REPLACE),
            Err(Refusal::NoSuchCluster(..))
        ));
        self.world.machines = running;
        self.join(at, &file, REPLACE).unwrap();
        // The operator gives that cluster up.
        self.world.old.0.clear();
    }

    fn restore(&mut self) {
        let before = self.current_file();
        let (first, cluster_id) = (self.any_member(), self.new_name());
        let id = self.world.member_on(first).unwrap();
        // The disk may be lost, and the others may not answer.
        let [running, in_data] = [(); 2].map(|()| {
            if self.rng.random() {
                self.world.lines()
            } else {
                BTreeMap::new()
            }
        });
        let in_backup = self.any_file().members;
        let world = &mut self.world;
        let machine = &mut world.machines[first];
        let sources = MemberSources {
            id,
            listen: ([0; 4], 7000).into(),
            configured: machine.addresses.get(&Subject::Peer(id)).cloned(),
            running,
            in_data,
            known: machine.known.clone(),
            in_backup,
            copy: machine.copy.clone(),
        };
        let former = sources.choose(|peer| peer == line_at(&machine.host).peer);
        assert_eq!(former.own_peer, line_at(&machine.host).peer);
        machine.copy = former.new_copy.or(machine.copy.take());
        machine.data = Some((cluster_id.clone(), id));
        world.old = (
            std::mem::replace(&mut world.cluster_id, cluster_id),
            std::mem::take(&mut world.members),
        );
        world.former.clear();
        world.add_member(id, &former.own_peer, true);
        world.record_members();
        self.wanted.insert(first, true);

        if self.wanted.len() > 1 {
            let at = self.any_member();
            self.assert_no_guess(at, &before);
        }
        self.world.intended = Some(self.world.cluster_id.clone());
        let only_first = self.world.export(first);
        assert_eq!(
            self.join_via(&only_first, "join --replace").is_ok(),
            self.wanted.len() == 1,
            "the old cluster serves on"
        );
        let is_via = self.rng.random();
        for at in Vec::from_iter(self.wanted.keys().copied()) {
            let copy = self.world.machines[at].copy.clone().unwrap();
            if is_via && at == first {
                self.join_via(&copy, "join --replace").unwrap();
            } else if !is_via && at != first {
                self.replace_with_copy(at, &copy);
            }
        }
    }

    /// Begins or finishes the rotation of a token, or rotates the secret. Each attempt is made on another
    /// member.
    fn rotate(&mut self, credential: Credential) {
        let is_finish = self.valid[&credential].second.is_some();
        let before = self.valid[&credential].clone();
        while !self.try_to_rotate(credential, is_finish) {}
        let member = self.any_member();
        let after = self.world.machines[member].stored[&credential].clone();
        match (credential, is_finish) {
            (Credential::Secret, _) => {
                assert!(after.current != before.current && after.second.is_none())
            }
            (_, true) => assert_eq!(after, CredentialPair::new(&before.second.unwrap(), None)),
            (_, false) => assert!(after.current == before.current && after.second.is_some()),
        }
        self.valid.insert(credential, after);
    }

    /// Returns whether it was not interrupted.
    fn try_to_rotate(&mut self, credential: Credential, is_finish: bool) -> bool {
        let mut members = Vec::from_iter(self.wanted.keys().copied());
        let stored = |machine: usize| &self.world.machines[machine].stored[&credential];
        let states = members
            .iter()
            .map(|at| (*at as u64, Fingerprints::of(credential, stored(*at))))
            .collect();
        let own = stored(*members.choose(&mut self.rng).unwrap()).clone();
        let handed_out = members.iter().find_map(|at| stored(*at).second.clone());
        let holder = holder_of_new_token(credential, &own, &states);
        let pending = holder.and_then(|at| stored(at.try_into().unwrap()).second.clone());
        let fresh = pending.unwrap_or_else(|| self.new_secret());
        for round in rounds(credential, is_finish, &own, &states, &fresh).unwrap() {
            if let Some(token) = &handed_out
                && credential != Credential::Secret
            {
                assert!(
                    round.pair.values().any(|value| value == token),
                    "the new token is replaced"
                );
            }
            members.shuffle(&mut self.rng);
            for at in &members {
                let machine = &mut self.world.machines[*at];
                let copy = machine.copy.as_mut().unwrap();
                credential.set_in_file(copy, round.pair.clone());
                history::record(copy);
                machine.stored.insert(credential, round.pair.clone());
                if self.rng.random_bool(0.07) {
                    return false;
                }
                machine.running = Some(machine.stored.clone());
                self.assert_nothing_valid_is_refused(credential);
            }
        }
        true
    }

    fn assert_nothing_valid_is_refused(&self, credential: Credential) {
        let running = |at: &usize| &self.world.machines[*at].running.as_ref().unwrap()[&credential];
        let pairs = Vec::from_iter(self.wanted.keys().map(running));
        let valid = &self.valid[&credential];
        let presented = match credential {
            Credential::Secret => Vec::from_iter(pairs.iter().map(|pair| &pair.current)),
            _ => vec![valid.second.as_ref().unwrap_or(&valid.current)],
        };
        for value in presented {
            assert!(
                pairs
                    .iter()
                    .all(|pair| pair.values().any(|own| own == value)),
                "{credential:?} is refused"
            );
        }
    }

    /// This also renews certificates. It may be refused.
    fn join_with_any_file(&mut self) {
        let file = self.any_file();
        let machine = self.rng.random_range(0..self.world.machines.len());
        let _ = if self.rng.random() {
            self.join_via(&file, "join")
        } else {
            self.join(machine, &file, JoinRequest::default())
        };
    }

    fn act(&mut self) {
        let credential = *Credential::ALL.choose(&mut self.rng).unwrap();
        let action = self.rng.random_range(0..21);
        self.world.intended = None;
        println!("action {action}, {credential:?}");
        match action {
            0 | 1 | 10 if self.wanted.len() < 5 => self.add(),
            2 if self.wanted.len() > 2 => {
                let at = self.any_member();
                self.remove(at);
            }
            3 | 4 if self.wanted.len() > 1 => {
                let earlier = self.any_file();
                self.replace(&earlier);
            }
            5 => self.move_member(),
            6 | 7 => self.rotate(credential),
            8 => self.edit(credential),
            9 => self.restore(),
            11 | 12 => self.change_names(),
            13 => self.add_under_used_id(),
            14 if self.wanted.len() < 5 => {
                let at = self.rng.random_range(0..self.world.machines.len());
                self.bring_back(at);
            }
            15 if self.wanted.len() > 2 => {
                let at = self.any_member();
                self.remove(at);
                if self.rng.random_bool(0.7) {
                    self.rotate(credential);
                }
                self.bring_back(at);
            }
            16 if self.wanted.len() > 2 => self.restore_on_spare_machine(),
            _ => self.join_with_any_file(),
        }
    }

    fn assert_as_asked(&self) {
        let world = &self.world;
        assert_eq!(world.members.len(), self.wanted.len());
        for (at, is_voter) in &self.wanted {
            let machine = &world.machines[*at];
            let member = &world.members[&world.member_on(*at).unwrap()];
            assert_eq!(
                (&member.address, member.voter),
                (&line_at(&machine.host).peer, *is_voter)
            );
            assert!(machine.stored == self.valid && machine.running.as_ref() == Some(&self.valid));
            assert_eq!(machine.names, self.certified);
            for other in world.members.values().filter(|other| other.id != member.id) {
                let configured = machine.addresses.get(&Subject::Peer(other.id));
                assert!(
                    configured.is_none_or(|address| *address == other.address),
                    "{configured:?} overrides {other:?}"
                );
            }
        }
    }
}

#[test]
fn whatever_the_operator_does_the_cluster_is_as_asked() {
    let sequences = if common::seed::is_sampled() { 20 } else { 200 };
    let first = (common::seed::seed() % (1 << 32)) * sequences;
    // In this one, the names change back while a machine is removed.
    for seed in (first..first + sequences).chain([94_234]) {
        println!("sequence {seed}");
        let mut operator = Operator::with_new_cluster(seed);
        for _ in 0..ACTIONS {
            operator.act();
            operator.assert_as_asked();
        }
    }
}
