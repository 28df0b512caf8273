//! The settings and the files that make a service a member of the cluster in a file.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use crate::error::CtlError;
use crate::host::cluster::certificates::{self, FoundCertificate};
use crate::host::cluster::{credentials, host_of, http_of, listen_address};
use crate::host::refusal::Refusal;
use crate::host::service::{self, PackagedService};
use crate::host::steps::FileStep;
use crate::host::steps::files::InstalledFile;
use aspen_base::config::LoadedConfig;
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::rewrite::NewSetting;
use aspen_base::config::settings::Settings;
use aspen_base::fs::durable::system_files::FileOwner;

/// The keys that a cluster file decides, apart from its secrets.
const KEYS: [&str; 3] = ["node.id", "http.listen", "cluster.peer_listen"];

/// What a member needs besides its id and its data.
pub(in crate::host) struct MemberSetup {
    pub(in crate::host) settings: Vec<NewSetting>,
    /// The secrets as variables, for a check of the settings before the credentials are written.
    pub(in crate::host) variables: BTreeMap<String, String>,
    pub(in crate::host) steps: Vec<FileStep>,
    /// What the file leaves unprotected.
    pub(in crate::host) warning: Option<&'static str>,
    /// Whether the operator has installed the certificate, which then stays.
    pub(in crate::host) has_own_certificate: bool,
}

impl MemberSetup {
    /// For the member with the line `id`, whose API listens on `listen`. `present` are its settings so far.
    pub(in crate::host) fn of(
        file: &ClusterFile,
        id: u64,
        listen: SocketAddr,
        service: &PackagedService,
        present: Option<&Settings>,
    ) -> Result<Self, CtlError> {
        let peer = &file.members[&id].peer;
        let mut settings = vec![
            NewSetting::text("http.listen", &listen.to_string()),
            NewSetting::text("cluster.peer_listen", &listen_address(peer).to_string()),
        ];
        settings.extend(initial_members(file, present));
        let mut files = vec![InstalledFile::private(
            service.cluster_file(),
            file.to_text(),
        )];
        let mut variables = BTreeMap::new();
        for (key, secret) in credentials::by_key(file) {
            variables.insert(credentials::variable_of(key), secret.reveal().to_owned());
            files.push(InstalledFile::private(
                service.credential(key),
                format!("{}\n", secret.reveal()),
            ));
        }
        let purpose = "Install the cluster's secrets in /etc/credstore".to_owned();
        let mut steps = vec![FileStep::Install { files, purpose }];
        let has_own_certificate =
            present.is_some_and(|settings| has_own_certificate(settings, service));
        if let Some(ca) = &file.ca {
            let dir = service.cluster_dir();
            let mut files = vec![InstalledFile::public(
                dir.join("ca.crt"),
                certificates::authority_pem(ca),
            )];
            let mut purpose = format!("Install the CA's certificate in {}", dir.display());
            if !has_own_certificate {
                let (certificate, key) = service.certificate_files();
                settings.push(NewSetting::path("http.tls_key", &key));
                settings.push(NewSetting::path("http.tls_certificate", &certificate));
                let http = http_of(file, id);
                let hosts = [host_of(peer), host_of(&http)];
                let names = certificates::names_for(hosts, &file.names);
                let is_current = certificates::usable(&(certificate, key), ca).is_some_and(|it| {
                    names.is_subset(&it.names) && it.is_issued_with(&file.names, hosts)
                });
                if !is_current {
                    files.extend(certificate_files(file, names, service)?);
                    purpose = format!("Issue a certificate for the API in {}", dir.display());
                }
            }
            steps.push(FileStep::Install { files, purpose });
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
        if present.is_none_or(|it| it.http.insecure != warning.is_some()) {
            settings.push(NewSetting::boolean("http.insecure", warning.is_some()));
        }
        Ok(Self {
            settings,
            variables,
            steps,
            warning,
            has_own_certificate,
        })
    }
}

/// A variable or a flag of the service must not undo what the file says.
pub(in crate::host) fn require_no_override(
    loaded: &LoadedConfig,
    unit: &str,
) -> Result<(), Refusal> {
    let mut contradictions = loaded.contradictions();
    contradictions.retain(|it| KEYS.contains(&it.key.as_str()));
    match contradictions.first() {
        Some(first) => Err(Refusal::Settings {
            unit: unit.to_owned(),
            reason: format!("{first}; remove one of them"),
        }),
        None => Ok(()),
    }
}

/// The lines of `file` that the configuration needs. A node that lists its cluster already learns of new
/// members from that cluster, and is not restarted for them. A member that has replaced another at the
/// same address stays listed under the former id.
fn initial_members(file: &ClusterFile, present: Option<&Settings>) -> Vec<NewSetting> {
    let listed = present
        .map(|settings| settings.cluster.initial_members.clone())
        .unwrap_or_default();
    let mut settings = Vec::new();
    for (id, line) in &file.members {
        let http = http_of(file, *id);
        let is_taken = listed
            .values()
            .any(|member| member.peer == line.peer || member.http == http);
        let is_needed = listed.len() < 2 || file.cluster_id.is_none();
        if listed.contains_key(id) || is_needed && !is_taken {
            settings.extend(initial_member(file, *id));
        }
    }
    settings
}

pub(in crate::host) fn initial_member(file: &ClusterFile, id: u64) -> [NewSetting; 2] {
    let table = format!("cluster.initial_members.{id}");
    [
        NewSetting::text(&format!("{table}.peer"), &file.members[&id].peer),
        NewSetting::text(&format!("{table}.http"), &http_of(file, id)),
    ]
}

/// Whether the API has a certificate in another file than the generated one, or in its place.
pub(in crate::host) fn has_own_certificate(settings: &Settings, service: &PackagedService) -> bool {
    settings.http.tls().is_some_and(|(path, _)| {
        path != service.certificate_files().0
            || matches!(certificates::examine(path), FoundCertificate::OfOperator)
    })
}

/// The key of the API, and a new certificate for `names`.
pub(in crate::host) fn certificate_files(
    file: &ClusterFile,
    names: BTreeSet<String>,
    service: &PackagedService,
) -> Result<[InstalledFile; 2], CtlError> {
    let (certificate_path, key_path) = service.certificate_files();
    let ca = file.ca.as_ref().filter(|ca| certificates::is_generated(ca));
    let issued = certificates::issue(
        ca.ok_or(Refusal::ForeignAuthority)?,
        names,
        &file.names,
        &key_path,
    )?;
    let key = InstalledFile {
        mode: 0o640,
        owner: Some(FileOwner {
            uid: 0,
            ..service::owner()?
        }),
        ..InstalledFile::public(key_path, issued.key)
    };
    Ok([key, InstalledFile::public(certificate_path, issued.chain)])
}
