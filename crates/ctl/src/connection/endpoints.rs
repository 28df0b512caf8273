//! Which nodes are asked, and with which token: from the command line, the environment, or the
//! configuration of the node on this machine.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;

use aspen_client::internal::is_url;
use aspen_client::internal::token::BearerToken;
use rustls::pki_types::CertificateDer;

use super::tls::LocalCertificate;
use super::token::{self, ReadEnvironment};
use crate::ConnectionOptions;
use crate::error::CtlError;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Secret;
use aspen_base::config::{self, ConfigError};
use aspen_base::input::address;
use aspen_base::input::words::{self, ParseError};

/// The nodes to ask, and what is needed for that.
#[derive(Default)]
pub(crate) struct Endpoints {
    /// Never empty.
    pub(super) urls: Vec<String>,
    /// The other initial members in the local configuration; empty if the user named endpoints.
    /// Their API may be closed to this machine.
    pub(crate) others: Vec<String>,
    pub(crate) token: BearerToken,
    /// The certificate of the local node, if its API uses TLS and the user named no endpoint.
    pub(super) tls_pin: Option<LocalCertificate>,
    /// A CA to trust besides the system's.
    pub(super) authority: Option<CertificateDer<'static>>,
}

impl Endpoints {
    /// The nodes at `urls`, of which there must be one at least.
    pub(crate) fn named(
        urls: Vec<String>,
        token: Option<&Secret>,
        authority: Option<CertificateDer<'static>>,
    ) -> Self {
        Self {
            urls,
            token: token::fixed(token),
            authority,
            ..Self::default()
        }
    }

    /// Whether the command is for the node on this machine.
    pub(crate) fn are_local(connection: &ConnectionOptions) -> bool {
        named_lists(connection).is_empty()
    }

    /// `environment` is that of the node on this machine.
    pub(crate) fn of(
        connection: &ConnectionOptions,
        environment: ReadEnvironment,
    ) -> Result<Self, CtlError> {
        let lists = named_lists(connection);
        let token = connection.token_file.as_deref().map(token::from_file);
        let token = token.transpose()?;
        let mut found = Self::default();
        if lists.is_empty() {
            found = local_node(Path::new(config::DEFAULT_FILE), &environment())?;
            token::read_again_in(&mut found.token, environment);
        }
        for list in &lists {
            let mut named = address::split_list(list);
            // An empty option is an error: it must not select the node on this machine.
            named.resize(named.len().max(1), "");
            for endpoint in named {
                let url = url_of(endpoint, connection).map_err(|parse_error| {
                    let expected = "the URL of a node, such as http://10.0.0.1:8080";
                    CtlError::Usage(parse_error.message(&format!("{endpoint:?}"), expected))
                })?;
                found.urls.push(url);
            }
        }
        found.token = token.unwrap_or(found.token);
        Ok(found)
    }
}

/// Adds the files that the environment names. They belong to named endpoints, so they must not replace
/// the token or the CA of the node on this machine.
pub(super) fn with_variables(connection: &ConnectionOptions) -> ConnectionOptions {
    let mut options = connection.clone();
    if !Endpoints::are_local(connection) {
        // As an absolute path, `-` does not consume standard input. An empty path has no such form.
        let path = |name| std::path::absolute(std::env::var_os(name)?).ok();
        options.cacert = options.cacert.or_else(|| path("ASPENCTL_CACERT"));
        options.token_file = options.token_file.or_else(|| path("ASPENCTL_TOKEN_FILE"));
    }
    options
}

/// The lists of endpoints on the command line, or else in the environment.
fn named_lists(connection: &ConnectionOptions) -> Vec<String> {
    let mut lists = with_those_before_the_command(&connection.endpoints);
    if lists.is_empty() {
        let named = std::env::var_os("ASPENCTL_ENDPOINTS").unwrap_or_default();
        let named = named.to_string_lossy().into_owned();
        lists.extend(Some(named).filter(|list| !address::split_list(list).is_empty()));
    }
    lists
}

