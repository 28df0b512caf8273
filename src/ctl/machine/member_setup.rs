//! The settings and the files that make a service a member of the cluster in a file.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use crate::config::LoadedConfig;
use crate::config::cluster_file::{ApiAuthority, ClusterFile};
use crate::config::rewrite::NewSetting;
use crate::ctl::error::CtlError;
use crate::ctl::machine::cluster::file::http_of;
use crate::ctl::machine::cluster::{certificates, host_of, listen_address, resolve};
use crate::ctl::machine::refusal::Refusal;
use crate::ctl::machine::service::{self, PackagedService};
use crate::ctl::machine::steps::FileStep;
use crate::ctl::machine::steps::files::InstalledFile;
use crate::fs::durable::system_files::FileOwner;

const KEY: &str = "node.key";
const CERTIFICATE: &str = "node.crt";
/// The keys that a cluster file decides, apart from its secrets.
const KEYS: [&str; 3] = ["node.id", "http.listen", "cluster.peer_listen"];

/// What a member needs besides its id and its data.
pub(super) struct MemberSetup {
    pub(super) settings: Vec<NewSetting>,
    /// The secrets as variables, for a check of the settings before the credentials are written.
    pub(super) variables: BTreeMap<String, String>,
    pub(super) steps: Vec<FileStep>,
    /// What the file leaves unprotected.
    pub(super) warning: Option<&'static str>,
}

impl MemberSetup {
    /// For the member with the line `id`, whose API listens on `listen`.
    pub(super) fn of(
        file: &ClusterFile,
        id: u64,
        listen: SocketAddr,
        service: &PackagedService,
    ) -> Result<Self, CtlError> {
        let mut settings = vec![
            NewSetting::text("http.listen", &listen.to_string()),
            NewSetting::text(
                "cluster.peer_listen",
                &listen_address(&file.members[&id].peer).to_string(),
            ),
        ];
        for (id, line) in &file.members {
            let table = format!("cluster.initial_members.{id}");
            settings.push(NewSetting::text(&format!("{table}.peer"), &line.peer));
            settings.push(NewSetting::text(
                &format!("{table}.http"),
                &http_of(file, *id),
            ));
        }
        let private = |path: PathBuf, text: String| InstalledFile {
            path,
            content: text.into(),
            mode: 0o600,
            owner: None,
        };
        let mut files = vec![private(service.cluster_file(), file.to_text())];
        let mut variables = BTreeMap::new();
        let secrets = [
            ("cluster.secret", Some(&file.secret)),
            ("http.admin_token", file.admin_token.as_ref()),
            ("http.token", file.token.as_ref()),
        ];
        for (key, secret) in secrets {
            if let Some(secret) = secret {
                let name = format!("ASPEN_{}", key.replace('.', "__").to_ascii_uppercase());
                variables.insert(name, secret.reveal().to_owned());
                files.push(private(
                    service.credential(key),
                    format!("{}\n", secret.reveal()),
                ));
            }
        }
        let purpose = "Install the cluster's secrets in /etc/credstore".to_owned();
        let mut steps = vec![FileStep::Install { files, purpose }];
        if let Some(ca) = &file.ca {
            let dir = service.cluster_dir();
            settings.push(NewSetting::path("http.tls_key", &dir.join(KEY)));
            settings.push(NewSetting::path(
                "http.tls_certificate",
                &dir.join(CERTIFICATE),
            ));
            steps.push(issue_step(ca, names_of(file, id, listen), &dir)?);
        }
        let warning = match (&file.ca, &file.token) {
            (_, None) => Some(
                "The cluster file has no token: whoever reaches the API may read and write all keys.",
            ),
            (None, Some(_)) => {
                Some("The cluster file has no CA: tokens and data travel unencrypted.")
            }
            (Some(_), Some(_)) => None,
        };
        settings.push(NewSetting::boolean("http.insecure", warning.is_some()));
        Ok(Self {
            settings,
            variables,
            steps,
            warning,
        })
    }
}

/// A variable or a flag of the service must not undo what the file says.
pub(super) fn require_no_override(loaded: &LoadedConfig, unit: &str) -> Result<(), Refusal> {
    let mut contradictions = loaded.contradictions();
    contradictions.retain(|it| KEYS.contains(&it.key.as_str()));
    match contradictions.first() {
        Some(first) => Err(Refusal::Settings {
            unit: unit.to_owned(),
            why: format!("{first}; remove one of them"),
        }),
        None => Ok(()),
    }
}

fn issue_step(ca: &ApiAuthority, names: Vec<String>, dir: &Path) -> Result<FileStep, CtlError> {
    let issued = certificates::issue(ca, names)?;
    let public = |name: &str, text: String| InstalledFile {
        path: dir.join(name),
        content: text.into(),
        mode: 0o644,
        owner: None,
    };
    let key = InstalledFile {
        mode: 0o640,
        owner: Some(FileOwner {
            uid: 0,
            ..service::owner()?
        }),
        ..public(KEY, issued.key)
    };
    Ok(FileStep::Install {
        files: vec![
            public("ca.crt", certificates::authority_pem(ca)),
            key,
            public(CERTIFICATE, issued.chain),
        ],
        purpose: format!("Issue a certificate for the API in {}", dir.display()),
    })
}

/// The names by which clients may reach the member.
fn names_of(file: &ClusterFile, id: u64, listen: SocketAddr) -> Vec<String> {
    let mut names = Vec::from(["localhost", "127.0.0.1", "::1"].map(str::to_owned));
    for address in [&file.members[&id].peer, &http_of(file, id)] {
        names.push(host_of(address).to_owned());
        names.extend(resolve(address).iter().map(ToString::to_string));
    }
    if !listen.ip().is_unspecified() {
        names.push(listen.ip().to_string());
    }
    names.sort();
    names.dedup();
    names
}
