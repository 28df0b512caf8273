//! Finds the role of a request by its token, and asks `rights` whether it suffices.
//!
//! The node that a client asks decides; a forwarded request is not checked again. A request holds no
//! role, only the digest of its token, so each decision is made by the configuration of that moment.
//!
//! Tokens are looked up by their SHA-256. So the duration reveals nothing about a valid token, and
//! does not grow with the number of clients.

use std::collections::HashMap;
use std::sync::Arc;

use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use tokio::sync::watch;

use super::refusals;
use super::rights::{OpenAccess, OpenKeys, Origin, Permission, TokenRole, allows, foreign_key};
use crate::http::messages::error::{ApiError, Code};
use aspen_base::config::settings::HttpSection;
use aspen_base::config::values::Secret;

type Sha256 = [u8; SHA256_OUTPUT_LEN];

fn sha256(bytes: &[u8]) -> Sha256 {
    let mut sum = [0; SHA256_OUTPUT_LEN];
    sum.copy_from_slice(digest(&SHA256, bytes).as_ref());
    sum
}

#[derive(Default)]
struct Tokens {
    roles: HashMap<Sha256, Arc<TokenRole>>,
    open: OpenAccess,
    has_admin: bool,
    /// `http.open_keys`
    is_told_to_open_keys: bool,
}

impl Tokens {
    fn are_keys_open(&self) -> bool {
        self.open.keys != OpenKeys::Closed
    }

    /// Why a request without a known token is refused.
    fn refusal(&self, permission: Permission<'_>, has_token: bool) -> ApiError {
        if allows(self.open, None, Origin::Owner, Permission::Admin) && permission.is_for_admins() {
            let message = "this node has no admin token, so only root and the node's user may \
                           administer it, on its own machine and not through a proxy; for others, \
                           set http.admin_token";
            return ApiError::new(Code::Forbidden, message);
        }
        let is_open_locally = allows(self.open, None, Origin::Local, permission);
        let message = if is_open_locally {
            "this request needs a token, or http.open_keys = true on the node: without either, \
                 other machines can only get and set single keys"
        } else if has_token {
            "this request needs a token, and this node does not know the given one"
        } else {
            "this request needs a token: Authorization: Bearer TOKEN"
        };
        ApiError::new(Code::Unauthorized, message)
    }
}

/// The tokens in effect. Until they are set, only the open paths are admitted.
#[derive(Clone, Default)]
pub(crate) struct Auth(watch::Sender<Tokens>);

impl Auth {
    /// Applies the settings of a start.
    pub(crate) fn set(&self, http: &HttpSection) {
        self.replace(http, OpenAccess::of(http));
    }

    /// Replaces the tokens, also for requests under way. Removing a token opens nothing; only turning
    /// on `http.open_keys` does, if `may_open_keys`. Returns whether a start would open more.
    pub(crate) fn reload(&self, http: &HttpSection, may_open_keys: bool) -> bool {
        let wanted = OpenAccess::of(http);
        let mut open = wanted.limited_to(self.0.borrow().open);
        if may_open_keys && http.open_keys && !self.0.borrow().is_told_to_open_keys {
            open.keys = wanted.keys;
        }
        self.replace(http, open);
        open != wanted
    }

    /// Refuses all requests without a known token, whatever the settings say.
    pub(crate) fn close(&self) {
        self.0
            .send_modify(|tokens| tokens.open = OpenAccess::default());
    }

    fn replace(&self, http: &HttpSection, open: OpenAccess) {
        let mut roles = HashMap::new();
        let mut add = |tokens: [&Option<Secret>; 2], role: TokenRole| {
            let role = Arc::new(role);
            for token in tokens.into_iter().flatten() {
                refusals::register(role.name());
                roles.insert(sha256(token.reveal().as_bytes()), Arc::clone(&role));
            }
        };
        for (name, it) in &http.clients {
            add(
                [&it.token, &it.second_token],
                TokenRole::Client(name.clone(), it.clone()),
            );
        }
        add([&http.token, &http.second_token], TokenRole::AllKeys);
        add(
            [&http.admin_token, &http.second_admin_token],
            TokenRole::Admin,
        );
        refusals::register(refusals::UNKNOWN);
        self.0.send_replace(Tokens {
            roles,
            open,
            has_admin: http.admin_token.is_some(),
            is_told_to_open_keys: http.open_keys,
        });
    }

    /// Whether some requests without a token may read and write keys.
    pub(crate) fn are_keys_open(&self) -> bool {
        self.0.borrow().are_keys_open()
    }

    pub(crate) fn caller(&self, token: Option<&[u8]>, origin: Origin) -> Caller {
        let is_known = |token| self.0.borrow().roles.contains_key(&sha256(token));
        let token = token.map(|token| match token {
            // The node removes the quotes that an environment file leaves. Its clients may not.
            [b'"', bare @ .., b'"'] | [b'\'', bare @ .., b'\''] if !is_known(token) => sha256(bare),
            _ => sha256(token),
        });
        Caller {
            auth: self.clone(),
            token,
            origin,
        }
    }
}

