//! A member's part in a rotation.

use crate::error::CtlError;
use crate::host::cluster::credentials::{Credential, CredentialPair};
use crate::host::cluster::{file, history};
use crate::host::refusal::Refusal;
use crate::host::setup::own_service::OwnService;
use crate::host::steps::{ExpectedCredentials, FileStep, Step, UnitStep};
use aspen_base::config::cluster_file::ClusterFile;
use aspen_base::config::settings::Settings;
use aspen_base::config::values::Secret;
use aspen_base::fs::durable;
use aspen_base::protocol::api::responses::Member;

/// The running node on this machine.
pub(super) struct RotatingMember {
    pub(super) own: OwnService,
    settings: Settings,
    pub(super) id: u64,
    pub(super) credential: Credential,
    /// Its present values.
    pub(super) pair: CredentialPair,
    pub(super) members: Vec<Member>,
    /// The file of the cluster as it is now, if the member keeps a copy.
    pub(super) file: Option<ClusterFile>,
}

impl RotatingMember {
    pub(super) fn read(own: OwnService, credential: Credential) -> Result<Self, CtlError> {
        let unit = own.service.unit();
        let refuse = |reason| Refusal::NotRotatable(credential.key(), reason);
        let (Some(loaded), Some(status)) = (&own.loaded, own.status()) else {
            return Err(refuse(format!(
                "{unit} does not answer. Start it, or remove it with aspenctl members remove"
            ))
            .into());
        };
        let settings = loaded.settings.clone();
        if !status.is_member() {
            return Err(refuse(format!(
                "{unit} is no member of its cluster. Run the command on one"
            ))
            .into());
        }
        let pair = credential
            .of_settings(&settings)
            .ok_or_else(|| refuse(format!("{unit} has none")))?;
        credential.require_no_variable(&own.launch, &unit)?;
        let second_key = credential.second_key();
        if pair.second.is_some() && !durable::exists(&own.service.credential(second_key)) {
            return Err(refuse(format!(
                "the configuration of {unit} sets {second_key}. Remove that first"
            ))
            .into());
        }
        let file = file::copy_of(&own.service).map(|copy| {
            match file::of_member(&own.service, &settings) {
                Ok(current) => current,
                // The operator has changed the node in a way that no cluster file describes.
                Err(_) => copy,
            }
        });
        Ok(Self {
            id: status.node_id,
            members: status.members,
            own,
            settings,
            credential,
            pair,
            file,
        })
    }

    /// The steps that give the node `pair` in place of `former`. The current value is written first: it is
    /// one that the node accepts already.
    pub(super) fn steps(&self, former: &CredentialPair, pair: &CredentialPair) -> Vec<Step> {
        let service = &self.own.service;
        let credential = self.credential;
        let write = |key, value: &Secret| {
            let path = service.credential(key);
            let purpose = format!("Write {}", path.display());
            FileStep::write_private(path, format!("{}\n", value.reveal()), &purpose)
        };
        let second = match &pair.second {
            Some(second) => write(credential.second_key(), second),
            None => FileStep::remove(service.credential(credential.second_key())),
        };
        let settings_with = |pair: &CredentialPair| {
            let mut settings = self.settings.clone();
            credential.set_in_settings(&mut settings, Some(pair.clone()));
            settings
        };
        let expected = ExpectedCredentials {
            unit: service.unit(),
            settings: settings_with(pair),
            former: Some(settings_with(former)),
        };
        let mut steps = Vec::new();
        if let Some(mut file) = self.file.clone() {
            // The copy goes first: its history must have the old value before that is gone.
            credential.set_in_file(&mut file, pair.clone());
            history::record(&mut file);
            let purpose = "Update the member's cluster file";
            steps.push(
                FileStep::write_private(service.cluster_file(), file.to_text(), purpose).into(),
            );
        }
        steps.extend([write(credential.key(), &pair.current), second].map(Step::from));
        steps.push(UnitStep::Reload(service.unit()).into());
        steps.push(UnitStep::AwaitCredentials(Box::new(expected)).into());
        steps
    }
}
