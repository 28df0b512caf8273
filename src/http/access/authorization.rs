//! Authorization: decides which token a request needs. A path needs a token by default.
//!
//! | path | no token set | `http.token` alone | `http.admin_token` alone | both |
//! |---|---|---|---|---|
//! | `/`, `/health`, `/livez`, `/readyz` | open | open | open | open |
//! | `/admin` and below, legacy commands | open | 403 with the token, else 401 | the admin token | the admin token |
//! | everything else, known or not | open | the token | open | either |
//!
//! The health routes are open, because load balancers call them without a token. They reveal no key
//! and no value. About other nodes, they reveal only problems: for example, that a node cannot be
//! reached, lags behind, or holds different data. The page at `/` is static, and holds no data of
//! the node. The admin token is accepted wherever `http.token` is accepted. Only the exact paths
//! of the first row are always open, so a new route needs a token until it is listed there.
//!
//! Each token may have a second, equally valid one, so that an operator can rotate the token while
//! all clients keep their access.
//!
//! All tokens are padded to one length, so that the duration of a comparison does not reveal the
//! length of a token.

use axum::http::{HeaderMap, header};
use parking_lot::RwLock;
use subtle::{Choice, ConstantTimeEq as _};

use crate::config::settings::{HttpSettings, MAX_TOKEN, Secret};
use crate::http::messages::error::{ApiError, Code};
use crate::http::routes::legacy::paths as legacy_paths;

/// A token, padded with zero bytes to one length. Tokens hold no zero byte, so that different ones
/// stay different.
#[derive(Clone)]
struct PaddedToken([u8; MAX_TOKEN]);

impl PaddedToken {
    /// `None` if the input is longer than any valid token.
    fn new(token: &[u8]) -> Option<Self> {
        let mut bytes = [0; MAX_TOKEN];
        bytes.get_mut(..token.len())?.copy_from_slice(token);
        Some(Self(bytes))
    }

    fn matches(&self, other: Option<&Self>) -> Choice {
        other.map_or(Choice::from(0), |other| self.0.ct_eq(&other.0))
    }
}

/// The tokens in effect: at most two of each kind.
#[derive(Clone, Default)]
struct Tokens {
    token: Vec<PaddedToken>,
    admin: Vec<PaddedToken>,
}

/// Authorizes requests; the tokens can be replaced at any time.
#[derive(Default)]
pub(crate) struct Auth(RwLock<Tokens>);

/// What a path needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Requirement {
    Nothing,
    Token,
    Admin,
}

impl Requirement {
    fn of(path: &str) -> Self {
        match path {
            "/" | "/health" | "/livez" | "/readyz" => Self::Nothing,
            "/admin" => Self::Admin,
            path if path.starts_with("/admin/") => Self::Admin,
            path if legacy_paths::is_for_admins(path) => Self::Admin,
            _ => Self::Token,
        }
    }
}

/// Why a request is not let through.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AuthFailure {
    /// No token, or a wrong one.
    Unknown,
    /// The request has `http.token`, but the path needs the admin token.
    NotAdmin,
    /// The request has `http.token`, but the path needs an admin token, and none is configured.
    NoAdmin,
}

impl Tokens {
    fn decide(
        &self,
        requirement: Requirement,
        presented: Option<&PaddedToken>,
    ) -> Result<(), AuthFailure> {
        // All are compared, even after a match, so that the timing reveals nothing.
        let has = |expected: &[PaddedToken]| {
            let none = Choice::from(0);
            let same = |found, expected: &PaddedToken| found | expected.matches(presented);
            bool::from(expected.iter().fold(none, same))
        };
        let (is_token, is_admin) = (has(&self.token), has(&self.admin));
        match (requirement, self.token.is_empty(), self.admin.is_empty()) {
            (Requirement::Nothing, _, _) | (_, true, true) | (Requirement::Token, true, _) => {
                Ok(())
            }
            _ if is_admin => Ok(()),
            (Requirement::Token, _, _) if is_token => Ok(()),
            (Requirement::Admin, _, true) if is_token => Err(AuthFailure::NoAdmin),
            (Requirement::Admin, _, false) if is_token => Err(AuthFailure::NotAdmin),
            _ => Err(AuthFailure::Unknown),
        }
    }
}

impl Auth {
    /// Replaces the tokens, also for existing connections.
    pub(crate) fn set(&self, http: &HttpSettings) {
        let padded = |tokens: [&Option<Secret>; 2]| {
            let tokens = tokens.into_iter().flatten();
            // No token is left out here: the configuration refuses tokens longer than `MAX_TOKEN`.
            let padded = tokens.filter_map(|token| PaddedToken::new(token.reveal().as_bytes()));
            padded.collect()
        };
        *self.0.write() = Tokens {
            token: padded([&http.token, &http.second_token]),
            admin: padded([&http.admin_token, &http.second_admin_token]),
        };
    }

    /// Refuses a request that lacks the token that `path` needs.
    pub(crate) fn admit(&self, path: &str, headers: &HeaderMap) -> Result<(), ApiError> {
        let requirement = Requirement::of(path);
        if requirement == Requirement::Nothing {
            return Ok(());
        }
        let tokens = self.0.read();
        let decide = |token: Option<&[u8]>| {
            tokens.decide(requirement, token.and_then(PaddedToken::new).as_ref())
        };
        let presented = bearer_token(headers);
        // The node removes the quotes that an environment file leaves. Its clients may not.
        let decided = decide(presented).or_else(|refused| match presented {
            Some([b'"', token @ .., b'"'] | [b'\'', token @ .., b'\'']) => decide(Some(token)),
            _ => Err(refused),
        });
        decided.map_err(|refused| match refused {
            AuthFailure::Unknown => ApiError::new(
                Code::Unauthorized,
                "this request needs a token: Authorization: Bearer TOKEN",
            ),
            AuthFailure::NotAdmin => {
                ApiError::new(Code::Forbidden, "this request needs the admin token")
            }
            AuthFailure::NoAdmin => ApiError::new(
                Code::Forbidden,
                "this request needs an admin token, and none is set; \
                 set http.admin_token and reload the node",
            ),
        })
    }
}

