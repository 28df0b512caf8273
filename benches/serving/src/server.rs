//! The servers under test: real processes on the loopback, which are killed when dropped.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tokio::net::TcpSocket;

use crate::client::{Endpoint, tls};
use crate::common::Result;

/// How long a server may take to end.
const END_WITHIN: Duration = Duration::from_secs(120);
/// Bytes of a server's output that are shown when it fails.
const OUTPUT_TAIL_BYTES: usize = 2_000;

/// A system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Peer {
    Sqlite,
    Redb,
    Etcd,
    /// The node of `--baseline`, on SQLite.
    Baseline,
}

impl Peer {
    /// As the tables call it.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Sqlite => "aspen, SQLite",
            Self::Redb => "aspen, redb",
            Self::Etcd => "etcd",
            Self::Baseline => "baseline",
        }
    }

    /// The program and its arguments.
    fn command(self, programs: &Programs, dir: &Path, place: &Place) -> Result<Vec<OsString>> {
        let backend = match self {
            Self::Sqlite | Self::Baseline => "sqlite",
            Self::Redb => "redb",
            Self::Etcd => return etcd(programs, dir, place),
        };
        let config = dir.join("config.toml");
        let data = dir.join("data");
        let members = place.members.iter().map(|(id, ports)| {
            let Ports {
                client, advertised, ..
            } = ports;
            format!(
                "{id} = {{ peer = \"127.0.0.1:{advertised}\", http = \"127.0.0.1:{client}\" }}\n"
            )
        });
        let Ports { client, peer, .. } = place.own()?;
        let (http, secret) = if place.encrypted {
            (
                tls::install(dir)?,
                "secret = \"b6c5a1f0e7d24938a1b2c3d4e5f60718\"\n",
            )
        } else {
            (String::new(), "")
        };
        let text = format!(
            "[node]\nid = {}\ndata_dir = \"{}\"\n\n[http]\nlisten = \"127.0.0.1:{client}\"\n{http}\n\
             [cluster]\nstorage_backend = \"{backend}\"\npeer_listen = \"127.0.0.1:{peer}\"\n\
             join = {}\n{secret}\n\
             [cluster.initial_members]\n{}",
            place.id,
            data.display(),
            place.joins,
            members.collect::<String>(),
        );
        std::fs::write(&config, text)?;
        let node = match self {
            Self::Baseline => programs
                .baseline
                .as_ref()
                .ok_or("name the other node with --baseline")?,
            _ => &programs.node,
        };
        Ok(vec![node.into(), "--config".into(), config.into()])
    }
}

fn etcd(programs: &Programs, dir: &Path, place: &Place) -> Result<Vec<OsString>> {
    let url = |port: u16| format!("http://127.0.0.1:{port}");
    let own = place.own()?;
    let client = url(own.client);
    let (peer, advertised) = (url(own.peer), url(own.advertised));
    let mut command: Vec<OsString> = vec![
        programs.etcd.clone().ok_or("etcd is not installed")?.into(),
        "--data-dir".into(),
        dir.join("data").into(),
    ];
    let members = place.members.iter();
    let members = members.map(|(id, ports)| format!("node-{id}={}", url(ports.advertised)));
    let options = [
        ["--name", &format!("node-{}", place.id)],
        ["--listen-client-urls", &client],
        ["--advertise-client-urls", &client],
        ["--listen-peer-urls", &peer],
        ["--initial-advertise-peer-urls", &advertised],
        // etcd keeps every revision, so puts of large values soon exceed the default of 2 GiB.
        ["--quota-backend-bytes", "8589934592"],
        ["--initial-cluster", &members.collect::<Vec<_>>().join(",")],
    ];
    command.extend(options.as_flattened().iter().map(OsString::from));
    Ok(command)
}

/// Where one node listens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ports {
    client: u16,
    peer: u16,
    /// The port to which the other nodes connect: `peer`, or that of a relay.
    advertised: u16,
}

/// One node's place in its cluster.
#[derive(Clone, Debug)]
pub(crate) struct Place {
    pub(crate) id: u64,
    members: BTreeMap<u64, Ports>,
    /// Whether all traffic is encrypted, and the API needs a token. Not for etcd.
    pub(crate) encrypted: bool,
    /// Whether the node waits to be added to a cluster, instead of forming one.
    joins: bool,
}

