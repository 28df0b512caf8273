//! The token that requests carry. A command may run for longer than its token is valid, so the token
//! is read again when a node refuses it.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use crate::config::sections::HttpSection;
use crate::config::settings::Secret;
use crate::config::{self, Invisible};
use crate::ctl::error::CtlError;
use crate::typed::standard_stream::{self, or_standard_input};
use crate::typed::{secret, words};

/// Reads the variables of the node on this machine.
pub(crate) type ReadEnvironment = fn() -> Vec<(OsString, OsString)>;

#[derive(Default)]
enum TokenSource {
    /// Or a pipe, which can be read only once.
    #[default]
    Nothing,
    File(PathBuf),
    LocalNode(ReadEnvironment),
}

#[derive(Default)]
pub(crate) struct BearerToken {
    source: TokenSource,
    current: Mutex<Option<String>>,
}

impl BearerToken {
    #[allow(clippy::disallowed_methods)] // Kubernetes mounts secrets as links
    pub(super) fn from_file(path: &Path) -> Result<Self, CtlError> {
        let source = match !standard_stream::is_input(path) && path.is_file() {
            true => TokenSource::File(path.to_owned()),
            false => TokenSource::Nothing,
        };
        let current = Mutex::new(Some(read_token(path)?));
        Ok(Self { source, current })
    }

    pub(super) fn fixed(token: Option<&Secret>) -> Self {
        Self {
            source: TokenSource::Nothing,
            current: Mutex::new(token.map(|it| it.reveal().to_owned())),
        }
    }

    pub(super) fn of_local_node(http: &HttpSection) -> Self {
        let token = http.admin_token.as_ref().or(http.token.as_ref());
        Self {
            source: TokenSource::LocalNode(|| std::env::vars_os().collect()),
            current: Mutex::new(token.map(|it| it.reveal().to_owned())),
        }
    }

    pub(super) fn read_again_in(&mut self, environment: ReadEnvironment) {
        self.source = TokenSource::LocalNode(environment);
    }

    pub(super) fn current(&self) -> Option<String> {
        self.current.lock().clone()
    }

    /// What the source holds now, if that is a token and not the `refused` one.
    pub(super) fn successor_of(&self, refused: Option<&str>) -> Option<String> {
        let token = match &self.source {
            TokenSource::Nothing => return None,
            TokenSource::File(path) => read_token(path).ok()?,
            TokenSource::LocalNode(environment) => {
                let file = config::DEFAULT_FILE.as_ref();
                let loaded = config::LoadedConfig::of_local_node(environment(), file).ok()?;
                Self::of_local_node(&loaded.settings.http).current()?
            }
        };
        *self.current.lock() = Some(token.clone());
        Some(token).filter(|it| Some(&**it) != refused)
    }
}

#[allow(clippy::disallowed_methods)] // `path` may be a pipe, and is only read
fn read_token(path: &Path) -> Result<String, CtlError> {
    let text = std::fs::File::open(or_standard_input(path)).and_then(secret::read);
    let text = text.map_err(CtlError::file("read the token in", path))?;
    let token = words::bare(&text);
    if token.is_empty() || !token.bytes().all(|byte| byte.is_ascii_graphic()) {
        let invisible =
            Invisible::find(token).map(|invisible| format!(", and this text {invisible}"));
        let why = format!(
            "{} holds no token: expected one line of visible ASCII characters{}",
            path.display(),
            invisible.unwrap_or_default()
        );
        return Err(CtlError::Usage(why));
    }
    Ok(token.to_owned())
}
