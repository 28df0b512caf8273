//! Machines with a real systemd, for tests. `rig.sh` beside this boots them;
//! here they become values that are gone when dropped.

pub mod cluster;
pub mod node;

use crate::paths::target_dir;
use crate::skip;
use nix::sched::{CloneFlags, unshare};
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/rig/rig.sh");
/// The name of a machine that is the only one.
const NAME: &str = "node";

/// A test's right to boot machines. They are in a directory of the test's own, so tests run side by
/// side.
struct Site {
    /// Removes the machines when its input ends, which it also does if the test is killed.
    cleaner: Child,
}

impl Site {
    /// `None`, after a [`skip`], where there can be no machines.
    fn open() -> Option<Arc<Self>> {
        let need = rig(&["need"]).output().unwrap();
        if !need.status.success() {
            text(&need.stdout).lines().for_each(skip);
            return None;
        }
        // Build the root now: a test's own network namespace cannot reach a mirror.
        ok(&mut rig(&["root"]));
        let mut cleaner = rig(&["guard"]);
        cleaner.process_group(0).stdin(Stdio::piped());
        let cleaner = cleaner.spawn().unwrap();
        Some(Arc::new(Self { cleaner }))
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        // This closes its input first.
        let _ = self.cleaner.wait();
    }
}

/// A network that reaches machines and the test, and nobody else.
///
/// It is a namespace of the thread that made it, and of the threads and processes
/// that this one starts; nothing has to be removed afterwards.
pub struct Network(Arc<Site>);

impl Network {
    /// Runs a test in a network of its own; not at all where there can be no machines.
    pub fn run(test: impl FnOnce(&Self) + Send) {
        let Some(site) = Site::open() else {
            return;
        };
        std::thread::scope(|scope| {
            let inside = scope.spawn(|| {
                unshare(CloneFlags::CLONE_NEWNET).unwrap();
                ok(&mut rig(&["bridge"]));
                test(&Self(site));
            });
            if let Err(panic) = inside.join() {
                std::panic::resume_unwind(panic);
            }
        });
    }

    /// Boots a machine that is reached at `address`, in 10.0.0.0/24.
    pub fn boot(&self, name: &str, address: Ipv4Addr, programs: &[&str]) -> Machine {
        self.boot_with(name, address, &Part::programs(programs))
    }

