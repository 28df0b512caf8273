//! The settings of a client, from arguments or the environment.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use rustls::RootCertStore;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use ureq::http::Uri;

use crate::internal::cause::Cause;
use crate::internal::connection::{Caller, Connection, RETRY_TIMEOUT};
use crate::internal::request::Sender;
use crate::internal::tls::Authorities;
use crate::internal::token::BearerToken;
use crate::{Client, Error, ErrorKind};

const DEFAULT_PORT: u16 = 8080;
/// How much of a CA file or token file is read: many times the size of a machine's trust store.
const MAX_FILE_BYTES: u64 = 16 << 20;
const USER_AGENT: &str = concat!("aspen-client/", env!("CARGO_PKG_VERSION"));

/// The settings of a [`Client`].
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    endpoints: Vec<String>,
    ca_file: Option<PathBuf>,
    token: Option<Token>,
    timeout: Duration,
}

#[derive(Clone)]
enum Token {
    Text(String),
    File(PathBuf),
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("(hidden)"),
            Self::File(path) => path.fmt(f),
        }
    }
}

impl Default for ClientBuilder {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1".to_owned()],
            ca_file: None,
            token: None,
            timeout: RETRY_TIMEOUT,
        }
    }
}

impl ClientBuilder {
    /// Begins with the settings in `ASPENCTL_ENDPOINTS` (separated by commas or spaces),
    /// `ASPENCTL_CACERT` and `ASPENCTL_TOKEN_FILE`. An empty variable counts as unset.
    pub fn from_env() -> Self {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty());
        let mut builder = Self {
            ca_file: variable("ASPENCTL_CACERT").map(PathBuf::from),
            token: variable("ASPENCTL_TOKEN_FILE").map(|path| Token::File(path.into())),
            ..Self::default()
        };
        if let Some(list) = variable("ASPENCTL_ENDPOINTS") {
            builder.endpoints = vec![list.to_string_lossy().into_owned()];
        }
        builder
    }

    /// The URLs of the nodes, or of a load balancer. The default is `127.0.0.1:8080`.
    ///
    /// An endpoint may also be `HOST:PORT`, or `HOST` for port 8080. It then uses `https` if there
    /// is a CA file, or if a token would leave this machine, and otherwise `http`.
    pub fn endpoints(mut self, endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let endpoints = endpoints.into_iter();
        self.endpoints = endpoints.map(|url| url.as_ref().to_owned()).collect();
        self
    }

    /// Trusts the CAs in this PEM file instead of the system's.
    pub fn ca_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(path.into());
        self
    }

    /// Sends this token with every request.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(Token::Text(token.into()));
        self
    }

    /// Sends the token in this file. The client reads the file again when a node refuses the token,
    /// so a rotation needs no restart.
    pub fn token_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.token = Some(Token::File(path.into()));
        self
    }

    /// The time limit of a request, including its retries. The default is 30 s.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Checks the settings, and reads the files. No node is contacted yet.
    pub fn build(self) -> Result<Client, Error> {
        if self.timeout.is_zero() {
            return Err(invalid("the timeout must be more than zero"));
        }
        let urls = self.urls()?;
        let roots = self.ca_file.as_deref().map(read_authorities).transpose()?;
        let token = match self.token {
            None => BearerToken::default(),
            Some(Token::Text(text)) => BearerToken::new(Some(parse_token(&text, "the setting")?)),
            Some(Token::File(path)) => {
                let mut token = BearerToken::new(Some(read_token(&path)?));
                // A pipe can be read only once. The program may change its working directory.
                if path.is_file()
                    && let Ok(path) = std::path::absolute(path)
                {
                    token.read_again_with(move || read_token(&path).ok());
                }
                token
            }
        };
        let sender = Sender::new(USER_AGENT, Arc::new(Authorities::new(roots)), token, None);
        Ok(Client {
            connection: Connection::new(sender, urls, Caller::Application),
            // A deadline must not overflow.
            timeout: Some(self.timeout.min(Duration::from_secs(u32::MAX.into()))),
            is_stale: false,
        })
    }

    fn urls(&self) -> Result<Vec<String>, Error> {
        // Some readers of environment files leave the quotes in the value.
        let is_separator = |c: char| c.is_whitespace() || ",;\"'".contains(c);
        let named = self
            .endpoints
            .iter()
            .flat_map(|list| list.split(is_separator));
        let mut urls = Vec::new();
        for endpoint in named.filter(|endpoint| !endpoint.is_empty()) {
            let example = "http://10.0.0.1:8080";
            let reason = format!("{endpoint:?} is not the URL of a node, such as {example}");
            urls.push(self.url_of(endpoint).ok_or_else(|| invalid(reason))?);
        }
        if urls.is_empty() {
            return Err(invalid("the list of endpoints is empty"));
        }
        Ok(urls)
    }

    fn url_of(&self, endpoint: &str) -> Option<String> {
        let url = if let Some((scheme, rest)) = endpoint.split_once("://") {
            format!("{}://{rest}", scheme.to_ascii_lowercase())
        } else {
            let mut address = endpoint.trim_end_matches('/').to_owned();
            let uri: Uri = address.parse().ok()?;
            let host = uri.host()?;
            if host.bytes().all(|byte| byte.is_ascii_digit()) {
                return None;
            }
            if host == address {
                address += &format!(":{DEFAULT_PORT}");
            }
            let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
            let is_loopback =
                ip.is_ok_and(|ip| ip.is_loopback()) || host.eq_ignore_ascii_case("localhost");
            if self.ca_file.is_some() || self.token.is_some() && !is_loopback {
                format!("https://{address}")
            } else {
                format!("http://{address}")
            }
        };
        let url = url.trim_end_matches('/');
        (is_url(url) && !url.contains(['?', '#'])).then(|| url.to_owned())
    }
}