/// Completes an endpoint without a scheme. A token does not leave the machine unencrypted unless
/// the URL says so.
fn url_of(endpoint: &str, connection: &ConnectionOptions) -> Result<String, ParseError> {
    let endpoint = words::visible(endpoint)?;
    let url = match endpoint.split_once("://") {
        Some((scheme, rest)) => format!("{}://{rest}", scheme.to_ascii_lowercase()),
        None => {
            let (address, is_loopback) = address::of_api(endpoint)?;
            let sends_token = connection.token_file.is_some() && !is_loopback;
            if connection.cacert.is_some() || sends_token {
                format!("https://{address}")
            } else {
                format!("http://{address}")
            }
        }
    };
    let url = url.trim_end_matches('/');
    is_url(url)
        .then(|| url.to_owned())
        .ok_or(ParseError::Invalid)
}

/// All `--endpoint` options of the command line. If there are some on both sides of the command,
/// the parser keeps only those after it.
fn with_those_before_the_command(parsed: &[String]) -> Vec<String> {
    let words = std::env::args_os().map(|word| word.to_string_lossy().into_owned());
    let mut words = words.take_while(|word| word != "--");
    let mut all = Vec::new();
    while let Some(word) = words.next() {
        all.extend(match word.as_str() {
            "--endpoint" => words.next(),
            word => word.strip_prefix("--endpoint=").map(str::to_owned),
        });
    }
    if all.ends_with(parsed) && !parsed.is_empty() {
        all
    } else {
        parsed.to_vec()
    }
}

/// The node that the configuration `file` on this machine describes. An ordinary user may not read
/// that file, but may well use the node, which most often has the default address.
fn local_node(file: &Path, variables: &[(OsString, OsString)]) -> Result<Endpoints, CtlError> {
    let load = |file| config::LoadedConfig::of_local_node(variables.iter().cloned(), file);
    let loaded = match load(file) {
        // A file that $ASPEN_CONFIG names takes precedence, and so fails again.
        Err(ConfigError::Read { source, .. }) if source.kind() == ErrorKind::PermissionDenied => {
            load(Path::new("/dev/null"))
        }
        loaded => loaded,
    };
    Ok(of_node(&loaded?.settings))
}

/// Where this machine reaches its own listener on `listen`.
pub(crate) fn local_address(listen: SocketAddr) -> SocketAddr {
    if !listen.ip().is_unspecified() {
        return listen;
    }
    // A container may have no `::1`. A listener on `[::]` also takes IPv4.
    if listen.is_ipv6() && UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
        (Ipv6Addr::LOCALHOST, listen.port()).into()
    } else {
        (Ipv4Addr::LOCALHOST, listen.port()).into()
    }
}

/// The node on this machine that has these settings.
pub(super) fn of_node(settings: &Settings) -> Endpoints {
    let http = &settings.http;
    let address = local_address(http.listen);
    let tls_pin = http.tls().map(|(certificate, _)| LocalCertificate {
        address: address.to_string(),
        certificate: certificate.to_owned(),
    });
    let scheme = match tls_pin {
        Some(_) => "https",
        None => "http",
    };
    let token = token::of_local_node(http);
    let members = settings.cluster.initial_members.iter();
    let others = members.filter(|(id, _)| **id != settings.node.id);
    Endpoints {
        urls: vec![format!("{scheme}://{address}")],
        tls_pin,
        authority: None,
        others: others
            .map(|(_, member)| format!("{scheme}://{}", member.http))
            .collect(),
        token,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs::Permissions;
    use std::os::unix::fs::PermissionsExt as _;

    use nix::unistd::{Uid, setfsuid};

    use super::*;

    #[test]
    fn a_user_who_may_not_read_the_configuration_gets_the_default_address() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("config.toml");
        std::fs::write(&file, "[http]\nlisten = \"127.0.0.1:9\"\n").unwrap();
        assert_eq!(local_node(&file, &[]).unwrap().urls, ["http://127.0.0.1:9"]);

        std::fs::set_permissions(&file, Permissions::from_mode(0o000)).unwrap();
        // Permissions do not restrict root. This concerns only the present thread.
        let own = setfsuid(Uid::from_raw(65534));
        let found = local_node(&file, &[]);
        setfsuid(own);
        assert_eq!(found.unwrap().urls, ["http://127.0.0.1:8080"]);
    }
}
