//! In each state and after each ordinary mishap, an operator who does only what the node prints ends
//! with a node that serves every acknowledged write.

use std::path::PathBuf;

use common::disk::{Disk, is_root};
use common::some;

use super::*;

const LOG: &str = "raft-log.redb";
/// The first attempt has lacked space.
const FAILED: &str = "convert state-machine.redb";

/// A legacy node on a small disk, and its settings.
struct Site {
    dir: PathBuf,
    hold: Hold,
    backend: &'static str,
    backup: &'static str,
    /// The configuration, and what the operator has put aside.
    elsewhere: Scratch,
    disk: Disk,
}

impl Site {
    fn new(state: &str) -> Self {
        let disk = Disk::tmpfs(160 << 20);
        let site = Self {
            dir: disk.path().join("data"),
            hold: Hold::at(state),
            backend: "sqlite",
            backup: "auto",
            elsewhere: fixture::scratch(),
            disk,
        };
        std::fs::create_dir(&site.dir).unwrap();
        site.put_legacy_files();
        site
    }

    fn put_legacy_files(&self) {
        let unpacked = legacy().unpack();
        for name in [R, LOG] {
            let _ = std::fs::remove_file(self.dir.join(name));
            std::fs::copy(unpacked.join(name), self.dir.join(name)).unwrap();
        }
    }

    fn configure(&self) -> PathBuf {
        let (
            file,
            Self {
                backend, backup, ..
            },
        ) = (self.elsewhere.join("config.toml"), self);
        let text =
            format!("[cluster]\nstorage_backend = '{backend}'\n[migration]\nbackup = '{backup}'\n");
        std::fs::write(&file, text).unwrap();
        file
    }

    /// The node, or the last words of its start.
    fn start(&self) -> Result<(Node, SocketAddr), String> {
        let mut node = launch(&self.dir, &self.hold)
            .config(&self.configure())
            .start();
        while let Some(message) = node.next_notification() {
            if message.contains("READY=1") {
                let (_, address) = message.trim_end().rsplit_once("://").unwrap();
                return Ok((node, address.parse().unwrap()));
            }
        }
        Err(node.end().log.rsplit("ERROR").next().unwrap().to_owned())
    }

    fn stop(&self, mut node: Node) {
        let is_filled = self.disk.free() == 0;
        node.signal(Signal::SIGTERM);
        node.wait_for_notification("STOPPING=1");
        self.hold.release();
        let ended = node.end();
        // Another program has left no byte, so the Raft log may lack the space to be closed.
        if !(is_filled && ended.log.contains("before the node stops; free some space")) {
            ended.with(0);
        }
    }

    fn follow(&mut self, advice: &str) {
        if let Some(bytes) = needed(advice) {
            self.disk.leave_free(bytes + (64 << 10));
        } else if advice.contains("free some space") {
            self.disk.free_up();
        } else if advice.contains("Let it finish: set storage_backend = \"sqlite\"") {
            self.backend = "sqlite";
        } else if advice.contains("Put that log back") {
            std::fs::copy(self.elsewhere.join(LOG), self.dir.join(LOG)).unwrap();
        } else {
            assert!(advice.contains("wait-migration --retry"), "{advice}");
        }
    }

    /// Starts the node if need be, and follows its advice until the migration is done or given up.
    fn settle(&mut self, mut running: Option<(Node, SocketAddr)>) -> (Node, SocketAddr) {
        self.hold.release();
        let mut said = Vec::new();
        while said.len() < 4 {
            let advice = match running.take().map_or_else(|| self.start(), Ok) {
                Err(advice) => advice,
                Ok(serving) if self.backend == "redb" => return serving,
                Ok(serving) => match ctl_at(serving.1, "wait-migration --retry") {
                    waited if waited.code == 0 => return serving,
                    waited => {
                        running = Some(serving);
                        waited.err
                    }
                },
            };
            self.follow(&advice);
            said.push(advice);
        }
        panic!("a dead end: {said:#?}");
    }
}

