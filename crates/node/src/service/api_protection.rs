//! What this node tells other members, and its operator, of `[http]`.

use std::collections::BTreeMap;

use crate::http::ListenerAccess;
use aspen_base::config::LoadedConfig;
use aspen_base::config::settings::HttpSection;
use aspen_base::config::values::Secret;
use aspen_base::os::own_unit;
use aspen_base::protocol::member_settings::{
    ApiProtection, RoleSummary, TokenDigest, hash_of_rights,
};

/// `access` must have applied `http`.
pub(super) fn summarize(http: &HttpSection, access: &ListenerAccess) -> ApiProtection {
    let mut roles = BTreeMap::new();
    let mut tokens = BTreeMap::new();
    for (name, token, second_token) in [
        ("http.token", &http.token, &http.second_token),
        (
            "http.admin_token",
            &http.admin_token,
            &http.second_admin_token,
        ),
    ] {
        if token.is_some() || second_token.is_some() {
            let role = RoleSummary {
                has_second_token: token.is_some() && second_token.is_some(),
                rights: 0,
            };
            roles.insert(name.to_owned(), role);
            tokens.insert(name.to_owned(), digests(token.iter().chain(second_token)));
        }
    }
    for (name, client) in &http.clients {
        let role = RoleSummary {
            has_second_token: client.second_token.is_some(),
            rights: hash_of_rights(&client.read, &client.write, client.monitor),
        };
        let name = format!("http.clients.{name}");
        tokens.insert(
            name.clone(),
            digests(client.token.iter().chain(&client.second_token)),
        );
        roles.insert(name, role);
    }
    ApiProtection {
        has_tls: access.tls().is_some(),
        are_keys_open: access.auth().are_keys_open(),
        roles,
        tokens,
    }
}

/// `None` unless other machines can use the keys without a token. `loaded` is the configuration of the start.
pub(super) fn open_api_notice(loaded: &LoadedConfig, access: &ListenerAccess) -> Option<String> {
    let listen = loaded.settings.http.listen;
    if listen.ip().to_canonical().is_loopback() || !access.auth().are_keys_open() {
        return None;
    }
    let (place, reload) = match (
        loaded.stored_credential("http.token"),
        own_unit::enclosing_service(),
    ) {
        (Some(file), Some(unit)) => (
            file.display().to_string(),
            format!("run `systemctl reload {unit}`"),
        ),
        _ => ("http.token".to_owned(), "reload the node".to_owned()),
    };
    Some(format!(
        "the API on {listen} is open: other machines can get and set keys without a token. To close it, \
         give the clients a token, put it into {place}, add an admin token for the backups, and {reload}: \
         see \"Creating the tokens manually\" in /usr/share/doc/aspen/docs/operate/security.md"
    ))
}

fn digests<'a>(tokens: impl Iterator<Item = &'a Secret>) -> Vec<TokenDigest> {
    tokens
        .map(|token| TokenDigest::of(token.reveal()))
        .collect()
}