/// The HTTP client would use the default port in place of one that is out of range.
pub fn is_url(text: &str) -> bool {
    let Ok(url) = text.parse::<Uri>() else {
        return false;
    };
    // A proxy may need a path, but with one of these it would become part of each key.
    let path = format!("{}/", url.path());
    if path.contains("/api/kv/") || path.contains("/api/raw/") {
        return false;
    }
    let authority = url.authority().map_or("", |authority| authority.as_str());
    let has_port = url.host().is_none_or(|host| !authority.ends_with(host));
    matches!(url.scheme_str(), Some("http" | "https")) && (!has_port || url.port_u16().is_some())
}

fn invalid(reason: impl Into<String>) -> Error {
    Error::local(ErrorKind::Configuration, reason)
}

fn read_text(what: &str, path: &Path) -> Result<String, Error> {
    let mut text = String::new();
    let read =
        File::open(path).and_then(|file| file.take(MAX_FILE_BYTES).read_to_string(&mut text));
    read.map_err(|error| {
        Error::new(Cause::Unreadable {
            file: format!("{what} {}", path.display()),
            source: Arc::new(error),
        })
    })?;
    Ok(text.replace('\u{feff}', ""))
}

fn read_token(path: &Path) -> Result<String, Error> {
    parse_token(&read_text("the token file", path)?, path.display())
}

fn parse_token(text: &str, source: impl fmt::Display) -> Result<String, Error> {
    let token = text.trim();
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(invalid(format!(
            "{source} holds no token: expected one line of visible ASCII characters"
        )));
    }
    Ok(token.to_owned())
}

fn read_authorities(path: &Path) -> Result<RootCertStore, Error> {
    let (pem, mut roots) = (read_text("the CA file", path)?, RootCertStore::empty());
    let pem = Vec::from_iter(pem.lines().map(str::trim)).join("\n");
    roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem.as_bytes()).flatten());
    if roots.is_empty() {
        return Err(invalid(format!(
            "{} holds no certificate in PEM format",
            path.display()
        )));
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_token_leaves_the_machine_unencrypted_only_if_the_url_says_so() {
        let builder = Client::builder().endpoints(["node, [::1] localhost:1/", "HTTP://node/"]);
        assert_eq!(builder.urls().unwrap()[0], "http://node:8080");
        assert_eq!(
            builder.token("secret").urls().unwrap(),
            [
                "https://node:8080",
                "http://[::1]:8080",
                "http://localhost:1",
                "http://node"
            ]
        );
    }

    #[test]
    fn unusable_settings_are_refused_before_any_request() {
        let endpoints = [
            "",
            "8080",
            "ftp://node",
            "node:80800",
            "http://",
            "http://node?a",
        ];
        let endpoints = endpoints.map(|endpoint| Client::builder().endpoints([endpoint]));
        let others = [
            Client::builder().token("two\nlines"),
            Client::builder().token_file("no-such-file"),
            Client::builder().ca_file("Cargo.toml"),
            Client::builder().timeout(Duration::ZERO),
        ];
        for builder in endpoints.into_iter().chain(others) {
            assert_eq!(
                builder.build().unwrap_err().kind(),
                ErrorKind::Configuration
            );
        }
    }

    #[test]
    fn debug_output_hides_the_token() {
        let builder = Client::builder().token("secret");
        assert!(!format!("{:?} {builder:?}", builder.clone().build()).contains("secret"));
    }

    #[test]
    fn the_path_of_a_proxy_is_accepted_but_not_that_of_the_keys() {
        assert!(is_url("http://a/api/kv-store"));
        assert!(!is_url("http://a/api/kv"));
        assert!(!is_url("http://a/v1/api/raw/shop"));
    }
}