fn needed(advice: &str) -> Option<u64> {
    let (before, _) = advice.split_once(" bytes are needed")?;
    before.rsplit(' ').next()?.parse().ok()
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Mishap {
    FullDisk,
    RestartOnFullDisk,
    KillOnFullDisk,
    GivingUpOnFullDisk,
    /// `sqlite3 state-machine.db` makes the file if it is missing.
    LookWithSqlite,
    LegacyFilesPutBack,
}

#[test(slow)]
fn the_advice_leads_out_of_every_mishap_in_every_state() {
    use Mishap::*;
    if !is_root("the ways out of a live migration") {
        return;
    }
    let mishaps = [
        FullDisk,
        RestartOnFullDisk,
        KillOnFullDisk,
        GivingUpOnFullDisk,
        LookWithSqlite,
        LegacyFilesPutBack,
    ];
    let states = [FAILED, COPY, VERIFY, PUBLISH, CATCH_UP, SYNC];
    let mut cases = states.map(|state| mishaps.map(|it| (state, it))).concat();
    // A stop after the switch finishes the migration, so these are ordinary rollbacks.
    cases.retain(|case| !matches!(case, (SYNC, GivingUpOnFullDisk | LegacyFilesPutBack)));
    some(
        4,
        &cases,
        |case| format!("{case:?}"),
        |&(state, mishap)| {
            let mut site = Site::new(FAILED);
            let (node, address) = site.start().unwrap();
            change(address);
            site.hold.run_to(state);
            put(address, "later", &"y".repeat(500_000));
            if state == FAILED || !matches!(mishap, LookWithSqlite | LegacyFilesPutBack) {
                site.disk.fill();
            }
            if state == FAILED {
                site.hold.release();
                assert_eq!(ctl_at(address, "wait-migration").code, 75);
            }
            let mut running = None;
            match mishap {
                FullDisk | LookWithSqlite => running = Some((node, address)),
                KillOnFullDisk => {
                    node.signal(Signal::SIGKILL);
                    node.end().killed();
                }
                _ => site.stop(node),
            }
            match mishap {
                GivingUpOnFullDisk => site.backend = "redb",
                LookWithSqlite => drop(std::fs::File::create_new(site.dir.join(S))),
                LegacyFilesPutBack => {
                    site.disk.free_up();
                    std::fs::copy(site.dir.join(LOG), site.elsewhere.join(LOG)).unwrap();
                    site.put_legacy_files();
                }
                _ => {}
            }
            let (node, address) = site.settle(running);
            assert_changed(address);
            assert_eq!(value(address, "later").unwrap().len(), 500_000);
            site.disk.free_up();
            let write =
                || send_request(address, "PUT", "/api/kv/last", Some(&json!({"value": ""})));
            until(write, |response| response.status == 200);
            node.stop().with(0);
            assert!(!site.dir.join(MARKER).exists());
        },
    );
}

/// Regression: the replay's transactions needed more than the reserve, so every start failed.
#[test(slow)]
fn a_node_that_scattered_updates_have_filled_stops_and_starts() {
    if !is_root("a live migration that fills its disk") {
        return;
    }
    let mut site = Site::new(FAILED);
    let (node, address) = site.start().unwrap();
    let set = |keys: &mut dyn Iterator<Item = u32>, value: &str| {
        let pairs =
            Value::from_iter(keys.map(|n| json!({"key": format!("{n:05}"), "value": value})));
        common::client::request_with_retry(
            address,
            "POST",
            "/api/kv",
            Some(&json!({ "set": pairs })),
        )
    };
    // One row for each page, and then a small change of each.
    for value in [&"x".repeat(2_100), "small"] {
        for first in (0..6_000).step_by(100) {
            assert_eq!(set(&mut (first..first + 100), value).status, 200);
        }
    }
    site.disk.leave_free(4 << 20);
    let refused = until(|| set(&mut (0..1), "small"), |it| it.status == 507).body;
    assert!(
        refused.contains("frees nothing") && !refused.contains("compact"),
        "{refused}"
    );
    site.stop(node);
    let running = site.start().unwrap();
    assert_eq!(value(running.1, "05999").as_deref(), Some("small"));
    let (_node, address) = site.settle(Some(running));
    assert_eq!(value(address, "05999").as_deref(), Some("small"));
}

/// Regression: the dry run left out the new writes, so the operator had to guess their size.
#[test(slow)]
fn the_space_that_the_dry_run_asks_for_is_enough_to_give_up() {
    if !is_root("giving up a live migration with many new writes") {
        return;
    }
    let mut site = Site::new(FAILED);
    let (node, address) = site.start().unwrap();
    // redb rounds such a value up to twice its size.
    let large = "x".repeat(132_000);
    for n in 0..200 {
        put(address, &format!("new-{n}"), &large);
    }
    site.disk.leave_free(4 << 20);
    site.backend = "redb";
    let dry_run = || {
        let launch = node_on(&site.dir).config(&site.configure());
        launch.arguments(["--dry-run"]).start().end().with(75).log
    };
    let advice = dry_run();
    let bytes = needed(&advice).expect(&advice);
    for (free, is_enough) in [(bytes - (1 << 20), false), (bytes + (64 << 10), true)] {
        site.disk.leave_free(free);
        assert_eq!(needed(&dry_run()).is_none(), is_enough);
    }
    site.stop(node);
    let (_node, address) = site.start().unwrap();
    assert_eq!(value(address, "new-199"), Some(large));
}

#[test(slow)]
fn a_retry_takes_the_setting_that_the_failure_has_advised() {
    if !is_root("a live migration without room for its backup") {
        return;
    }
    let mut site = Site::new(FAILED);
    site.backup = "copy";
    let (_node, address) = site.start().unwrap();
    site.disk.leave_free(16 << 20);
    site.hold.release();
    let advice = ctl_at(address, "wait-migration").err;
    assert!(
        advice.contains("or set migration.backup = \"link\""),
        "{advice}"
    );
    site.disk.leave_free(needed(&advice).unwrap() - (64 << 10));
    site.backup = "link";
    site.configure();
    assert_eq!(ctl_at(address, "wait-migration --retry").code, 0);
}

/// Regression: the node served the legacy files without the new writes, and said nothing.
#[test(slow)]
fn legacy_files_that_were_put_back_are_served_only_after_the_printed_command() {
    for state in [COPY, CATCH_UP] {
        let (dir, old) = (legacy().unpack(), legacy().unpack());
        let (hold, node, _) = changed(&dir);
        hold.run_to(state);
        node.signal(Signal::SIGKILL);
        node.end().killed();
        for name in [R, LOG] {
            let _ = std::fs::remove_file(dir.join(name));
            std::fs::copy(old.join(name), dir.join(name)).unwrap();
        }
        let log = node_on(&dir).start().end().with(65).log;
        let (_, command) = log.split_once("give these writes up: ").unwrap();
        assert!(
            Command::new("sh")
                .args(["-c", command])
                .status()
                .unwrap()
                .success()
        );
        let mut node = node_on(&dir).start();
        assert!(value(node.ready(), OLD_KEY).is_some());
    }
}

/// Regression: with few entries, the empty node became a voter, and writes stopped until the switch.
#[test(slow)]
fn a_new_member_is_a_learner_until_it_has_the_data() {
    let (dirs, hold) = ([(); 2].map(|()| fixture::scratch()), Hold::at(COPY));
    let [own, peer] = [(); 2].map(|()| common::node::reserved_address().to_string());
    let first = || launch(&dirs[0], &hold).env("ASPEN_CLUSTER__PEER_LISTEN", &own);
    let mut node = first().env("ASPEN_STORAGE_BACKEND", "redb").start();
    let address = node.ready();
    (0..2).for_each(|_| change(address));
    eventually("a purge", || status(address)["last_purged"].is_u64());
    node.stop().with(0);
    let second = node_on(&dirs[1])
        .env("ASPEN_NODE_ID", "2")
        .env("ASPEN_CLUSTER__JOIN", "true");
    let mut nodes = [
        first().start(),
        second.env("ASPEN_CLUSTER__PEER_LISTEN", &peer).start(),
    ];
    let [address, newcomer] = nodes.each_mut().map(Node::ready);
    let alone = ctl_at(newcomer, "status").out;
    assert!(
        alone.contains("cluster.join") && !alone.contains("members add"),
        "{alone}"
    );

    let member = json!({"id": 2, "peer": peer, "role": "voter"});
    let added = send_request(address, "POST", "/admin/members", Some(&member));
    assert!(
        added.body.contains("is a learner") && added.body.contains("wait-migration"),
        "{added:?}"
    );
    put(address, "meanwhile", "taken");
    hold.release();
    assert_eq!(ctl_at(address, &format!("members add 2 {peer}")).code, 0);
    assert_changed(newcomer);
}

/// Regression: it said "no node answers".
#[test(slow)]
fn a_timeout_of_long_work_is_not_taken_for_a_dead_node() {
    let (dir, hold) = (fixture::scratch(), Hold::at(""));
    let mut node = launch(&dir, &hold).start();
    let address = node.ready();
    let copy = aspen::DataDir::new(&*dir).copy_path();
    hold.move_to(&format!("create {}", copy.file_name().unwrap().display()));
    let said = ctl(&format!("--endpoint={address} --timeout=8 compact")).err;
    assert!(
        said.contains("larger --timeout") && !said.contains("no node answers"),
        "{said}"
    );
}
