//! Where `aspenctl` reads its token, at first and when a node refuses it.

use std::ffi::OsString;
use std::io::ErrorKind;
use std::path::Path;

use aspen_client::internal::token::BearerToken;

use crate::error::CtlError;
use aspen_base::config;
use aspen_base::config::settings::HttpSection;
use aspen_base::config::values::Secret;
use aspen_base::input::invisible::Invisible;
use aspen_base::input::standard_stream::{self, or_standard_input};
use aspen_base::input::{secret, words};

/// Reads the variables of the node on this machine.
pub(crate) type ReadEnvironment = fn() -> Vec<(OsString, OsString)>;

#[allow(clippy::disallowed_methods)] // Kubernetes mounts secrets as links
pub(super) fn from_file(path: &Path) -> Result<BearerToken, CtlError> {
    let mut token = BearerToken::new(Some(read_token(path)?));
    // A pipe can be read only once.
    if !standard_stream::is_input(path) && path.is_file() {
        let path = path.to_owned();
        token.read_again_with(move || read_token(&path).ok());
    }
    Ok(token)
}

pub(super) fn fixed(token: Option<&Secret>) -> BearerToken {
    BearerToken::new(token.map(|token| token.reveal().to_owned()))
}

pub(super) fn of_local_node(http: &HttpSection) -> BearerToken {
    let mut token = fixed(strongest(http));
    read_again_in(&mut token, || std::env::vars_os().collect());
    token
}

pub(super) fn read_again_in(token: &mut BearerToken, environment: ReadEnvironment) {
    token.read_again_with(move || {
        let file = config::DEFAULT_FILE.as_ref();
        let loaded = config::LoadedConfig::of_local_node(environment(), file).ok()?;
        Some(strongest(&loaded.settings.http)?.reveal().to_owned())
    });
}

fn strongest(http: &HttpSection) -> Option<&Secret> {
    http.admin_token.as_ref().or(http.token.as_ref())
}

#[allow(clippy::disallowed_methods)] // `path` may be a pipe, and is only read
fn read_token(path: &Path) -> Result<String, CtlError> {
    let text = std::fs::File::open(or_standard_input(path)).and_then(secret::read);
    let text = text.map_err(|error| match error.kind() {
        ErrorKind::InvalidData => {
            CtlError::Usage(format!("{} holds no token: {error}", path.display()))
        }
        _ => CtlError::file("read the token in", path)(error),
    })?;
    let token = words::bare(&text);
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let invisible =
            Invisible::find(token).map(|invisible| format!(", and this text {invisible}"));
        let reason = format!(
            "{} holds no token: expected one line of visible ASCII characters{}",
            path.display(),
            invisible.unwrap_or_default()
        );
        return Err(CtlError::Usage(reason));
    }
    Ok(token.to_owned())
}
