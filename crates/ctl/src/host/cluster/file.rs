//! `aspenctl cluster-file`, and the reading of such a file.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use clap::Args;
use clap::builder::TypedValueParser as _;
use serde_json::json;

use super::credentials::{self, Credential, CredentialPair};
use super::survey::line_of;
use super::{certificates, history, port_of};
use crate::connection::client::Client;
use crate::connection::discover_members::MemberReports;
use crate::error::CtlError;
use crate::files::output_file;
use crate::host::refusal::Refusal;
use crate::host::service::{PackagedService, environment};
use crate::output;
use aspen_base::config::cluster_file::{ClusterFile, MemberLine};
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Secret;
use aspen_base::config::{DEFAULT_FILE, LoadedConfig};
use aspen_base::fs::names::with_suffix;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::input::path::visible_path;
use aspen_base::input::{address, standard_stream, words};

const PEER_PORT: u16 = 7000;
/// A file of the most members is far shorter. A device or a database that is named by mistake is not.
const MAX_BYTES: u64 = 1 << 20;

/// Options of `aspenctl cluster-file`.
#[derive(Args, Debug)]
pub(crate) struct ClusterFileOptions {
    /// The file to write; it is never overwritten
    #[arg(value_parser = visible_path().try_map(standard_stream::refuse))]
    file: PathBuf,
    /// Each member's id and host, such as 1=db1; 1=db1:8081 also chooses the port of its API
    #[arg(value_name = "ID=HOST", value_parser = parse_member)]
    members: Vec<NamedMember>,
    /// Give the API no TLS, and let keys need no token, as legacy clients expect
    #[arg(long, requires = "members")]
    insecure: bool,
}

#[derive(Clone, Debug)]
struct NamedMember {
    id: u64,
    /// As in an address.
    host: String,
    http_port: Option<u16>,
}

fn parse_member(text: &str) -> Result<NamedMember, String> {
    let expected = || "expected an id and a host, such as 1=db1".to_owned();
    let (id, host) = words::bare(text.trim_end_matches(','))
        .split_once('=')
        .ok_or_else(expected)?;
    let id = id
        .trim()
        .parse()
        .ok()
        .filter(|id| *id > 0)
        .ok_or_else(expected)?;
    let mut host = host.trim().to_owned();
    if host.parse::<std::net::Ipv6Addr>().is_ok() {
        host = format!("[{host}]");
    }
    let http_port = port_of(&host);
    if let Some(port) = http_port {
        host.truncate(host.len() - format!(":{port}").len());
    }
    if http_port == Some(PEER_PORT) {
        return Err(
            "the port is that of the API, such as 8080; change a peer's port in the file".into(),
        );
    }
    if !address::is_address(&format!("{host}:{PEER_PORT}")) {
        return Err(expected());
    }
    Ok(NamedMember {
        id,
        host,
        http_port,
    })
}

/// Reads the cluster file `path`; `-` is standard input.
pub(in crate::host) fn read(path: &Path) -> Result<ClusterFile, CtlError> {
    let bytes = durable::read_file_or_pipe(standard_stream::or_standard_input(path), MAX_BYTES);
    let bytes = bytes.map_err(CtlError::file("read", path))?;
    let invalid = |reason| Refusal::ClusterFile {
        path: path.to_owned(),
        reason,
    };
    let file = ClusterFile::parse(&bytes).map_err(invalid)?;
    if file
        .ca
        .as_ref()
        .is_some_and(|ca| certificates::key_of(ca).is_err())
    {
        let reason = "ca_key and ca_certificate are corrupt, or do not belong together; copy the file again. Only a CA that aspenctl has generated can be used";
        return Err(invalid(reason.to_owned()).into());
    }
    Ok(file)
}

/// Like [`read`], for a file that members are to get. No client would accept their certificates while the
/// CA is not valid.
pub(in crate::host) fn read_to_apply(path: &Path) -> Result<ClusterFile, CtlError> {
    let file = read(path)?;
    if let Some(ca) = &file.ca {
        certificates::require_valid(ca, SystemTime::now())?;
    }
    Ok(file)
}

/// A member's copy of its cluster file, if it has one. Its values may be out of date.
pub(in crate::host) fn copy_of(service: &PackagedService) -> Option<ClusterFile> {
    read(&service.cluster_file()).ok()
}

/// Gives `file` the tokens, the secret and the CA that `service` has stored.
pub(in crate::host) fn take_credentials_of(service: &PackagedService, file: &mut ClusterFile) {
    if let Some(copy) = copy_of(service) {
        let members = std::mem::take(&mut file.members);
        *file = ClusterFile { members, ..copy };
    }
    for credential in Credential::ALL {
        if let Some(current) = credentials::stored(service, credential.key()) {
            let second = credentials::stored(service, credential.second_key());
            credential.set_in_file(file, CredentialPair::new(&current, second.as_ref()));
        }
    }
}

/// The fingerprints of all values that a member has had before its present ones.
pub(in crate::host) fn history_of(
    service: &PackagedService,
    settings: &Settings,
) -> BTreeSet<String> {
    let copy = copy_of(service);
    if let Some(copy) = copy.as_ref().filter(|copy| !copy.history.is_empty()) {
        let mut history = copy.history.clone();
        // Every file begins without names, which release 0.6.0 does not record.
        history.insert(history::fingerprint(history::Subject::Names, ""));
        return history;
    }
    // Release 0.5.0 records no history, but it keeps each copy that it replaces.
    let replaced = with_suffix(&service.cluster_file(), ".replaced");
    let later = (2_u32..).map(|n| with_suffix(&replaced, &format!("-{n}")));
    let paths = std::iter::once(replaced.clone()).chain(later);
    let former = paths
        .take_while(|path| durable::exists(path))
        .filter_map(|path| read(&path).ok());
    let mut found = history::fingerprints(&history::values_in_force(settings, copy.as_ref()));
    for file in copy.into_iter().chain(former) {
        found.extend(history::fingerprints(&history::values_of(&file)));
    }
    found
}

