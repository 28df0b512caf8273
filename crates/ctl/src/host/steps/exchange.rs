//! Gives all members the same files for the legacy release.
//!
//! The nodes are stopped, so the commands use their peer addresses, with the TLS of the cluster's secret.
//! Each asks the others how far they have come, and so all choose the same source. The source converts
//! its data, and the others fetch the result.
//!
//! A legacy node changes its files. So the source stays until every member has reported that it has
//! them. Its record lists the members that have not, for a later run.
//!
//! The commands do not compare positions through the API, because a position is final only once its node has
//! stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Read as _, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{Scope, sleep};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::transfer::{self, StoppedMember};
use super::{FileStep, legacy_files};
use crate::error::CtlError;
use crate::host::cluster::credentials::{self, Credential};
use crate::host::cluster::listen_address;
use crate::host::upgrade_record::{MemberRecord, UpgradeRecord};
use crate::host::wait::NOTICE_DELAY;
use crate::output;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::values::Protection;
use aspen_base::fs::names::DataDir;
use aspen_base::os::threads::{self, set_on_drop};
use aspen_node::raft::PeerTls;

/// For each read and write. The receiver of a large file syncs it before it reads on.
const TRANSFER_TIMEOUT: Duration = Duration::from_mins(10);
/// For a request and its reply. A node that still runs sends neither.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_MESSAGE_BYTES: u64 = 1024;
/// How long a member tries to report. The source is gone if it got the report of a run that was killed.
const REPORT_TIMEOUT: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(25);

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

/// What one attempt to get further has found.
enum Attempt {
    Done,
    /// The other members are at work, which takes as long as their data needs.
    Waiting,
    /// These members do not answer.
    Silent(Vec<u64>),
}

struct Exchange<'a> {
    silence_timeout: Duration,
    id: u64,
    dir: DataDir,
    file: &'a ClusterFile,
    tls: PeerTls,
    progress: StoppedMember,
    is_source: AtomicBool,
    /// As it is on the disk.
    record: Mutex<UpgradeRecord>,
}

/// Ends when this member has the files, and no other member needs it. Fails once a member that it waits for
/// has been silent for `silence_timeout`.
pub(super) fn run(
    record: &UpgradeRecord,
    file: &ClusterFile,
    silence_timeout: Duration,
) -> Result<(), CtlError> {
    let id = record.node_id;
    // The secret in the record may have been revoked.
    let stored = |key| credentials::stored(&record.service, key);
    let protection = Protection::Secret {
        own: stored(Credential::Secret.key()).unwrap_or_else(|| file.secret.clone()),
        second: stored(Credential::Secret.second_key()),
    };
    let (tls, _) = PeerTls::load(id, &protection).map_err(CtlError::Certificate)?;
    let exchange = Exchange {
        silence_timeout,
        id,
        dir: DataDir::new(&record.data_dir),
        file,
        tls,
        progress: StoppedMember::read(record),
        is_source: AtomicBool::new(!record.awaited_members().is_empty()),
        record: Mutex::new(record.clone()),
    };
    let peer = &file.members[&id].peer;
    let failed = |error| CtlError::file("listen on", Path::new(peer))(error);
    let listener = TcpListener::bind(listen_address(peer)).map_err(failed)?;
    listener.set_nonblocking(true).map_err(failed)?;
    let has_ended = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _end = set_on_drop(&has_ended);
        let accept = || exchange.accept(scope, &listener, &has_ended);
        threads::start_in(scope, "exchange", accept).map_err(|error| failed(error.into()))?;
        exchange.take_part()
    })?;
    exchange.change_record(|record| record.has_shared_files = true)
}