/// Who has sent a request. The routes find it among the request's extensions.
#[derive(Clone)]
pub(crate) struct Caller {
    auth: Auth,
    token: Option<Sha256>,
    origin: Origin,
}

impl Caller {
    fn role<'a>(&self, tokens: &'a Tokens) -> Option<&'a TokenRole> {
        tokens.roles.get(self.token.as_ref()?).map(Arc::as_ref)
    }

    /// A refusal is logged and counted.
    pub(crate) fn require(&self, permission: Permission<'_>) -> Result<(), ApiError> {
        self.decide(permission, false)
    }

    /// Whether the caller lacks `permission`, but would have it as the node's owner.
    pub(crate) fn must_be_owner_for(&self, permission: Permission<'_>) -> bool {
        permission.is_for_admins() && {
            let tokens = self.auth.0.borrow();
            self.role(&tokens).is_none() && allows(tokens.open, None, Origin::Owner, permission)
        }
    }

    pub(crate) fn coming_from(self, origin: Origin) -> Self {
        Self { origin, ..self }
    }

    /// The sender of a probe does without the response. So its refusal is no fault, and is not logged
    /// or counted, unless its token is wrong, or missing where keys need one.
    pub(crate) fn decide(
        &self,
        permission: Permission<'_>,
        is_probe: bool,
    ) -> Result<(), ApiError> {
        let tokens = self.auth.0.borrow();
        let role = self.role(&tokens);
        if allows(tokens.open, role, self.origin, permission) {
            return Ok(());
        }
        let Some(role) = role else {
            let refusal = tokens.refusal(permission, self.token.is_some());
            // A wrong token always counts: it may be a guess.
            if is_probe && self.token.is_none() && tokens.are_keys_open() {
                return Err(refusal.uncounted());
            }
            refusals::record(refusals::UNKNOWN, "a token that this node knows");
            return Err(refusal);
        };
        let right = match permission {
            _ if permission.is_for_admins() && !tokens.has_admin => {
                "an admin token, and none is set; set http.admin_token and reload the node"
            }
            _ => permission.right(),
        };
        let mut message = format!("this request needs {right}");
        if let TokenRole::Client(name, client) = role {
            message = format!("the token is that of [http.clients.{name}], and {message}");
            if let Permission::Write(change) = permission
                && let Some(key) = foreign_key(client, change)
            {
                message = format!("{message}; it has none for the key {key:?}");
            }
        }
        let refusal = ApiError::new(Code::Forbidden, message);
        if is_probe {
            return Err(refusal.uncounted());
        }
        refusals::record(role.name(), right);
        Err(refusal)
    }

    /// Resolves once a watcher does not have what it needs, as after a reload.
    pub(crate) async fn until_refused(&self, permission: Permission<'_>) -> ApiError {
        let mut reloads = self.auth.0.subscribe();
        loop {
            if let Err(refusal) = self.require_still(permission) {
                return refusal;
            }
            // The sender is `self.auth`, so the channel stays open.
            let _ = reloads.changed().await;
        }
    }

    /// Like [`Self::require`], for a request that was admitted before the last reload.
    pub(crate) fn require_still(&self, permission: Permission<'_>) -> Result<(), ApiError> {
        self.require(Permission::SomeKeys)?;
        self.require(permission)
    }

    /// The name of the caller's token, for the log.
    pub(crate) fn name(&self) -> String {
        let tokens = self.auth.0.borrow();
        let name = self.role(&tokens).map(TokenRole::name);
        name.unwrap_or(refusals::UNKNOWN).to_owned()
    }

    /// The name under which the cluster remembers this caller's idempotency key. It depends on the
    /// client's name, so it outlasts a new token. No header can hold its first character.
    pub(crate) fn scoped(&self, key: String) -> String {
        match self.role(&self.auth.0.borrow()) {
            Some(TokenRole::Client(name, _)) => {
                let sum = sha256(format!("{name} {key}").as_bytes());
                format!("\u{1}{}", STANDARD_NO_PAD.encode(sum))
            }
            _ => key,
        }
    }
}

/// The token of `Authorization: Bearer TOKEN`, if the request has one.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    non_empty(credentials(headers, "Bearer ")?)
}

/// The password of `Authorization: Basic` (RFC 7617), if the request has one.
pub(crate) fn basic_password(headers: &HeaderMap) -> Option<Vec<u8>> {
    let encoded = credentials(headers, "Basic ")?.trim_ascii();
    let decoded = STANDARD.decode(encoded).ok()?;
    let colon = decoded.iter().position(|byte| *byte == b':')?;
    non_empty(&decoded[colon + 1..]).map(<[u8]>::to_vec)
}