pub(crate) fn run(options: &ClusterFileOptions, json: bool) -> Result<bool, CtlError> {
    let path = &options.file;
    let file = if options.members.is_empty() {
        of_running_member()?
    } else {
        new(options)?
    };
    // A command that is repeated must not replace the secrets.
    let is_same = |old: ClusterFile| {
        if options.members.is_empty() {
            return old == file;
        }
        old.members == file.members && old.ca.is_some() == file.ca.is_some()
    };
    let is_there = durable::require_file(path).is_ok() && read(path).is_ok_and(is_same);
    if !is_there {
        let temporary = output_file::create(path)?;
        output_file::complete(path, temporary, |opened, _| {
            opened
                .write_all(file.to_text().as_bytes())
                .map_err(CtlError::file("write", path))
        })?;
    }
    let peers: BTreeMap<_, _> = file
        .members
        .iter()
        .map(|(id, line)| (id, &line.peer))
        .collect();
    if json {
        let status = if is_there { "nothing_to_do" } else { "done" };
        output::json(
            &json!({"status": status, "changed": !is_there, "members": peers, "tls": file.ca.is_some(), "token": file.token.is_some()}),
        )?;
        return Ok(true);
    }
    let name = shell_quote::path(path);
    let verb = if is_there {
        "is there already, with"
    } else {
        "has"
    };
    let api = match (&file.ca, &file.token) {
        (Some(_), _) => "The API has TLS and tokens, which legacy clients cannot use.",
        (None, Some(_)) => "The API has tokens, but no TLS.",
        (None, None) => "The API has no TLS, and whoever reaches it may read and write all keys.",
    };
    let members = if peers.len() == 1 {
        "1 member and its".to_owned()
    } else {
        format!("{} members and their", peers.len())
    };
    let join = format!("aspenctl join {name} --via 'ssh {{host}}'");
    let next = if options.members.is_empty() {
        format!("If you edit it, apply the change with:  {join}")
    } else {
        format!(
            "For legacy nodes:  aspenctl upgrade --cluster {name} --via 'ssh {{host}}'\nFor new machines:  {join}"
        )
    };
    output::line(&format!(
        "{name} {verb} {members} secrets. Keep it safe.\n{api}\n\n{next}"
    ))?;
    Ok(true)
}

fn new(options: &ClusterFileOptions) -> Result<ClusterFile, CtlError> {
    let mut members = BTreeMap::new();
    for (at, member) in options.members.iter().enumerate() {
        let NamedMember {
            id,
            host,
            http_port,
        } = member;
        let on_same_host = options.members[..at]
            .iter()
            .filter(|it| it.host == *host)
            .count();
        let line = MemberLine {
            peer: format!("{host}:{}", usize::from(PEER_PORT) + on_same_host),
            http: http_port.map(|port| format!("{host}:{port}")),
        };
        if members.insert(*id, line).is_some() {
            return Err(CtlError::Usage(format!("the id {id} is named twice")));
        }
    }
    let mut file = ClusterFile::new(random_secret(), members);
    file.admin_token = Some(random_secret());
    file.require_distinct_addresses().map_err(CtlError::Usage)?;
    if !options.insecure {
        file.token = Some(random_secret());
        file.ca = Some(certificates::new_authority()?);
    }
    history::record(&mut file);
    Ok(file)
}

pub(in crate::host) fn random_secret() -> Secret {
    let bytes: [u8; 24] = rand::random();
    Secret::new(&hex::encode(bytes))
}

fn of_running_member() -> Result<ClusterFile, CtlError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Refusal::NotRoot.into());
    }
    let loaded =
        LoadedConfig::of_local_node(environment::of_local_node(), Path::new(DEFAULT_FILE))?;
    let service = PackagedService::with_config(loaded.file.as_deref());
    let mut file = of_member(&service, &loaded.settings)?;
    history::mark_as_current(&mut file);
    Ok(file)
}

/// The file of the cluster as it is now. The member's copy gives only what no node knows.
pub(in crate::host) fn of_member(
    service: &PackagedService,
    settings: &Settings,
) -> Result<ClusterFile, CtlError> {
    let survey = MemberReports::of(&Client::of_node(settings)?)?;
    let members = survey.require_members()?.members.iter();
    let members = members.map(|member| (member.id, line_of(member))).collect();
    let secret = settings.cluster.secret.clone();
    let secret = secret.ok_or(Refusal::NoClusterFile("it has no cluster.secret"))?;
    let http = &settings.http;
    let mut file = ClusterFile {
        admin_token: http.admin_token.clone(),
        token: http.token.clone(),
        second_token: http.second_token.clone(),
        second_admin_token: http.second_admin_token.clone(),
        cluster_id: survey
            .nodes
            .values()
            .find_map(|node| node.status.serving_cluster().cloned()),
        history: history_of(service, settings),
        ..ClusterFile::new(secret, members)
    };
    if http.tls().is_some() {
        let copy = copy_of(service).filter(|copy| copy.ca.is_some());
        let copy = copy.ok_or(Refusal::NoClusterFile(
            "its API has certificates of your own",
        ))?;
        file.ca = copy.ca;
        file.names = copy.names;
    }
    history::record(&mut file);
    Ok(file)
}