impl Exchange<'_> {
    fn others(&self) -> BTreeSet<u64> {
        let ids = self.file.members.keys().copied();
        ids.filter(|id| *id != self.id).collect()
    }

    fn change_record(&self, change: impl FnOnce(&mut MemberRecord)) -> Result<(), CtlError> {
        let mut saved = self.record.lock();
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
            self.repeat(|| self.get_files())?;
        }
        if self.is_source.load(Ordering::SeqCst) {
            return self.repeat(|| Ok(self.await_reports()));
        }
        self.report_to_source();
        Ok(())
    }

    fn repeat(&self, attempt: impl Fn() -> Result<Attempt, CtlError>) -> Result<(), CtlError> {
        let mut heard_at = Instant::now();
        let mut has_reported = false;
        loop {
            match attempt()? {
                Attempt::Done => return Ok(()),
                Attempt::Waiting => heard_at = Instant::now(),
                Attempt::Silent(ids) => {
                    let names = ids
                        .iter()
                        .map(|id| format!("node {id} on {}", self.file.members[id].peer));
                    let reason = format!(
                        "no rollback answers for {}",
                        Vec::from_iter(names).join(", ")
                    );
                    if heard_at.elapsed() > self.silence_timeout {
                        return Err(CtlError::Transient(format!(
                            "{reason}. If a legacy node runs there already, finish with aspenctl rollback --via"
                        )));
                    }
                    if !has_reported && heard_at.elapsed() > NOTICE_DELAY {
                        output::progress(&format!(
                            "Waiting for the other members. Run the command there too, if you have not. So far: {reason}"
                        ));
                        has_reported = true;
                    }
                }
            }
            // A long wait needs no quick reaction.
            sleep(if has_reported { 20 * PAUSE } else { PAUSE });
        }
    }

    fn get_files(&self) -> Result<Attempt, CtlError> {
        let mut stopped = BTreeMap::from([(self.id, self.progress)]);
        let mut silent = Vec::new();
        for id in self.others() {
            match self.request(id, ExchangeRequest::Progress) {
                Ok((reply, _)) if reply.has_files => return self.take_files_of(id),
                Ok((reply, _)) => drop(stopped.insert(id, reply.progress)),
                Err(_) => silent.push(id),
            }
        }
        if !silent.is_empty() {
            return Ok(Attempt::Silent(silent));
        }
        self.take_files_of(transfer::most_advanced(&stopped)?)
    }

    fn take_files_of(&self, source: u64) -> Result<Attempt, CtlError> {
        let is_source = source == self.id;
        if self.is_source.load(Ordering::SeqCst) != is_source {
            self.change_record(|record| {
                record.awaited.clear();
                if is_source {
                    record.awaited = self.others();
                }
            })?;
            self.is_source.store(is_source, Ordering::SeqCst);
        }
        if is_source {
            legacy_files::convert_for_members(&self.dir, self.file)?;
            return Ok(Attempt::Done);
        }
        match self.request(source, ExchangeRequest::Files) {
            Ok((reply, mut stream)) if reply.has_files => {
                transfer::receive(&self.dir, &mut stream).map(|()| Attempt::Done)
            }
            Ok(_) => Ok(Attempt::Waiting),
            Err(_) => Ok(Attempt::Silent(vec![source])),
        }
    }

    fn await_reports(&self) -> Attempt {
        let awaited = self.record.lock().awaited_members();
        if awaited.is_empty() {
            return Attempt::Done;
        }
        let is_silent = |id: &u64| self.request(*id, ExchangeRequest::Progress).is_err();
        let silent = Vec::from_iter(awaited.into_iter().filter(is_silent));
        if silent.is_empty() {
            return Attempt::Waiting;
        }
        Attempt::Silent(silent)
    }

    fn report_to_source(&self) {
        let report = ExchangeRequest::Report { has_files: self.id };
        let reaches_source = |id| self.request(id, report).is_ok_and(|(it, _)| it.is_source);
        let began = Instant::now();
        while !self.others().into_iter().any(reaches_source) && began.elapsed() < REPORT_TIMEOUT {
            sleep(PAUSE);
        }
    }

    /// Returns the reply, and what follows it.
    fn request(
        &self,
        id: u64,
        request: ExchangeRequest,
    ) -> io::Result<(ExchangeReply, impl BufRead)> {
        let socket = credentials::connect(&self.file.members[&id].peer)?;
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
                Ok((socket, _)) => drop(threads::start_in(scope, "exchange", || {
                    self.respond(socket)
                })),
                Err(_) => sleep(PAUSE),
            }
        }
    }

    fn respond(&self, socket: TcpStream) -> io::Result<()> {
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
            let recorded = self.change_record(|record| record.awaited.retain(|it| *it != id));
            recorded.map_err(io::Error::other)?;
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
    // The cluster is down meanwhile, so no short message may wait for an acknowledgement.
    socket.set_nodelay(true)?;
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