impl Place {
    /// The places of a cluster of `count` nodes.
    pub(crate) fn of(count: u64) -> Result<Vec<Self>> {
        let mut members = BTreeMap::new();
        for id in 1..=count {
            let (client, peer) = (reserved_port()?, reserved_port()?);
            let advertised = peer;
            members.insert(
                id,
                Ports {
                    client,
                    peer,
                    advertised,
                },
            );
        }
        Ok(Self::all(&members))
    }

    /// The places of a cluster whose nodes connect through relays. `relay` starts one for a node's
    /// peer port, and returns the relay's port.
    pub(crate) fn with_relays(count: u64, relay: impl Fn(u16) -> Result<u16>) -> Result<Vec<Self>> {
        let mut members = Self::of(count)?.swap_remove(0).members;
        for ports in members.values_mut() {
            ports.advertised = relay(ports.peer)?;
        }
        Ok(Self::all(&members))
    }

    /// The place of node `id`, which waits to be added to a cluster.
    pub(crate) fn joining(id: u64) -> Result<Self> {
        let alone = Self::of(1)?.swap_remove(0);
        Ok(Self {
            id,
            members: BTreeMap::from([(id, alone.own()?)]),
            joins: true,
            ..alone
        })
    }

    /// Where the other nodes reach this one.
    pub(crate) fn peer_address(&self) -> Result<String> {
        Ok(format!("127.0.0.1:{}", self.own()?.advertised))
    }

    fn all(members: &BTreeMap<u64, Ports>) -> Vec<Self> {
        let place = |id| Self {
            id,
            members: members.clone(),
            encrypted: false,
            joins: false,
        };
        members.keys().copied().map(place).collect()
    }

    fn own(&self) -> Result<Ports> {
        let own = self.members.get(&self.id).copied();
        Ok(own.ok_or("a node is no member of its cluster")?)
    }
}

/// Where the programs are.
#[derive(Clone)]
pub(crate) struct Programs {
    pub(crate) node: PathBuf,
    pub(crate) baseline: Option<PathBuf>,
    pub(crate) etcd: Option<PathBuf>,
    /// The fixtures' generator, if it is not to be built.
    pub(crate) generator: Option<PathBuf>,
}

/// Memory of a process in MiB.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Memory {
    /// The peak resident memory, including mapped files.
    pub(crate) peak: f64,
}

impl Memory {
    /// That of the running process `pid`.
    fn of(pid: u32) -> Result<Self> {
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let mib = |name: &str| -> Result<f64> {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let kib = line.and_then(|line| line.trim().strip_suffix(" kB"));
            Ok(kib.ok_or(format!("no {name}"))?.parse::<f64>()? / 1024.0)
        };
        Ok(Self {
            peak: mib("VmHWM:")?,
        })
    }
}

/// Optional additions to a server's command.
#[derive(Default)]
pub(crate) struct Wrapping {
    /// A program and its arguments that runs the server in its own process.
    pub(crate) prefix: Vec<OsString>,
    /// The `NOTIFY_SOCKET` that receives `READY=1`.
    pub(crate) notify: Option<PathBuf>,
}

/// A running server.
pub(crate) struct Server {
    pub(crate) peer: Peer,
    pub(crate) api: Endpoint,
    child: Child,
    output: PathBuf,
}

impl Server {
    /// Starts `peer` on what is in `dir`, a cluster of its own.
    pub(crate) fn start(programs: &Programs, peer: Peer, dir: &Path) -> Result<Self> {
        Self::start_wrapped(programs, peer, dir, &Wrapping::default())
    }

    /// Like `start`, with a `Wrapping`.
    pub(crate) fn start_wrapped(
        programs: &Programs,
        peer: Peer,
        dir: &Path,
        wrapping: &Wrapping,
    ) -> Result<Self> {
        let places = Place::of(1)?;
        Self::start_at(programs, peer, dir, wrapping, &places[0])
    }

