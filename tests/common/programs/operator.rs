//! An operator who follows the guide: a directory as the guide's examples have
//! it, and a shell that is given the guide's commands as they stand there.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use nix::unistd::Pid;

use crate::fixture::{self, Scratch, State, scratch};
use crate::node::{Launch, bare_node, reserved_address};
use crate::paths::{migrate_program, node_program};
use crate::{Run, client, finished};

/// A node that takes this long counts as hung.
const TIMEOUT: Duration = Duration::from_secs(60);
/// The parts of the guide's commands that are replaced, so that each test has its own port and
/// files. Nothing else differs.
const PORT: &str = "localhost:8080";
const LOG: &str = "/var/log/aspen/node.log";
const BACKUPS: &str = "/backup/aspen/";

/// `config.toml` and `data/node-1`, with the data of a legacy node that is
/// alone in its cluster.
pub struct Operator {
    root: Scratch,
    address: SocketAddr,
    /// What the legacy state machine holds.
    pub state: State,
}

impl Operator {
    pub fn new() -> Self {
        let fixture = fixture::one("golden", "alone-redb-2.6-clean");
        let root = scratch();
        for dir in ["data", "bin", "log", "backup"] {
            std::fs::create_dir(root.join(dir)).unwrap();
        }
        let found = fixture.unpack();
        let mut copy = Command::new("cp");
        copy.arg("-aT").arg(&*found).arg(root.join("data/node-1"));
        assert!(copy.status().unwrap().success());
        for program in [node_program(), migrate_program()] {
            let name = Path::new(program).file_name().unwrap();
            std::os::unix::fs::symlink(program, root.join("bin").join(name)).unwrap();
        }
        let address = reserved_address();
        let config = format!(
            "# config.toml\n[cluster]\n# Change from 'redb' to 'sqlite'\nstorage_backend = \"redb\"\n\n\
             [http]\nlisten = \"{address}\"\n\n[log]\nfile = \"{}\"\n",
            root.join("log/node.log").display()
        );
        std::fs::write(root.join("config.toml"), config).unwrap();
        Self {
            root,
            address,
            state: fixture.manifest.state.unwrap(),
        }
    }

    /// Where the API is once a node runs.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.root.join(name)
    }

    pub fn data(&self) -> PathBuf {
        self.path("data/node-1")
    }

    /// `aspen-node --config config.toml`, as the guide starts it.
    pub fn launch(&self) -> Launch {
        bare_node()
            .arguments(["--config", "config.toml"])
            .cwd(&self.root)
    }

    /// Has a shell run a command of the guide in the directory above `data`.
    pub fn run(&self, command: &str) -> Run {
        let port = format!("localhost:{}", self.address.port());
        let log = self.path("log/node.log").display().to_string();
        let here = command.replace(PORT, &port).replace(LOG, &log);
        let here = here.replace(BACKUPS, "backup/");
        let programs = [
            &self.path("bin").display().to_string(),
            &std::env::var("PATH").unwrap(),
        ];
        let mut shell = Command::new("bash");
        shell.args(["-c", &here]).current_dir(&*self.root);
        shell.env("PATH", programs.map(String::as_str).join(":"));
        // Ignore the user's ~/.curlrc and ~/.sqliterc.
        shell.env("HOME", "/nonexistent");
        finished(&shell.output().unwrap())
    }

    /// Runs a command that must succeed, and returns its standard output.
    pub fn run_ok(&self, command: &str) -> String {
        let run = self.run(command);
        assert_eq!(run.code, 0, "{command}: {run:?}");
        run.out
    }

    /// Runs a `curl` of the guide. If curl is not installed, sends the same request directly.
    pub fn curl(&self, command: &str, method: &str, target: &str, body: &str) -> String {
        if crate::find("curl").is_some() {
            return self.run_ok(command);
        }
        assert!(!crate::all_tests_required(), "this needs curl");
        let body = (!body.is_empty()).then(|| serde_json::from_str(body).unwrap());
        client::send_request(self.address, method, target, body.as_ref()).body
    }

    /// `curl http://localhost:8080/health`, once the node is well.
    pub fn health(&self) -> String {
        client::healthy(self.address);
        self.curl("curl -s http://localhost:8080/health", "GET", "/health", "")
    }

    /// Whether `ps -p` finds no such process, or the kernel where there is no `ps`.
    pub fn process_is_gone(&self, pid: Pid) -> bool {
        if crate::find("ps").is_some() {
            return self.run(&format!("ps -p {pid}")).code == 1;
        }
        assert!(!crate::all_tests_required(), "this needs ps");
        nix::sys::signal::kill(pid, None).is_err()
    }

    /// What `tail -f` shows in the end: waits until the log has `line`.
    pub fn wait_for_log_line(&self, line: &str) {
        let since = Instant::now();
        loop {
            let log = std::fs::read_to_string(self.path("log/node.log")).unwrap_or_default();
            if log.contains(line) {
                return;
            }
            assert!(since.elapsed() < TIMEOUT, "no {line:?} in {log}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Runs the guide's `sed` that changes the backend.
    pub fn set_backend(&self, from: &str, to: &str) {
        self.run_ok(&format!(
            r#"sed -i 's/storage_backend = "{from}"/storage_backend = "{to}"/' config.toml"#
        ));
        let config = std::fs::read_to_string(self.path("config.toml")).unwrap();
        assert!(
            config.contains(&format!("storage_backend = \"{to}\"")),
            "{config}"
        );
    }
}

/// A printed `command`, with the response to its question if it asks one.
pub fn confirmed(command: &str) -> String {
    let command = command.trim();
    if command.starts_with("aspenctl repair ") || command.contains(" --replace") {
        return format!("{command} --yes");
    }
    command.to_owned()
}

/// Runs the `mv` command from the error `message`, which moves the write-ahead log away.
pub fn move_wal_away(message: &str) {
    let command = message.split_once("mv -n ").map(|(_, rest)| rest);
    let command = command
        .and_then(|rest| rest.split_once(';'))
        .expect(message)
        .0;
    assert!(command.contains("-wal"), "{message}");
    let command = format!("mv -n {command}");
    let moved = Command::new("sh").args(["-c", &command]).status();
    assert!(moved.unwrap().success());
}
