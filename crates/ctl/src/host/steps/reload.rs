//! Gives a running node the credentials in `/etc/credstore`, and checks that they are in force.

use std::thread::sleep;
use std::time::{Duration, Instant};

use super::running::POLL_INTERVAL;
use crate::connection::client::{Client, HttpRequest};
use crate::connection::discover_members::status_of;
use crate::connection::endpoints::local_address;
use crate::error::CtlError;
use crate::host::cluster::credentials::{
    Credential, CredentialPair, accepts_secret, accepts_token,
};
use crate::host::service::{PackagedService, credentials, environment};
use crate::host::systemd::{UnitFacts, systemctl};
use crate::host::wait::{MEMBERS_TIMEOUT, wait_for};
use aspen_base::config::LoadedConfig;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Secret;
use aspen_base::os::exit::Exit;

/// `systemctl reload` only sends a signal, and does not wait for the node.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn reload(unit: &str) -> Result<(), CtlError> {
    // An operator's copy of the unit may lack the line that does this.
    credentials::pass_to(unit)?;
    systemctl(&["reload", "--", unit]).map(drop)
}

/// The state of the unit is read only now: at a boot, the node starts while its certificate is renewed.
pub(super) fn reload_certificate(service: &PackagedService) -> Result<(), CtlError> {
    let name = service.unit();
    let unit = wait_for(&name, MEMBERS_TIMEOUT, || match UnitFacts::of(&name)? {
        unit if unit.sub_state.starts_with("start") => {
            Err(CtlError::Transient(format!("{name} is starting")))
        }
        unit => Ok(unit),
    })?;
    // After a rollback, a unit of this name is the legacy node's, which a reload would end.
    if !matches!(unit.active_state.as_str(), "active" | "reloading") || !unit.reports_readiness {
        return Ok(());
    }
    systemctl(&["reload", "--", &name])?;
    wait_for(&name, RELOAD_TIMEOUT, || {
        if serves_other_certificate(service) {
            return Err(CtlError::Transient(format!(
                "{name} does not serve the new certificate at the address in its configuration. If \
                 [http] has a change that needs a restart, run `systemctl restart {name}`. Otherwise \
                 journalctl -u {name} may say why"
            )));
        }
        Ok(())
    })
}

/// Whether a running node may not have loaded the certificate in its file.
pub(in crate::host) fn serves_other_certificate(service: &PackagedService) -> bool {
    if !UnitFacts::of(&service.unit()).is_ok_and(|unit| unit.is_up() && unit.reports_readiness) {
        return false;
    }
    let variables = environment::of_service(service);
    let Ok(loaded) = LoadedConfig::of_local_node(variables, &service.config_file()) else {
        // No reload succeeds with such a configuration.
        return true;
    };
    let is_active =
        || UnitFacts::of(&service.unit()).is_ok_and(|unit| unit.active_state == "active");
    let was_active = is_active();
    // This client takes only the certificate that is in the node's file now.
    let response = Client::of_node(&loaded.settings)
        .and_then(|client| client.send(&client.endpoints()[0], HttpRequest::get("/livez")));
    match response {
        Ok(_) => false,
        Err(CtlError::Protocol { .. }) => true,
        // While a new `http.listen` waits for a restart, a reload loads no certificate. But a node that is
        // silent because it starts or stops loads the file by itself.
        Err(_) => was_active && is_active(),
    }
}

/// The tokens, the secret and the certificate that a node must have.
#[derive(Debug)]
pub(in crate::host) struct ExpectedCredentials {
    pub(crate) unit: String,
    pub(crate) settings: Settings,
    /// Its settings before the command. It must refuse the credentials that only these have.
    pub(crate) former: Option<Settings>,
}

impl ExpectedCredentials {
    pub(super) fn wait_and_check(&self) -> Result<(), CtlError> {
        let deadline = Instant::now() + RELOAD_TIMEOUT;
        loop {
            let Err(reason) = self.check() else {
                return Ok(());
            };
            if Instant::now() > deadline {
                let unit = &self.unit;
                return Err(CtlError::Partial {
                    message: format!(
                        "the new settings are not in force in {unit}: {reason}. journalctl -u {unit} may say why"
                    ),
                    exit: Exit::Config.code(),
                });
            }
            sleep(POLL_INTERVAL);
        }
    }

    pub(in crate::host) fn check(&self) -> Result<(), CtlError> {
        // This client takes only the certificate that is in the node's file now.
        let client = Client::of_node(&self.settings)?;
        let status = status_of(&client, &client.endpoints()[0])?;
        for credential in Credential::ALL {
            let Some(wanted) = credential.of_settings(&self.settings) else {
                continue;
            };
            let second_key = credential.second_key();
            // The value of a second token whose file is gone cannot be tried.
            let mut in_force = status.token_settings.iter().flatten();
            if !credential.has_second_in(&self.settings) && in_force.any(|key| key == second_key) {
                return Err(CtlError::Transient(format!("it still has an {second_key}")));
            }
            let former = self
                .former
                .as_ref()
                .and_then(|settings| credential.of_settings(settings));
            for value in wanted
                .values()
                .chain(former.iter().flat_map(CredentialPair::values))
            {
                let is_wanted = wanted.values().any(|other| other == value);
                if self.accepts(credential, value, &wanted.current)? != is_wanted {
                    let what = if is_wanted {
                        "refuses the new"
                    } else {
                        "still accepts the old"
                    };
                    return Err(CtlError::Transient(format!(
                        "it {what} {}",
                        credential.key()
                    )));
                }
            }
        }
        Ok(())
    }

    fn accepts(
        &self,
        credential: Credential,
        value: &Secret,
        current: &Secret,
    ) -> Result<bool, CtlError> {
        if credential != Credential::Secret {
            let client = Client::of_node_with_token(&self.settings, value)?;
            if credential == Credential::Token {
                return accepts_token(&client);
            }
            // With `http.insecure`, the status needs no token. This path does, and has no route.
            let response = client.send(&client.endpoints()[0], HttpRequest::get("/admin"))?;
            return Ok(!matches!(response.status().as_u16(), 401 | 403));
        }
        let peer = local_address(self.settings.cluster.peer_listen);
        // The handshake succeeds only if the node presents the current secret, or `value`.
        accepts_secret(
            &peer.to_string(),
            self.settings.node.id,
            CredentialPair::new(value, Some(current)),
        )
    }
}