    pub fn boot_with(&self, name: &str, address: Ipv4Addr, parts: &[Part<'_>]) -> Machine {
        Machine::new(name, Some(address), parts, Arc::clone(&self.0))
    }
}

/// What a machine has from its first boot on.
pub enum Part<'a> {
    /// This Debian package is installed.
    Package(&'a Path),
    /// A file of the host, read-only, and its path in the machine.
    File(&'a Path, String),
}

impl<'a> Part<'a> {
    fn programs(programs: &[&'a str]) -> Vec<Self> {
        let in_usr_bin = |path: &'a Path| {
            let name = path.file_name().unwrap().display();
            Self::File(path, format!("/usr/bin/{name}"))
        };
        programs
            .iter()
            .copied()
            .map(Path::new)
            .map(in_usr_bin)
            .collect()
    }
}

/// A machine that has booted.
pub struct Machine {
    name: String,
    arguments: Vec<String>,
    _site: Arc<Site>,
}

impl Machine {
    /// Boots a machine in which each of `programs` is `/usr/bin/` and its name;
    /// `None` where there can be none.
    pub fn boot(programs: &[&str]) -> Option<Self> {
        Self::boot_with(&Part::programs(programs))
    }

    pub fn boot_with(parts: &[Part<'_>]) -> Option<Self> {
        Some(Self::new(NAME, None, parts, Site::open()?))
    }

    fn new(name: &str, address: Option<Ipv4Addr>, parts: &[Part<'_>], site: Arc<Site>) -> Self {
        let mut arguments = Vec::from_iter(address.map(|address| format!("--address={address}")));
        for part in parts {
            match part {
                Part::Package(package) => {
                    ok(rig(&["clone", name]).arg(package));
                }
                Part::File(file, to) => {
                    arguments.push(format!("--bind-ro={}:{to}", file.display()))
                }
            }
        }
        let machine = Self {
            name: name.to_owned(),
            arguments,
            _site: site,
        };
        machine.start();
        machine
    }

    fn start(&self) {
        ok(rig(&["boot", &self.name]).args(&self.arguments));
    }

    /// Gives it another address, such as `fd00::1/64`, until it boots again.
    pub fn add_address(&self, address: &str) {
        ok(&mut rig(&["address", &self.name, address]));
    }

    pub fn remove_address(&self, address: &str) {
        ok(&mut rig(&["address", &self.name, address, "delete"]));
    }

    /// Runs `test` while a firewall drops what other machines send to `port`. Needs `nft`.
    pub fn with_closed_port(&self, port: u16, test: impl FnOnce()) {
        ok(&mut rig(&["close", &self.name, &port.to_string()]));
        test();
        ok(&mut rig(&["close", &self.name]));
    }

    /// Shuts down in order and boots again.
    pub fn reboot(&self) {
        ok(&mut rig(&["off", &self.name]));
        self.start();
    }

    /// Cuts the power, losing what was not synced, and boots again.
    pub fn cut_power(&self) {
        ok(&mut rig(&["cut", &self.name]));
        self.start();
    }

    /// Runs a shell script that goes on for ever, and cuts the power when it has
    /// printed so many lines; boots again, and returns all lines that it printed.
    pub fn cut_power_during(&self, script: &str, lines: usize) -> Vec<String> {
        let mut command = self.command(script);
        let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
        let printed = BufReader::new(child.stdout.take().unwrap());
        let mut printed = printed.lines().map_while(Result::ok);
        let mut seen: Vec<_> = printed.by_ref().take(lines).collect();
        assert_eq!(seen.len(), lines, "{script} ended");
        ok(&mut rig(&["cut", &self.name]));
        seen.extend(printed);
        child.wait().unwrap();
        self.start();
        seen
    }

    /// Runs a shell script in the machine, as root.
    pub fn run(&self, script: &str) -> Output {
        self.command(script).output().unwrap()
    }

    /// Runs a shell script that must succeed, and returns what it printed, trimmed.
    pub fn ok(&self, script: &str) -> String {
        ok(&mut self.command(script))
    }

    fn command(&self, script: &str) -> Command {
        rig(&["exec", &self.name, "sh", "-euc", script])
    }

    /// Writes a file in the machine, as root; the mode is 0644.
    pub fn write(&self, path: &str, content: impl AsRef<[u8]>) {
        let script = format!("mkdir -p \"$(dirname {path})\"; cat >{path}");
        let mut command = self.command(&script);
        let mut child = command.stdin(Stdio::piped()).spawn().unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(content.as_ref())
            .unwrap();
        assert!(child.wait().unwrap().success(), "writing {path}");
    }

    /// Waits until a shell script succeeds. Nothing is measured: the bound only
    /// turns a hang into a failure, and says what the service was doing.
    pub fn wait_until(&self, script: &str) {
        for _ in 0..1800 {
            if self.run(script).status.success() {
                return;
            }
            std::thread::sleep(std::time::Duration::from_millis(100));
        }
        let last = self.run(&format!("exec 2>&1\n{script}"));
        let state = self.run("systemctl --no-pager --full status aspen-node; ls -l /var/lib/aspen");
        panic!(
            "never came true: {script}\n{}{}",
            text(&last.stdout),
            text(&state.stdout)
        );
    }

    /// The journal's entries that match, oldest first, each one JSON object.
    pub fn journal(&self, matches: &str) -> Vec<serde_json::Value> {
        // `--sync` waits until all earlier messages are in the journal.
        let lines = self.ok(&format!(
            "journalctl --sync; journalctl -q -b -o json {matches}"
        ));
        lines
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect()
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // While a test panics, a second panic would hide its message.
        let cleaned = rig(&["clean", &self.name]).status();
        assert!(std::thread::panicking() || cleaned.is_ok_and(|status| status.success()));
    }
}

/// The shell command that runs a command in a machine. The machine's name must follow it.
pub fn exec_prefix() -> String {
    format!(
        "CARGO_TARGET_DIR='{}' ASPEN_TEST_SITE={} '{SCRIPT}' exec",
        target_dir().display(),
        std::process::id()
    )
}

fn rig(arguments: &[&str]) -> Command {
    let mut command = Command::new(SCRIPT);
    command.args(arguments).stdin(Stdio::null());
    command.env("CARGO_TARGET_DIR", target_dir());
    command.env("ASPEN_TEST_SITE", std::process::id().to_string());
    command
}

/// Runs a command that must succeed, and returns what it printed, trimmed.
fn ok(command: &mut Command) -> String {
    let Output {
        status,
        stdout,
        stderr,
    } = command.output().unwrap();
    let (stdout, stderr) = (text(&stdout), text(&stderr));
    assert!(status.success(), "{command:?}: {status}\n{stdout}{stderr}");
    stdout.trim().to_owned()
}

/// Output as text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
