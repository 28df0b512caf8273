//! `aspenctl` beside `etcdctl` and `etcdutl`. Each time is from the start of a process to its exit.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Instant;

use serde::Deserialize;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::{Child, Command};

use super::calls::writes;
use super::laps::Laps;
use super::operations::Case;
use crate::common::{Result, sync_disks};
use crate::data::{PREFIX, Pair, Shape};
use crate::load::fill_by_steps;
use crate::server::{Peer, Server};
use crate::{Bench, find};

/// The distance between the keys of an import, which is not sorted: a prime.
const IMPORT_STEP: u64 = 7_919;
/// The job of a lock. If two of them overlap, the file shows it.
const JOB: &str = "echo begin >>jobs; echo end >>jobs";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Task {
    Get,
    Put,
    Lock,
    LockInTurn,
    Watch,
    List,
    Count,
    Export,
    Import,
    DeletePrefix,
    Backup,
    Verify,
    Restore,
}

pub(super) async fn time(
    bench: &Bench,
    server: &Server,
    task: Task,
    case: Case<'_>,
) -> Result<f64> {
    let tools = Tools {
        aspenctl: bench.programs.node.with_file_name("aspenctl"),
        server,
        dir: bench.empty_dir("files")?,
    };
    let shape = case.shape();
    match task {
        Task::Get => tools.get(shape.value_bytes).await,
        Task::Put => tools.put(shape.value_bytes).await,
        Task::Lock => tools.lock().await,
        Task::LockInTurn => tools.lock_in_turn(case.amount).await,
        Task::Watch => tools.watch(shape).await,
        Task::List => tools.list(shape).await,
        Task::Count => tools.count(shape.keys).await,
        Task::Export => tools.export(shape).await,
        Task::Import => tools.import(shape).await,
        Task::DeletePrefix => tools.delete_prefix().await,
        Task::Backup => {
            let seconds = tools.back_up().await?;
            tools.verify("backup.db", shape).await?;
            Ok(seconds)
        }
        Task::Verify => {
            tools.back_up().await?;
            tools.verify("backup.db", shape).await
        }
        Task::Restore => tools.restore(shape).await,
    }
}

/// The tools of one system. They run in `dir`, which is empty at first.
struct Tools<'a> {
    aspenctl: PathBuf,
    server: &'a Server,
    dir: PathBuf,
}

