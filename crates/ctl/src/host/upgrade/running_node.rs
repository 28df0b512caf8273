//! The settings and the data of a legacy node that runs. Its files may have been changed or removed since it has read
//! them, so what its process has open and listens on counts.
//!
//! The process shows only the directory, the address and the ID. While a node runs, only a single node's
//! redb database can be verified, and only if no write arrives meanwhile. Other corruption is found after
//! the stop, too late for an undo.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use crate::host::facts::nodes::FoundNode;
use crate::host::facts::processes::NodeProcess;
use crate::host::refusal::Refusal;
use aspen_base::config::ConfigError;
use aspen_base::config::translate::Translation;
use aspen_base::fs::names::DataDir;
use aspen_base::fs::{durable, shell_quote};
use aspen_base::os::exit::Exit;
use aspen_migration::migration::detect::messages::corruption;
use aspen_migration::migration::detect::standalone;
use aspen_migration::migration::detect::summary::DataSummary;

/// For the reply to a request on the loopback interface.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);

/// Also returns a warning for each difference to what the next start of the legacy node would read.
pub(super) fn translate(
    node: &FoundNode,
    process: &NodeProcess,
) -> Result<(Translation, Vec<String>), Refusal> {
    let unit = &node.unit.name;
    let refuse = |error| Refusal::settings(unit, &error);
    let launch = node.launch();
    let mut warnings = Vec::new();
    let mut translation = match Translation::of(&launch) {
        Err(ConfigError::Missing { path, .. }) => {
            warnings.push(format!(
                "{} is gone. The ID, the directory and the address are those of the running node, and \
                 its other settings get their defaults.",
                path.display()
            ));
            let mut translation = Translation::of(&launch.with_config(None)).map_err(refuse)?;
            translation.file = Some(path);
            translation
        }
        other => other.map_err(refuse)?,
    };
    let mut differs = |what: &str, used: String, named: String| {
        warnings.push(format!("The node runs with the {what} {used}, but its settings say {named} by now. It keeps {used}."));
    };
    if !durable::is_same_dir(&translation.data_dir, &node.data_dir) {
        let named = translation.data_dir.display().to_string();
        differs("directory", node.data_dir.display().to_string(), named);
    }
    // Without a file, the ID is in the process's own flags or variables.
    if translation.file.is_some()
        && let Some(stored) = standalone::legacy_id(&DataDir::new(&node.data_dir))
        && let Some(named) = translation.id.replace(stored)
        && named != stored
    {
        differs("ID", stored.to_string(), named.to_string());
    }
    // A node that has only begun to start does not listen yet.
    if !process.listens_on.is_empty() && !process.listens_on.contains(&translation.listen) {
        let used = api_address(&process.listens_on).ok_or_else(|| Refusal::Settings {
            unit: unit.clone(),
            reason: format!(
                "they name the address {}, but the node listens on {:?}. Correct them",
                translation.listen, process.listens_on
            ),
        })?;
        differs("address", used.to_string(), translation.listen.to_string());
        translation.listen = used;
    }
    Ok((translation, warnings))
}

/// An upgrade that meets corruption after the stop cannot be undone. A member is not checked: it needs the
/// upgraded cluster for its recovery.
pub(super) fn require_intact(unit: &str, data: &DataSummary) -> Result<(), Refusal> {
    if data.membership.nodes.len() == 1
        && let Some(error) = data.corruption()
    {
        let reason = format!(
            "its data is corrupt. The legacy node still runs. When you are ready to recover it, run: \
             systemctl stop {}\n{}",
            shell_quote::word(unit),
            corruption::explain(&error)
        );
        return Err(Refusal::Start {
            reason,
            exit: Exit::Data,
        });
    }
    Ok(())
}

/// A legacy node also listens for other actors, which do not speak HTTP.
fn api_address(addresses: &[SocketAddr]) -> Option<SocketAddr> {
    let speaks_http = |address: &SocketAddr| -> std::io::Result<bool> {
        let mut stream = TcpStream::connect_timeout(address, REPLY_TIMEOUT)?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.write_all(b"GET /health HTTP/1.0\r\n\r\n")?;
        let mut reply = [0; 5];
        stream.read_exact(&mut reply)?;
        Ok(&reply == b"HTTP/")
    };
    let mut addresses = addresses.iter().copied();
    addresses.find(|address| speaks_http(address).unwrap_or(false))
}
