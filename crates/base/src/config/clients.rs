//! The checks of `[http.clients]`: applications with a token and rights of their own.

use std::collections::BTreeMap;

use super::SettingsConflict;
use super::settings::HttpSection;

pub(super) const TABLE: &str = "http.clients";

/// Every client needs a token, and a token must tell whose it is.
pub(super) fn conflicts(http: &HttpSection) -> Vec<SettingsConflict> {
    let (mut found, mut owners) = (Vec::new(), BTreeMap::new());
    for (key, token) in [
        ("http.token", &http.token),
        ("http.second_token", &http.second_token),
        ("http.admin_token", &http.admin_token),
        ("http.second_admin_token", &http.second_admin_token),
    ] {
        owners.extend(token.as_ref().map(|it| (it.reveal(), key.to_owned())));
    }
    for (name, client) in &http.clients {
        let table = format!("{TABLE}.{name}");
        if client.token.is_none() {
            found.push(SettingsConflict {
                key: table.clone(),
                related_keys: vec![format!("{table}.token"), format!("{table}.token_file")],
                message: WITHOUT_TOKEN.into(),
            });
        }
        for (field, token) in [
            ("token", &client.token),
            ("second_token", &client.second_token),
        ] {
            let owner = token
                .as_ref()
                .and_then(|it| owners.insert(it.reveal(), table.clone()));
            found.extend(
                owner
                    .filter(|it| *it != table)
                    .map(|other| SettingsConflict {
                        key: format!("{table}.{field}"),
                        related_keys: Vec::new(),
                        message: format!(
                            "found the same token as in {other}, expected one of its own"
                        ),
                    }),
            );
        }
    }
    found
}

pub(super) const WITHOUT_TOKEN: &str =
    "found a client without a token, expected token_file or token";