impl Tools<'_> {
    fn is_etcd(&self) -> bool {
        self.server.peer == Peer::Etcd
    }

    fn command(&self, etcd_tool: &str) -> Result<Command> {
        let mut command = match self.is_etcd() {
            true => {
                Command::new(find(etcd_tool).ok_or(format!("there is no {etcd_tool} in PATH"))?)
            }
            false => Command::new(&self.aspenctl),
        };
        // The caller's settings must not affect the command.
        command
            .env_clear()
            .current_dir(&self.dir)
            .kill_on_drop(true);
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        Ok(command)
    }

    /// A command that asks the server, with Aspen's arguments or with etcd's.
    fn online(&self, aspen: &[&str], etcd: &[&str]) -> Result<Command> {
        let (mut command, url) = (self.command("etcdctl")?, self.server.api.url());
        match self.is_etcd() {
            true => command
                .args(["--endpoints", &url, "--command-timeout=300s"])
                .args(etcd),
            false => command.args(["--endpoint", &url]).args(aspen),
        };
        Ok(command)
    }

    /// A command that works on files.
    fn offline(&self, aspen: &[&str], etcd: &[&str]) -> Result<Command> {
        let mut command = self.command("etcdutl")?;
        command.args(if self.is_etcd() { etcd } else { aspen });
        Ok(command)
    }

    async fn put_from(&self, key: &str, file: &Path) -> Result<()> {
        let mut command = self.online(&["put", key, "-"], &["put", key])?;
        command.stdin(File::open(file)?);
        run(command).await.map(drop)
    }

    async fn require(&self, Pair { key, value }: &Pair) -> Result<()> {
        let get = self.online(&["get", key], &["get", key, "--print-value-only"])?;
        check(
            run(get).await?.output.trim_end() == value,
            "a get has another value",
        )
    }

    async fn get(&self, value_bytes: usize) -> Result<f64> {
        let (pair, file) = (&writes(1, value_bytes)[0][0], self.dir.join("value"));
        std::fs::write(&file, &pair.value)?;
        self.put_from(&pair.key, &file).await?;
        let mut laps = Laps::new();
        for _ in &mut laps {
            self.require(pair).await?;
        }
        Ok(laps.seconds_each())
    }

    async fn put(&self, value_bytes: usize) -> Result<f64> {
        let pairs = writes(1, value_bytes).concat();
        let file = |lap: usize| self.dir.join((lap % pairs.len()).to_string());
        for (n, pair) in pairs.iter().enumerate() {
            std::fs::write(file(n), &pair.value)?;
        }
        sync_disks();
        let mut laps = Laps::new();
        for lap in &mut laps {
            self.put_from(&pairs[lap % pairs.len()].key, &file(lap))
                .await?;
        }
        let seconds = laps.seconds_each();
        self.require(&pairs[laps.latest() % pairs.len()]).await?;
        Ok(seconds)
    }

    fn start_job(&self) -> Result<Child> {
        let words = ["lock", "lock", "--", "/bin/sh", "-c", JOB];
        Ok(self.online(&words, &words)?.spawn()?)
    }

    fn require_jobs(&self, count: usize) -> Result<()> {
        let jobs = std::fs::read_to_string(self.dir.join("jobs"))?;
        check(
            jobs == "begin\nend\n".repeat(count),
            "the jobs have not run one after the other",
        )
    }

    async fn lock(&self) -> Result<f64> {
        let mut laps = Laps::new();
        for _ in &mut laps {
            output_of(self.start_job()?).await?;
        }
        let seconds = laps.seconds_each();
        self.require_jobs(laps.latest() + 1)?;
        Ok(seconds)
    }

    /// Starts all waiters at once, and waits for the last one.
    async fn lock_in_turn(&self, waiters: u64) -> Result<f64> {
        let began = Instant::now();
        let jobs: Result<Vec<Child>> = (0..waiters).map(|_| self.start_job()).collect();
        for job in jobs? {
            output_of(job).await?;
        }
        let seconds = began.elapsed().as_secs_f64();
        self.require_jobs(waiters as usize)?;
        Ok(seconds)
    }

    /// Until the command has printed the put of every key.
    async fn watch(&self, shape: Shape) -> Result<f64> {
        let aspen = ["watch", PREFIX, "--after=0"];
        let mut command = self.online(&aspen, &["watch", "--prefix", PREFIX, "--rev=1"])?;
        let (began, mut watch) = (Instant::now(), command.stderr(Stdio::inherit()).spawn()?);
        let mut output = BufReader::new(watch.stdout.take().ok_or("no pipe")?);
        // Aspen prints the index, the kind, the key and the value in one line, etcd the last three in three.
        let (lines, fields) = if self.is_etcd() { (3, 3) } else { (1, 4) };
        let mut text = String::new();
        for _ in 0..shape.keys * lines {
            check(
                output.read_line(&mut text).await? > 0,
                "the watch has ended",
            )?;
        }
        let seconds = began.elapsed().as_secs_f64();
        watch.kill().await?;
        let mut pairs = pairs_in(&text, fields);
        pairs.sort_by(|a, b| a.key.cmp(&b.key));
        shape.check_all(pairs)?;
        Ok(seconds)
    }

    async fn list(&self, shape: Shape) -> Result<f64> {
        let done = run(self.online(&["list", PREFIX], &["get", "--prefix", PREFIX])?).await?;
        shape.check_all(pairs_in(&done.output, 2))?;
        Ok(done.seconds)
    }

    async fn require_count(&self, keys: u64) -> Result<()> {
        let etcd = ["get", "--prefix", PREFIX, "--count-only", "-w", "fields"];
        let done = run(self.online(&["list", "--count", PREFIX], &etcd)?).await?;
        let count = done.output.split_whitespace().next_back();
        check(
            count == Some(keys.to_string().as_str()),
            "the number of keys is wrong",
        )
    }

    async fn count(&self, keys: u64) -> Result<f64> {
        let mut laps = Laps::new();
        for _ in &mut laps {
            self.require_count(keys).await?;
        }
        Ok(laps.seconds_each())
    }

    async fn export(&self, shape: Shape) -> Result<f64> {
        #[derive(Deserialize)]
        struct EtcdExport {
            /// In base64.
            kvs: Vec<Pair>,
        }

        let file = self.dir.join("export");
        let mut command = self.online(
            &["export", "export"],
            &["get", "", "--prefix", "-w", "json"],
        )?;
        if self.is_etcd() {
            command.stdout(File::create(&file)?);
        }
        let seconds = run(command).await?.seconds;
        let text = std::fs::read_to_string(file)?;
        if self.is_etcd() {
            let EtcdExport { kvs } = serde_json::from_str(&text)?;
            let is_whole = |pair: &&Pair| pair.value.len() == shape.value_bytes.div_ceil(3) * 4;
            check(
                kvs.iter().filter(is_whole).count() as u64 == shape.keys,
                "keys are missing",
            )?;
        } else {
            let pairs: serde_json::Result<Vec<Pair>> =
                text.lines().map(serde_json::from_str).collect();
            shape.check_all(pairs?)?;
        }
        Ok(seconds)
    }

    /// etcd has no such command, so it gets the bulk load, which reads no file.
    async fn import(&self, shape: Shape) -> Result<f64> {
        let seconds = if self.is_etcd() {
            shape.keys as f64 / fill_by_steps(self.server, shape, IMPORT_STEP).await?
        } else {
            let mut file = BufWriter::new(File::create(self.dir.join("import"))?);
            for n in 0..shape.keys {
                serde_json::to_writer(&mut file, &shape.pair(n * IMPORT_STEP % shape.keys, 0))?;
                writeln!(file)?;
            }
            file.into_inner()?.sync_all()?;
            run(self.online(&["import", "import"], &[])?).await?.seconds
        };
        self.list(shape).await?;
        Ok(seconds)
    }

    async fn delete_prefix(&self) -> Result<f64> {
        let command = self.online(
            &["delete", "--prefix", PREFIX],
            &["del", "--prefix", PREFIX],
        )?;
        let seconds = run(command).await?.seconds;
        self.require_count(0).await?;
        Ok(seconds)
    }

    async fn back_up(&self) -> Result<f64> {
        let command = self.online(&["backup", "backup.db"], &["snapshot", "save", "backup.db"])?;
        Ok(run(command).await?.seconds)
    }

    async fn verify(&self, file: &str, shape: Shape) -> Result<f64> {
        let command = self.offline(
            &["verify", file, "--json"],
            &["snapshot", "status", file, "-w", "json"],
        )?;
        let done = run(command).await?;
        let report: Value = serde_json::from_str(&done.output)?;
        let has_all = match self.is_etcd() {
            // etcd counts its own records too.
            true => report["totalKey"].as_u64() >= Some(shape.keys),
            false => report["keys"] == shape.keys,
        };
        check(has_all, "the file lacks keys")?;
        Ok(done.seconds)
    }

    async fn restore(&self, shape: Shape) -> Result<f64> {
        self.back_up().await?;
        let aspen = [
            "restore",
            "--from=backup.db",
            "--data-dir=restored",
            "--node-id=1",
        ];
        let etcd = ["snapshot", "restore", "backup.db", "--data-dir=restored"];
        let seconds = run(self.offline(&aspen, &etcd)?).await?.seconds;
        let file = match self.is_etcd() {
            true => "restored/member/snap/db",
            false => "restored/state-machine.db",
        };
        self.verify(file, shape).await?;
        Ok(seconds)
    }
}

/// A command that has succeeded.
struct Done {
    seconds: f64,
    output: String,
}

async fn run(mut command: Command) -> Result<Done> {
    let began = Instant::now();
    let output = output_of(command.spawn()?).await;
    let seconds = began.elapsed().as_secs_f64();
    let output = output.map_err(|error| format!("{:?}: {error}", command.as_std()))?;
    Ok(Done { seconds, output })
}

async fn output_of(child: Child) -> Result<String> {
    let output = child.wait_with_output().await?;
    match output.status.success() {
        true => Ok(String::from_utf8(output.stdout)?),
        false => Err(format!(
            "{}\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        )
        .into()),
    }
}

/// Reads records of so many `fields`, which end with a key and its value.
fn pairs_in(text: &str, fields: usize) -> Vec<Pair> {
    let words = Vec::from_iter(text.split_ascii_whitespace());
    let pair = |record: &[&str]| Pair {
        key: record[fields - 2].to_owned(),
        value: record[fields - 1].to_owned(),
    };
    words.chunks_exact(fields).map(pair).collect()
}

fn check(is_right: bool, otherwise: &str) -> Result<()> {
    is_right.then_some(()).ok_or_else(|| otherwise.into())
}
