//! The tokens and the secret of a member: where they are stored, and whether a running node takes them.

use std::collections::BTreeMap;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpStream, ToSocketAddrs as _};
use std::time::Duration;

use clap::ValueEnum;

use super::history::Subject;
use crate::connection::client::{Client, STATUS};
use crate::error::CtlError;
use crate::host::MAX_TEXT_BYTES;
use crate::host::refusal::Refusal;
use crate::host::service::PackagedService;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::launch::Launch;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::{Protection, Secret};
use aspen_base::fs::durable;
use aspen_base::input::secret;
use aspen_node::raft::PeerTls;

const PEER_TIMEOUT: Duration = Duration::from_secs(3);

/// What can be rotated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(in crate::host) enum Credential {
    /// http.token, which applications use
    Token,
    /// http.admin_token
    AdminToken,
    /// cluster.secret, with which the members authenticate each other
    Secret,
}

/// The values of a credential. A node accepts both, and presents the current secret to its peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::host) struct CredentialPair {
    pub(crate) current: Secret,
    pub(crate) second: Option<Secret>,
}

impl CredentialPair {
    pub(crate) fn new(current: &Secret, second: Option<&Secret>) -> Self {
        Self {
            current: current.clone(),
            // Both are the same between the two writes that end a rotation.
            second: second.filter(|second| *second != current).cloned(),
        }
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Secret> {
        std::iter::once(&self.current).chain(&self.second)
    }
}

impl Credential {
    pub(crate) const ALL: [Self; 3] = [Self::Secret, Self::AdminToken, Self::Token];

    pub(crate) fn key(self) -> &'static str {
        match self {
            Self::Token => "http.token",
            Self::AdminToken => "http.admin_token",
            Self::Secret => "cluster.secret",
        }
    }

    pub(crate) fn second_key(self) -> &'static str {
        match self {
            Self::Token => "http.second_token",
            Self::AdminToken => "http.second_admin_token",
            Self::Secret => "cluster.second_secret",
        }
    }

    /// As on the command line.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Token => "token",
            Self::AdminToken => "admin-token",
            Self::Secret => "secret",
        }
    }

    pub(crate) fn subject(self) -> Subject {
        match self {
            Self::Token => Subject::Token,
            Self::AdminToken => Subject::AdminToken,
            Self::Secret => Subject::Secret,
        }
    }

    fn values_in(self, settings: &Settings) -> [Option<&Secret>; 2] {
        let Settings { http, cluster, .. } = settings;
        let values = match self {
            Self::Token => [&http.token, &http.second_token],
            Self::AdminToken => [&http.admin_token, &http.second_admin_token],
            Self::Secret => [&cluster.secret, &cluster.second_secret],
        };
        values.map(Option::as_ref)
    }

    pub(crate) fn of_settings(self, settings: &Settings) -> Option<CredentialPair> {
        let [current, second] = self.values_in(settings);
        Some(CredentialPair::new(current?, second))
    }

    /// Also if it is the same as the current value.
    pub(crate) fn has_second_in(self, settings: &Settings) -> bool {
        self.values_in(settings)[1].is_some()
    }

    pub(crate) fn set_in_settings(self, settings: &mut Settings, pair: Option<CredentialPair>) {
        let Settings { http, cluster, .. } = settings;
        let (current, second) = match self {
            Self::Token => (&mut http.token, &mut http.second_token),
            Self::AdminToken => (&mut http.admin_token, &mut http.second_admin_token),
            Self::Secret => (&mut cluster.secret, &mut cluster.second_secret),
        };
        *second = pair.as_ref().and_then(|pair| pair.second.clone());
        *current = pair.map(|pair| pair.current);
    }

    /// A file has no second secret, since one command rotates that from start to end.
    pub(crate) fn of_file(self, file: &ClusterFile) -> Option<CredentialPair> {
        let (current, second) = match self {
            Self::Token => (file.token.as_ref(), file.second_token.as_ref()),
            Self::AdminToken => (file.admin_token.as_ref(), file.second_admin_token.as_ref()),
            Self::Secret => (Some(&file.secret), None),
        };
        Some(CredentialPair::new(current?, second))
    }

    pub(crate) fn set_in_file(self, file: &mut ClusterFile, pair: CredentialPair) {
        match self {
            Self::Token => (file.token, file.second_token) = (Some(pair.current), pair.second),
            Self::AdminToken => {
                (file.admin_token, file.second_admin_token) = (Some(pair.current), pair.second)
            }
            Self::Secret => file.secret = pair.current,
        }
    }

    /// A variable of the service would override the file in `/etc/credstore`.
    pub(crate) fn require_no_variable(self, launch: &Launch, unit: &str) -> Result<(), Refusal> {
        for key in [self.key(), self.second_key()] {
            let name = variable_of(key);
            if let Some(set) = [format!("{name}_FILE"), name]
                .into_iter()
                .find(|name| launch.variables.contains_key(name))
            {
                return Err(Refusal::Settings {
                    unit: unit.to_owned(),
                    reason: format!(
                        "{set} would override the new {key}. Move its value to /etc/credstore, and restart the node"
                    ),
                });
            }
        }
        Ok(())
    }
}