/// What follows `scheme` in the `Authorization` header. `None` if there are several such headers: a
/// proxy in front of the node may have checked a different one.
fn credentials<'a>(headers: &'a HeaderMap, scheme: &str) -> Option<&'a [u8]> {
    let mut all = headers.get_all(header::AUTHORIZATION).iter();
    let (first, None) = (all.next()?, all.next()) else {
        return None;
    };
    let (given, rest) = first.as_bytes().split_at_checked(scheme.len())?;
    given
        .eq_ignore_ascii_case(scheme.as_bytes())
        .then_some(rest)
}

/// An empty token can never match. It counts as no token.
fn non_empty(token: &[u8]) -> Option<&[u8]> {
    Some(token.trim_ascii()).filter(|token| !token.is_empty())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use serde_json::json;

    use super::*;

    /// The status for a key and for an operator's command, on a node with the tokens `set`.
    fn statuses(set: &[&str], shown: &str) -> [u16; 2] {
        let mut http = json!({"listen": "127.0.0.1:1", "insecure": false, "max_connections": 1});
        set.iter().for_each(|key| http[*key] = json!(key));
        let (auth, mut headers) = (Auth::default(), HeaderMap::new());
        auth.set(&serde_json::from_value(http).unwrap());
        headers.insert(
            header::AUTHORIZATION,
            format!("Bearer {shown}").parse().unwrap(),
        );
        [Permission::SomeKeys, Permission::Admin].map(|permission| {
            let refusal = auth
                .caller(bearer_token(&headers), Origin::Owner)
                .require(permission)
                .err();
            refusal.map_or(200, |it| it.code().status().as_u16())
        })
    }

    #[test]
    fn each_token_closes_its_own_paths() {
        let (all, none) = ([200; 2], [401; 2]);
        for (set, expected) in [
            (&[][..], [all; 3]),
            (&["token"], [none, [200, 403], none]),
            (&["admin_token"], [none, none, all]),
            (&["token", "admin_token"], [none, [200, 403], all]),
        ] {
            assert_eq!(
                ["", "token", "admin_token"].map(|it| statuses(set, it)),
                expected,
                "{set:?}"
            );
        }
    }

    #[test]
    fn one_token_for_keys_and_for_operators_closes_both() {
        let http = json!({
            "listen": "127.0.0.1:1", "insecure": false, "max_connections": 1,
            "token": "same", "admin_token": "same",
        });
        let auth = Auth::default();
        auth.set(&serde_json::from_value(http).unwrap());
        for permission in [Permission::SomeKeys, Permission::Monitor, Permission::Admin] {
            assert!(
                auth.caller(None, Origin::Owner)
                    .require(permission)
                    .is_err()
            );
            assert!(
                auth.caller(Some(b"same"), Origin::Remote)
                    .require(permission)
                    .is_ok()
            );
        }
    }

    #[test]
    fn a_second_or_a_quoted_token_is_accepted_and_a_similar_one_is_not() {
        let set = ["token", "admin_token", "second_token", "second_admin_token"];
        for (shown, expected) in [
            ("second_token", [200, 403]),
            ("second_admin_token", [200; 2]),
            ("'token'", [200, 403]),
            ("toke", [401; 2]),
            ("tokens", [401; 2]),
        ] {
            assert_eq!(statuses(&set, shown), expected, "{shown}");
        }
    }

    #[test]
    fn the_header_is_read_as_the_standard_has_it() {
        let read = |values: &[&str]| {
            let mut headers = HeaderMap::new();
            for value in values {
                headers.append(header::AUTHORIZATION, value.parse().unwrap());
            }
            bearer_token(&headers).map(|token| String::from_utf8(token.to_vec()).unwrap())
        };
        assert_eq!(read(&["Bearer abc"]).as_deref(), Some("abc"));
        assert_eq!(read(&["bearer  abc "]).as_deref(), Some("abc"));
        for none in [
            &[] as &[&str],
            &["Bearer"],
            &["Bearer "],
            &["Basic abc"],
            &["abc"],
            &["Bearerabc"],
            &["Bearer abc", "Bearer abc"],
        ] {
            assert_eq!(read(none), None, "{none:?}");
        }
    }

    #[test]
    fn the_password_is_what_follows_the_first_colon() {
        let basic = |pair: &str| format!("Basic {}", STANDARD.encode(pair));
        for (values, expected) in [
            (vec![basic("user:abc")], Some("abc")),
            (vec![basic(":a:b")], Some("a:b")),
            (vec![basic("üser:abc\n")], Some("abc")),
            (vec![basic("u:abc").replace("Basic", "bASIC ")], Some("abc")),
            (vec![basic("abc")], None),
            (vec![basic("abc:")], None),
            (vec![basic("u:abc").replace("Basic", "Bearer")], None),
            (vec!["Basic u:abc".to_owned()], None),
            (vec![basic("u:abc"), basic("u:abc")], None),
        ] {
            let mut headers = HeaderMap::new();
            for value in &values {
                headers.append(header::AUTHORIZATION, value.parse().unwrap());
            }
            let expected = expected.map(Vec::from);
            assert_eq!(basic_password(&headers), expected, "{values:?}");
        }
    }
}