    /// Starts a node of a cluster.
    pub(crate) fn start_at(
        programs: &Programs,
        peer: Peer,
        dir: &Path,
        wrapping: &Wrapping,
        place: &Place,
    ) -> Result<Self> {
        let api = Endpoint {
            port: place.own()?.client,
            is_secured: place.encrypted,
        };
        let mut words = wrapping.prefix.clone();
        words.extend(peer.command(programs, dir, place)?);
        let output = dir.join("output");
        let file = File::options().create(true).append(true).open(&output)?;
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]).current_dir(dir);
        // The caller's settings must not affect the server.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let is_place = ["NOTIFY_SOCKET", "HOME", "XDG_STATE_HOME"].contains(&&*text);
            if text.starts_with("ASPEN_") || text.starts_with("ETCD_") || is_place {
                command.env_remove(&name);
            }
        }
        if let Some(socket) = &wrapping.notify {
            command.env("NOTIFY_SOCKET", socket);
        }
        command.stdin(Stdio::null()).stdout(file.try_clone()?);
        let child = command.stderr(file).spawn();
        let child = child.map_err(|error| format!("{}: {error}", words[0].display()))?;
        Ok(Self {
            peer,
            api,
            child,
            output,
        })
    }

    /// Memory under the load so far.
    pub(crate) fn memory(&self) -> Result<Memory> {
        Memory::of(self.child.id())
    }

    /// The id of its thread `name`.
    pub(crate) fn thread(&self, name: &str) -> Result<OsString> {
        let mut threads = std::fs::read_dir(self.proc("task"))?.flatten();
        let found = threads.find(|thread| {
            let comm = std::fs::read_to_string(thread.path().join("comm"));
            comm.is_ok_and(|comm| comm.trim_end() == name)
        });
        Ok(found.ok_or(format!("no thread {name}"))?.file_name())
    }

    /// Waits for `work`, but fails as soon as the server ends, as it does when it runs out of memory.
    pub(crate) async fn while_running<T, E: std::fmt::Display>(
        &self,
        work: impl Future<Output = std::result::Result<T, E>>,
    ) -> Result<T> {
        // A process that has ended is listed until it is reaped, but without its memory.
        let ended = async {
            while self.memory().is_ok() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::select! {
            done = work => Ok(done.map_err(|error| self.with_output(error))?),
            () = ended => Err(self.with_output("has ended").into()),
        }
    }

    /// Stops the server with SIGTERM.
    pub(crate) fn stop(mut self) -> Result<()> {
        self.signal(Signal::SIGTERM)?;
        let status = self.wait()?;
        // etcd ends by the signal that it was sent.
        if status.success() || self.peer == Peer::Etcd {
            return Ok(());
        }
        Err(format!(
            "{} ended with {status}:\n{}",
            self.peer.name(),
            self.output()
        )
        .into())
    }

    /// Kills the server with SIGKILL.
    pub(crate) fn kill(mut self) -> Result<()> {
        self.signal(Signal::SIGKILL)?;
        self.wait().map(drop)
    }

    /// Formats an error with the end of the server's output.
    pub(crate) fn with_output(&self, error: impl std::fmt::Display) -> String {
        format!("{}: {error}\n{}", self.peer.name(), self.output())
    }

    fn output(&self) -> String {
        let text = std::fs::read(&self.output).unwrap_or_default();
        let last = &text[text.len().saturating_sub(OUTPUT_TAIL_BYTES)..];
        String::from_utf8_lossy(last).into_owned()
    }

    fn signal(&self, signal: Signal) -> Result<()> {
        let pid = Pid::from_raw(i32::try_from(self.child.id())?);
        kill(pid, signal).map_err(|error| self.with_output(format!("is gone: {error}")).into())
    }

    fn wait(&mut self) -> Result<ExitStatus> {
        let began = Instant::now();
        while began.elapsed() < END_WITHIN {
            if let Some(status) = self.child.try_wait()? {
                return Ok(status);
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Err(self.with_output("does not end").into())
    }

    fn proc(&self, file: &str) -> PathBuf {
        format!("/proc/{}/{file}", self.child.id()).into()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A loopback port that stays bound, so that only a server which names it can listen there.
fn reserved_port() -> Result<u16> {
    let socket = TcpSocket::new_v4()?;
    socket.bind(([127, 0, 0, 1], 0).into())?;
    socket.set_reuseaddr(true)?;
    let port = socket.local_addr()?.port();
    std::mem::forget(socket);
    Ok(port)
}
