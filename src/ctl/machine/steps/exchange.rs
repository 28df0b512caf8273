//! Gives all members the same files for the legacy release, if each machine runs the rollback by itself.
//!
//! The nodes are stopped, so the commands use their peer addresses, with the TLS of the cluster's secret.
//! Each asks the others how far they have come, and so all choose the same source. The source converts
//! its data, and the others fetch the result.
//!
//! A legacy node changes its files. So the source stays until every member has reported that it has
//! them. Its note lists the members that have not, for a later run.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read as _, Write};
use std::net::{TcpListener, TcpStream, ToSocketAddrs as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::transfer::{self, StoppedMember};
use super::{FileStep, legacy_files};
use crate::config::cluster_file::ClusterFile;
use crate::config::settings::Protection;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::access::patiently;
use crate::ctl::machine::cluster::listen_address;
use crate::ctl::machine::note::{MemberNote, UpgradeNote};
use crate::fs::names::DataDir;
use crate::os::threads::{self, SetOnDrop};
use crate::raft::PeerTls;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// For each read and write. The receiver of a large file syncs it before it reads on.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10 * 60);
/// For a request and its reply. A node that still runs sends neither.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_MESSAGE_BYTES: u64 = 1024;
/// How long a member tries to report. The source is gone if it got the report of a run that was killed.
const REPORT_PATIENCE: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(100);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum ExchangeRequest {
    Progress,
    /// The files follow the reply, if the member has them.
    Files,
    Report {
        has_files: u64,
    },
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct ExchangeReply {
    progress: StoppedMember,
    has_files: bool,
    is_source: bool,
}

struct Exchange<'a> {
    id: u64,
    dir: DataDir,
    file: &'a ClusterFile,
    tls: PeerTls,
    progress: StoppedMember,
    is_source: AtomicBool,
    /// As it is on the disk.
    note: Mutex<UpgradeNote>,
}

/// Ends when this member has the files, and no other member needs it.
pub(super) fn run(note: &UpgradeNote, file: &ClusterFile) -> Result<(), CtlError> {
    let id = note.node_id;
    let protection = Protection::Secret {
        own: file.secret.clone(),
        second: None,
    };
    let (tls, _) = PeerTls::load(id, &protection).map_err(CtlError::Certificate)?;
    let exchange = Exchange {
        id,
        dir: DataDir::new(&note.data_dir),
        file,
        tls,
        progress: StoppedMember::read(note),
        is_source: AtomicBool::new(!note.awaited_members().is_empty()),
        note: Mutex::new(note.clone()),
    };
    let peer = &file.members[&id].peer;
    let failed = |error| CtlError::file("listen on", Path::new(peer))(error);
    let listener = TcpListener::bind(listen_address(peer)).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _end = SetOnDrop(&has_ended);
        let accept = || exchange.accept(scope, &listener, &has_ended);
        threads::start_in(scope, "exchange", accept).map_err(|error| failed(error.into()))?;
        exchange.take_part()
    })?;
    exchange.change_note(|note| note.has_shared_files = true)
}