/// The credential `key` in `/etc/credstore`, as the node would read it.
pub(in crate::host) fn stored(service: &PackagedService, key: &str) -> Option<Secret> {
    let bytes =
        durable::read_regular_following_links(&service.credential(key), MAX_TEXT_BYTES).ok()?;
    Some(Secret::new(&secret::read(bytes.as_slice()).ok()?))
}

pub(in crate::host) fn variable_of(key: &str) -> String {
    format!("ASPEN_{}", key.replace('.', "__").to_ascii_uppercase())
}

/// The secrets of `file`, by the keys of their settings.
pub(in crate::host) fn by_key(file: &ClusterFile) -> BTreeMap<&'static str, Secret> {
    let mut secrets = BTreeMap::new();
    for credential in Credential::ALL {
        if let Some(pair) = credential.of_file(file) {
            secrets.insert(credential.key(), pair.current);
            secrets.extend(pair.second.map(|second| (credential.second_key(), second)));
        }
    }
    secrets
}

/// Whether the only endpoint of `client` takes its token.
pub(in crate::host) fn accepts_token(client: &Client) -> Result<bool, CtlError> {
    match client.request_with_short_timeout::<serde::de::IgnoredAny>(&client.endpoints()[0], STATUS)
    {
        Ok(_) => Ok(true),
        Err(CtlError::Refused { status: 401, .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Whether node `id` at `peer` would talk to a member that has these `secrets`.
pub(in crate::host) fn accepts_secret(
    peer: &str,
    id: u64,
    secrets: CredentialPair,
) -> Result<bool, CtlError> {
    let protection = Protection::Secret {
        own: secrets.current,
        second: secrets.second,
    };
    let (tls, _) = PeerTls::load(id, &protection).map_err(CtlError::Certificate)?;
    let handshake = || {
        let mut stream = tls.connect_blocking(connect(peer)?, id)?;
        stream.flush()?;
        // In TLS 1.3, the server refuses a client only after the client's side of the handshake.
        let _ = stream.sock.shutdown(Shutdown::Write);
        match stream.read(&mut [0]) {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(()),
        }
    };
    match handshake() {
        Ok(()) => Ok(true),
        Err(error) if tls.explain(&error).is_some() => Ok(false),
        Err(error) => Err(CtlError::Transient(format!(
            "the peer port {peer} cannot be reached: {error}"
        ))),
    }
}

/// Connects to a port of a member.
pub(in crate::host) fn connect(peer: &str) -> io::Result<TcpStream> {
    let mut connected = Err(io::ErrorKind::NotFound.into());
    for address in peer.to_socket_addrs()? {
        connected =
            connected.or_else(|_: io::Error| TcpStream::connect_timeout(&address, PEER_TIMEOUT));
    }
    let socket = connected?;
    socket.set_read_timeout(Some(PEER_TIMEOUT))?;
    socket.set_write_timeout(Some(PEER_TIMEOUT))?;
    Ok(socket)
}