/// The token of `Authorization: Bearer TOKEN`, if the request has one. Also `None` if there are
/// several `Authorization` headers: a proxy in front of the node may have checked a different one.
fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    let mut all = headers.get_all(header::AUTHORIZATION).iter();
    let (first, None) = (all.next()?, all.next()) else {
        return None;
    };
    let (scheme, token) = first.as_bytes().split_at_checked("Bearer ".len())?;
    let token = token.trim_ascii();
    // An empty token can never match. It counts as no token.
    (scheme.eq_ignore_ascii_case(b"Bearer ") && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used)]
    use super::*;
    use AuthFailure::{NoAdmin, NotAdmin, Unknown};
    use Requirement::{Admin, Nothing, Token};

    fn padded(text: &str) -> PaddedToken {
        PaddedToken::new(text.as_bytes()).unwrap()
    }

    /// The tokens of a node; the flags say which of them are configured.
    fn tokens(token: bool, admin: bool) -> Tokens {
        Tokens {
            token: token
                .then(|| padded("the-token-of-clients"))
                .into_iter()
                .collect(),
            admin: admin
                .then(|| padded("the-token-of-admins"))
                .into_iter()
                .collect(),
        }
    }

    #[test]
    fn every_case_of_the_table_is_decided_as_it_says() {
        let shown = [
            None,
            Some("wrong-wrong-wrong-wrong"),
            Some("the-token-of-clients"),
            Some("the-token-of-admins"),
        ];
        let no = Err(Unknown);
        let table = [
            // need, token set, admin token set; then nothing, wrong, token, admin token
            (Nothing, false, false, [Ok(()); 4]),
            (Nothing, true, true, [Ok(()); 4]),
            (Token, false, false, [Ok(()); 4]),
            (Admin, false, false, [Ok(()); 4]),
            (Token, true, false, [no, no, Ok(()), no]),
            (Admin, true, false, [no, no, Err(NoAdmin), no]),
            (Token, false, true, [Ok(()); 4]),
            (Admin, false, true, [no, no, no, Ok(())]),
            (Token, true, true, [no, no, Ok(()), Ok(())]),
            (Admin, true, true, [no, no, Err(NotAdmin), Ok(())]),
        ];
        for (requirement, token, admin, expected) in table {
            for (shown, expected) in shown.iter().zip(expected) {
                let decided = tokens(token, admin).decide(requirement, shown.map(padded).as_ref());
                assert_eq!(
                    decided, expected,
                    "{requirement:?} {token} {admin} {shown:?}"
                );
            }
        }
    }

    #[test]
    fn every_route_that_is_not_listed_as_open_needs_a_token() {
        for path in ["/", "/health", "/livez", "/readyz"] {
            assert_eq!(Requirement::of(path), Nothing);
        }
        for path in ["/admin", "/admin/", "/admin/shutdown", "/admin//members"] {
            assert_eq!(Requirement::of(path), Admin);
        }
        for path in [
            "",
            "*",
            "/metrics",
            "/status",
            "/openapi.json",
            "/api/kv/admin",
            "/nothing",
            "/health/",
            "/healthz",
            "//health",
            "/HEALTH",
            "/livez/../api/kv/x",
            "/administer",
        ] {
            assert_eq!(Requirement::of(path), Token, "{path}");
        }
    }

    #[test]
    fn a_prefix_or_an_extension_of_the_token_is_refused() {
        let all = tokens(true, true);
        for wrong in ["the-token-of-client", "the-token-of-clientss", "x", ""] {
            assert_eq!(all.decide(Token, Some(&padded(wrong))), Err(Unknown));
        }
        assert!(PaddedToken::new(&[b'x'; MAX_TOKEN + 1]).is_none());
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
    fn a_second_token_is_as_good_as_the_first_of_its_kind() {
        let mut all = tokens(true, true);
        all.token.push(padded("the-next-of-clients"));
        all.admin.push(padded("the-next-of-admins"));
        for token in ["the-token-of-clients", "the-next-of-clients"] {
            assert_eq!(all.decide(Token, Some(&padded(token))), Ok(()));
            assert_eq!(all.decide(Admin, Some(&padded(token))), Err(NotAdmin));
        }
        for token in ["the-token-of-admins", "the-next-of-admins"] {
            assert_eq!(all.decide(Admin, Some(&padded(token))), Ok(()));
        }
        assert_eq!(all.decide(Token, Some(&padded("wrong"))), Err(Unknown));
    }

    #[test]
    fn tokens_can_be_replaced_while_requests_come() {
        let auth = Auth::default();
        let set = |token: &str| {
            let loaded = serde_json::json!({
                "listen": "127.0.0.1:1", "insecure": false, "max_connections": 1, "token": token
            });
            auth.set(&serde_json::from_value(loaded).unwrap());
        };
        let mut headers = HeaderMap::new();
        assert!(auth.admit("/api/kv/x", &headers).is_ok());
        set("0123456789abcdef");
        assert!(auth.admit("/api/kv/x", &headers).is_err());
        let bearer = "Bearer 0123456789abcdef".parse().unwrap();
        headers.insert(header::AUTHORIZATION, bearer);
        assert!(auth.admit("/api/kv/x", &headers).is_ok());
        set("another-0123456789");
        assert!(auth.admit("/api/kv/x", &headers).is_err());
        assert!(auth.admit("/livez", &headers).is_ok());
    }
}