impl Exchange<'_> {
    fn others(&self) -> BTreeSet<u64> {
        let ids = self.file.members.keys().copied();
        ids.filter(|id| *id != self.id).collect()
    }

    fn change_note(&self, change: impl FnOnce(&mut MemberNote)) -> Result<(), CtlError> {
        let mut saved = self.note.lock();
        let mut changed = saved.clone();
        if let Some(member) = &mut changed.member {
            change(member);
        }
        FileStep::save(&changed, false, "").run()?;
        *saved = changed;
        Ok(())
    }

    fn take_part(&self) -> Result<(), CtlError> {
        if !legacy_files::is_swapping(&self.dir) {
            patiently(|| self.get_files())?;
        }
        if self.is_source.load(Ordering::SeqCst) {
            return patiently(|| self.require_all_reports());
        }
        self.report_to_source();
        Ok(())
    }

    fn get_files(&self) -> Result<(), CtlError> {
        let source = self.choose_source()?;
        let is_source = source == self.id;
        if self.is_source.load(Ordering::SeqCst) != is_source {
            self.change_note(|note| {
                note.awaited.clear();
                if is_source {
                    note.awaited = self.others();
                }
            })?;
            self.is_source.store(is_source, Ordering::SeqCst);
        }
        if is_source {
            return legacy_files::convert_for_members(&self.dir, self.file);
        }
        match self.ask(source, ExchangeRequest::Files) {
            Ok((reply, mut stream)) if reply.has_files => transfer::receive(&self.dir, &mut stream),
            _ => Err(CtlError::Transient(format!(
                "node {source} is making the files for all members"
            ))),
        }
    }

    /// A member that has the files, or else the one that has applied most.
    fn choose_source(&self) -> Result<u64, CtlError> {
        let mut stopped = BTreeMap::from([(self.id, self.progress)]);
        let mut silent = Vec::new();
        for id in self.others() {
            match self.ask(id, ExchangeRequest::Progress) {
                Ok((reply, _)) if reply.has_files => return Ok(id),
                Ok((reply, _)) => drop(stopped.insert(id, reply.progress)),
                Err(_) => silent.push(format!("node {id} on {}", self.file.members[&id].peer)),
            }
        }
        if !silent.is_empty() {
            let why = format!("no rollback answers for {}", silent.join(", "));
            return Err(CtlError::Transient(why));
        }
        transfer::most_advanced(&stopped)
    }

    fn require_all_reports(&self) -> Result<(), CtlError> {
        let awaited = self.note.lock().awaited_members();
        if awaited.is_empty() {
            return Ok(());
        }
        Err(CtlError::Transient(format!(
            "the members {awaited:?} have not fetched the files. If their legacy nodes run already, \
             finish with aspenctl rollback --via"
        )))
    }

    fn report_to_source(&self) {
        let report = ExchangeRequest::Report { has_files: self.id };
        let reaches_source = |id| self.ask(id, report).is_ok_and(|(it, _)| it.is_source);
        let began = Instant::now();
        while !self.others().into_iter().any(reaches_source) && began.elapsed() < REPORT_PATIENCE {
            sleep(PAUSE);
        }
    }

    /// Returns the reply, and what follows it.
    fn ask(&self, id: u64, request: ExchangeRequest) -> io::Result<(ExchangeReply, impl BufRead)> {
        let mut addresses = self.file.members[&id].peer.to_socket_addrs()?;
        let socket = addresses.find_map(|it| TcpStream::connect_timeout(&it, CONNECT_TIMEOUT).ok());
        let socket = socket.ok_or(io::ErrorKind::ConnectionRefused)?;
        set_timeout(&socket, MESSAGE_TIMEOUT)?;
        let mut stream = BufReader::new(self.tls.connect_blocking(socket, id)?);
        write_message(stream.get_mut(), &request)?;
        let reply = read_message(&mut stream)?;
        set_timeout(&stream.get_ref().sock, TRANSFER_TIMEOUT)?;
        Ok((reply, stream))
    }

    fn accept<'scope>(
        &'scope self,
        scope: &'scope Scope<'scope, '_>,
        listener: &TcpListener,
        has_ended: &AtomicBool,
    ) {
        while !has_ended.load(Ordering::SeqCst) {
            match listener.accept() {
                // The member that asks notices any failure, and asks again.
                Ok((socket, _)) => {
                    drop(threads::start_in(scope, "exchange", || self.answer(socket)))
                }
                Err(_) => sleep(PAUSE),
            }
        }
    }

    fn answer(&self, socket: TcpStream) -> io::Result<()> {
        set_timeout(&socket, MESSAGE_TIMEOUT)?;
        let mut stream = BufReader::new(self.tls.accept_blocking(socket)?);
        let request = read_message(&mut stream)?;
        let stream = stream.get_mut();
        let reply = ExchangeReply {
            progress: self.progress,
            has_files: legacy_files::is_swapping(&self.dir),
            is_source: self.is_source.load(Ordering::SeqCst),
        };
        if let ExchangeRequest::Report { has_files: id } = request
            && reply.is_source
        {
            let noted = self.change_note(|note| note.awaited.retain(|it| *it != id));
            noted.map_err(io::Error::other)?;
        }
        write_message(stream, &reply)?;
        if request == ExchangeRequest::Files && reply.has_files {
            set_timeout(&stream.sock, TRANSFER_TIMEOUT)?;
            transfer::send(&self.dir, stream).map_err(io::Error::other)?;
        }
        Ok(())
    }
}

fn set_timeout(socket: &TcpStream, timeout: Duration) -> io::Result<()> {
    socket.set_read_timeout(Some(timeout))?;
    socket.set_write_timeout(Some(timeout))
}

/// A message is one line of JSON.
fn write_message(stream: &mut impl Write, message: &impl Serialize) -> io::Result<()> {
    let line = serde_json::to_string(message)? + "\n";
    stream.write_all(line.as_bytes())?;
    stream.flush()
}

fn read_message<T: DeserializeOwned>(stream: &mut impl BufRead) -> io::Result<T> {
    let mut line = String::new();
    stream.take(MAX_MESSAGE_BYTES).read_line(&mut line)?;
    Ok(serde_json::from_str(&line)?)
}
