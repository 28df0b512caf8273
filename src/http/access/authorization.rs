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
use super::rights::{Permission, TokenRole, foreign_key};
use crate::config::sections::HttpSection;
use crate::config::settings::Secret;
use crate::http::messages::error::{ApiError, Code};

type Sha256 = [u8; SHA256_OUTPUT_LEN];

fn sha256(bytes: &[u8]) -> Sha256 {
    let mut sum = [0; SHA256_OUTPUT_LEN];
    sum.copy_from_slice(digest(&SHA256, bytes).as_ref());
    sum
}

#[derive(Default)]
struct Tokens {
    roles: HashMap<Sha256, Arc<TokenRole>>,
    /// The role of a request without a known token.
    anybody: Option<TokenRole>,
    has_admin: bool,
}

/// The tokens in effect. Until they are set, only the open paths are admitted.
#[derive(Clone, Default)]
pub(crate) struct Auth(watch::Sender<Tokens>);

impl Auth {
    /// Replaces the tokens, also for requests under way.
    pub(crate) fn set(&self, http: &HttpSection) {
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
        // Not told from `roles`: both settings may have the same token.
        let has_token = http.token.is_some() || http.second_token.is_some();
        let are_keys_open = !has_token && http.clients.is_empty();
        self.0.send_replace(Tokens {
            anybody: match roles.is_empty() {
                true => Some(TokenRole::Admin),
                false => are_keys_open.then_some(TokenRole::AllKeys),
            },
            has_admin: http.admin_token.is_some(),
            roles,
        });
    }

    /// Whether a request without a token may read and write all keys.
    pub(crate) fn are_keys_open(&self) -> bool {
        self.0.borrow().anybody.is_some()
    }

    /// Refuses a request whose token does not suffice for the `permission` of its path.
    pub(crate) fn admit(
        &self,
        permission: Option<Permission<'_>>,
        token: Option<&[u8]>,
    ) -> Result<Caller, ApiError> {
        let caller = self.caller(token);
        if let Some(permission) = permission {
            caller.require(permission)?;
        }
        Ok(caller)
    }

    /// Like [`Self::admit`], for a request whose sender does without the response. Its refusal is no
    /// fault, so it is not logged or counted, unless its token is wrong, or missing where keys need one.
    pub(crate) fn admit_probe(
        &self,
        permission: Permission<'_>,
        token: Option<&[u8]>,
    ) -> Result<Caller, ApiError> {
        let caller = self.caller(token);
        caller.decide(permission, true)?;
        Ok(caller)
    }

    fn caller(&self, token: Option<&[u8]>) -> Caller {
        let is_known = |token| self.0.borrow().roles.contains_key(&sha256(token));
        let token = token.map(|token| match token {
            // The node removes the quotes that an environment file leaves. Its clients may not.
            [b'"', bare @ .., b'"'] | [b'\'', bare @ .., b'\''] if !is_known(token) => sha256(bare),
            _ => sha256(token),
        });
        Caller {
            auth: self.clone(),
            token,
        }
    }
}

/// Who has sent a request. The routes find it among the request's extensions.
#[derive(Clone)]
pub(crate) struct Caller {
    auth: Auth,
    token: Option<Sha256>,
}

impl Caller {
    fn role<'a>(&self, tokens: &'a Tokens) -> Option<&'a TokenRole> {
        tokens.roles.get(self.token.as_ref()?).map(Arc::as_ref)
    }

    /// A refusal is logged and counted.
    pub(crate) fn require(&self, permission: Permission<'_>) -> Result<(), ApiError> {
        self.decide(permission, false)
    }

    fn decide(&self, permission: Permission<'_>, is_probe: bool) -> Result<(), ApiError> {
        let tokens = self.auth.0.borrow();
        let role = self.role(&tokens);
        if role
            .or(tokens.anybody.as_ref())
            .is_some_and(|it| it.allows(permission))
        {
            return Ok(());
        }
        let Some(role) = role else {
            let message = match self.token {
                Some(_) => "this request needs a token, and this node does not know the given one",
                None => "this request needs a token: Authorization: Bearer TOKEN",
            };
            let refusal = ApiError::new(Code::Unauthorized, message);
            // A wrong token always counts: it may be a guess.
            if is_probe && self.token.is_none() && tokens.anybody.is_some() {
                return Err(refusal.uncounted());
            }
            refusals::record(refusals::UNKNOWN, "a token that this node knows");
            return Err(refusal);
        };
        let right = match permission {
            Permission::Admin if !tokens.has_admin => {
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

    /// Resolves once the caller does not have what it needs, as after a reload.
    pub(crate) async fn until_refused(&self, permission: Permission<'_>) -> ApiError {
        let mut reloads = self.auth.0.subscribe();
        loop {
            if let Err(refusal) = self.require(permission) {
                return refusal;
            }
            // The sender is `self.auth`, so the channel stays open.
            let _ = reloads.changed().await;
        }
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
            let refusal = auth.admit(Some(permission), bearer_token(&headers)).err();
            refusal.map_or(200, |it| it.code().status().as_u16())
        })
    }

    #[test]
    fn each_token_closes_its_own_paths() {
        let (all, none) = ([200; 2], [401; 2]);
        for (set, expected) in [
            (&[][..], [all; 3]),
            (&["token"], [none, [200, 403], none]),
            (&["admin_token"], [[200, 401], [200, 401], all]),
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
            assert!(auth.admit(Some(permission), None).is_err());
            assert!(auth.admit(Some(permission), Some(b"same")).is_ok());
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
