//! `aspenctl cluster-file`, and the reading of such a file.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;
use clap::builder::TypedValueParser as _;
use serde_json::json;

use super::{certificates, host_of, port_of, with_port};
use crate::config::cluster_file::{ClusterFile, MemberLine};
use crate::config::settings::Secret;
use crate::config::{DEFAULT_FILE, LoadedConfig, visible_path};
use crate::ctl::connection::client::Client;
use crate::ctl::connection::discover_members::Survey;
use crate::ctl::error::CtlError;
use crate::ctl::files::output_file;
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::PackagedService;
use crate::ctl::output;
use crate::fs::{durable, shell_quote};
use crate::typed::{address, standard_stream, words};

const PEER_PORT: u16 = 7000;
const HTTP_PORT: u16 = 8080;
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
pub(in crate::ctl::machine) fn read(path: &Path) -> Result<ClusterFile, CtlError> {
    let bytes = durable::read_file_or_pipe(standard_stream::or_standard_input(path), MAX_BYTES);
    let bytes = bytes.map_err(CtlError::file("read", path))?;
    let invalid = |why| Refusal::ClusterFile {
        path: path.to_owned(),
        why,
    };
    let file = ClusterFile::parse(&bytes).map_err(invalid)?;
    if file
        .ca
        .as_ref()
        .is_some_and(|ca| certificates::key_of(ca).is_err())
    {
        let why =
            "ca_key and ca_certificate are damaged, or do not belong together; copy the file again";
        return Err(invalid(why.to_owned()).into());
    }
    Ok(file)
}

/// The address of a member's API. Members that share a host get one port after another.
pub(in crate::ctl::machine) fn http_of(file: &ClusterFile, id: u64) -> String {
    let line = &file.members[&id];
    let earlier = file
        .members
        .range(..id)
        .filter(|(_, it)| host_of(&it.peer) == host_of(&line.peer));
    let port = (HTTP_PORT..).nth(earlier.count()).unwrap_or(HTTP_PORT);
    line.http
        .clone()
        .unwrap_or_else(|| with_port(&line.peer, port))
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
            &json!({"status": status, "members": peers, "tls": file.ca.is_some(), "token": file.token.is_some()}),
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
    output::line(&format!(
        "{name} {verb} {} members and their secrets. Keep it safe.\n{api}\n\n\
         For legacy nodes:  aspenctl upgrade --cluster {name} --via 'ssh {{host}}'\n\
         For new machines:  aspenctl join {name} --via 'ssh {{host}}'",
        peers.len()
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
    let mut file = ClusterFile {
        secret: random_secret(),
        admin_token: Some(random_secret()),
        token: None,
        ca: None,
        members,
    };
    file.require_distinct_addresses().map_err(CtlError::Usage)?;
    if !options.insecure {
        file.token = Some(random_secret());
        file.ca = Some(certificates::new_authority()?);
    }
    Ok(file)
}

pub(in crate::ctl::machine) fn random_secret() -> Secret {
    let bytes: [u8; 24] = rand::random();
    Secret::new(&bytes.map(|byte| format!("{byte:02x}")).concat())
}

/// The secrets and the members may have changed since the member was set up, so only the CA is taken
/// from its copy of the file.
fn of_running_member() -> Result<ClusterFile, CtlError> {
    if !nix::unistd::geteuid().is_root() {
        return Err(Refusal::NotRoot.into());
    }
    let settings =
        LoadedConfig::of_local_node(std::env::vars_os(), Path::new(DEFAULT_FILE))?.settings;
    let survey = Survey::of(&Client::of_node(&settings)?)?;
    let mut members = BTreeMap::new();
    for member in &survey.require_members()?.members {
        let line = MemberLine {
            peer: member.address.clone(),
            http: member.http.clone(),
        };
        members.insert(member.id, line);
    }
    let mut ca = None;
    if settings.http.tls().is_some() {
        let copy = read(&PackagedService::default().cluster_file()).ok();
        ca = Some(copy.and_then(|it| it.ca).ok_or(Refusal::NoClusterFile(
            "its API has certificates of your own",
        ))?);
    }
    Ok(ClusterFile {
        secret: settings
            .cluster
            .secret
            .ok_or(Refusal::NoClusterFile("it has no cluster.secret"))?,
        admin_token: settings.http.admin_token,
        token: settings.http.token,
        ca,
        members,
    })
}
