//! The checks that every request must pass before any route, and the headers of every response.

use std::net::{IpAddr, SocketAddr};

use axum::http::uri::Authority;
use axum::http::{HeaderMap, HeaderValue, Method, Request, Uri, header};
use axum::response::Response;
use tokio::net::TcpStream;

use super::path_permissions::required_permission;
use super::version_prefix;
use crate::http::access::authorization::{Caller, basic_password, bearer_token};
use crate::http::access::reload_tls_and_tokens::ListenerAccess;
use crate::http::access::rights::{Origin, Permission, allows_any_host};
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::input::RAW_PREFIX;
use crate::http::routes::legacy::error::refusal_for;
use crate::http::routes::legacy::paths as legacy_paths;
use aspen_base::net::local_peer::{LocalPeer, LocalUser};

/// Checks each request. The server calls it before the router. It is not a layer of the router, so
/// that no route can be added without it.
#[derive(Clone)]
pub(crate) struct RequestGuard {
    access: ListenerAccess,
    listening: SocketAddr,
    /// The client of the connection, if it is on this machine.
    local_peer: Option<LocalPeer>,
    /// Whether the request's host must be `localhost` or a loopback address. This stops DNS
    /// rebinding, where a web page makes its own host name resolve to loopback. A listener with TLS
    /// needs no such check, because its certificate is not valid for the page's host name.
    local_only: bool,
    /// The connection exceeds the connection limit.
    over_the_limit: bool,
}

/// The last check of a request that only root and the node's user may make. It asks the kernel, so it
/// is left to the few requests that need it.
#[must_use]
pub(crate) struct OwnerCheck {
    peer: LocalPeer,
    caller: Caller,
    permission: Permission<'static>,
    is_probe: bool,
    path: String,
}

impl OwnerCheck {
    /// The response for a caller who is not the owner.
    pub(crate) async fn refusal(self) -> Option<Response> {
        let origin = match self.peer.user().await {
            Some(LocalUser::Owner) => Origin::Owner,
            Some(LocalUser::Package) => Origin::BackupUser,
            Some(LocalUser::Other) | None => Origin::Local,
        };
        let decision = self
            .caller
            .coming_from(origin)
            .decide(self.permission, self.is_probe);
        Some(refusal_for(&self.path, decision.err()?))
    }
}

/// Monitoring paths: they are answered even above the connection limit.
pub(crate) const PROBES: [&str; 4] = ["/livez", "/readyz", "/health", "/metrics"];

impl RequestGuard {
    pub(crate) fn new(listening: SocketAddr, access: ListenerAccess) -> Self {
        let loopback = listening.ip().to_canonical().is_loopback();
        Self {
            local_only: loopback && access.tls().is_none(),
            over_the_limit: false,
            access,
            listening,
            local_peer: None,
        }
    }

    /// The guard for the requests on `stream`.
    pub(crate) fn for_connection(&self, stream: &TcpStream) -> Self {
        Self {
            local_peer: LocalPeer::of(stream, self.listening),
            ..self.clone()
        }
    }

    /// A guard for connections over the limit: each gets one request, and only a probe passes.
    pub(crate) fn over_the_limit(listening: SocketAddr, access: ListenerAccess) -> Self {
        Self {
            over_the_limit: true,
            ..Self::new(listening, access)
        }
    }

    /// Checks whether a request may pass. Strips the prefix `/v1` from its path, and adds its
    /// caller. If this returns an [`OwnerCheck`], the route must not run before that has passed.
    pub(crate) fn admit<B>(
        &self,
        request: &mut Request<B>,
    ) -> Result<Option<Box<OwnerCheck>>, ApiError> {
        version_prefix::strip(request.uri_mut());
        let hosts = hosts(request.uri(), request.headers());
        let is_local = |host: &Option<String>| host.as_deref().is_some_and(is_loopback);
        let has_foreign_host = self.local_only && !hosts.iter().all(is_local);
        let path = request.uri().path();
        let permission = required_permission(request.method(), path);
        if has_foreign_host
            && (request.headers().contains_key(header::ORIGIN)
                || !allows_any_host(self.access.has_legacy_data(), path))
        {
            let message = "the Host header names neither this machine's loopback address nor \
                           localhost; a proxy must send Host: localhost";
            return Err(ApiError::new(Code::HostNotAllowed, message));
        }
        if is_cross_site(&hosts, request.headers()) {
            let message = "the Origin and Host headers name different sites; a proxy that changes \
                           Host must send the original value in X-Forwarded-Host";
            return Err(ApiError::new(Code::HostNotAllowed, message));
        }
        if self.over_the_limit && !PROBES.contains(&path) {
            let message = "the node has reached its connection limit; try again";
            return Err(ApiError::new(Code::TooManyConnections, message));
        }
        // The status page asks for a token only once it has met this refusal, so that is no fault.
        let lacks_token = !request.headers().contains_key(header::AUTHORIZATION);
        if lacks_token && is_of_status_page(request) && !self.access.auth().are_keys_open() {
            return Err(
                ApiError::new(Code::Unauthorized, "this request needs a token").uncounted(),
            );
        }
        // A page of another site can send a GET without an `Origin`, for example as the address of
        // an image. The page does not see the response, but a request under `/admin` can make the
        // node read all its data. `Sec-Fetch-Site` reveals such a request. Browsers send that
        // header only to loopback or over TLS, so other listeners are not protected. Such a
        // listener needs `http.insecure`, and an operator who sets it accepts this risk.
        let fetch_site = request.headers().get("sec-fetch-site");
        let is_admin = path.starts_with("/admin") || legacy_paths::is_for_admins(path);
        if is_admin && fetch_site.is_some_and(|site| site == "cross-site") {
            let message =
                "this request comes from a web page of another site; open the address directly";
            return Err(ApiError::new(Code::HostNotAllowed, message));
        }
        // A browser may keep a Basic password, and add it to the requests of foreign pages. So no
        // response asks for one, and it counts only for raw values, which such a page cannot change.
        let password = if path.starts_with(RAW_PREFIX) {
            basic_password(request.headers())
        } else {
            None
        };
        let token = password.as_deref().or(bearer_token(request.headers()));
        // A proxy's socket says nothing about its client. But a listener on loopback has no other way
        // in, so an operator who puts a proxy there means to open the keys.
        let direct_peer = if is_forwarded(request.headers()) {
            None
        } else {
            self.local_peer
        };
        let is_on_loopback = self.listening.ip().to_canonical().is_loopback();
        let origin = if !has_foreign_host && (is_on_loopback || direct_peer.is_some()) {
            Origin::Local
        } else {
            Origin::Remote
        };
        let caller = self.access.auth().caller(token, origin);
        let is_probe = is_aspenctl_probe(request) || is_of_status_page(request);
        let mut owner_check = None;
        match (permission, direct_peer) {
            (Some(permission), Some(peer)) if caller.must_be_owner_for(permission) => {
                owner_check = Some(Box::new(OwnerCheck {
                    peer,
                    caller: caller.clone(),
                    permission,
                    is_probe,
                    path: path.to_owned(),
                }));
            }
            (Some(permission), _) => caller.decide(permission, is_probe)?,
            (None, _) => {}
        }
        request.extensions_mut().insert(caller);
        Ok(owner_check)
    }

    /// Sets the headers of every response. They forbid caching, and guessing the content type. On a
    /// connection over the limit, they also close the connection.
    pub(crate) fn add_response_headers(&self, headers: &mut HeaderMap) {
        if self.over_the_limit {
            headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        let nosniff = HeaderValue::from_static("nosniff");
        headers.insert(header::X_CONTENT_TYPE_OPTIONS, nosniff);
        headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    }
}

/// Whether `aspenctl` asks about the cluster. It does so before a command, whatever its token, and
/// goes on without the response.
fn is_aspenctl_probe<B>(request: &Request<B>) -> bool {
    let agent = || request.headers().get(header::USER_AGENT);
    matches!(request.uri().path(), "/status" | "/admin/members")
        && request.method() == Method::GET
        && agent().is_some_and(|agent| agent.as_bytes().starts_with(b"aspenctl/"))
}

/// Whether the status page asks for what it shows. It tries `/admin/members` with any token.
fn is_of_status_page<B>(request: &Request<B>) -> bool {
    matches!(
        request.uri().path(),
        "/status" | "/metrics" | "/admin/members"
    ) && request.method() == Method::GET
        && request.headers().contains_key("aspen-status-page")
}

/// The host that a proxy's client asked for. A web page of another site cannot set this header:
/// the browser would first ask the node for permission (CORS), and the node does not give it.
const FORWARDED_HOST: &str = "x-forwarded-host";

/// Whether a proxy says that it has sent the request for someone else.
fn is_forwarded(headers: &HeaderMap) -> bool {
    headers.keys().any(|name| {
        let name = name.as_str();
        name.starts_with("x-forwarded-") || matches!(name, "forwarded" | "via" | "x-real-ip")
    })
}

/// The hosts that a request names, `None` for an invalid one. HTTP/1.0 may name no host at all.
fn hosts(target: &Uri, headers: &HeaderMap) -> Vec<Option<String>> {
    // The request target may name a host, too (RFC 9112, 3.2.2). The list then has both hosts.
    let target = target.authority().map(|host| Some(host_name(host)));
    target
        .into_iter()
        .chain(hosts_in_header(headers, header::HOST.as_str()))
        .collect()
}

/// The names of the hosts in all headers of one kind.
fn hosts_in_header<'a>(
    headers: &'a HeaderMap,
    header: &str,
) -> impl Iterator<Item = Option<String>> + use<'a> {
    headers.get_all(header).iter().map(|host| {
        let text = host.to_str().ok()?;
        text.parse::<Authority>().ok().map(|host| host_name(&host))
    })
}

/// Whether a browser sent this request for a web page of another site. Such a page can post a form
/// to any address that the browser can reach. The browser then names the page's site in `Origin`.
/// Only host names are compared, and all loopback names count as one. An `Origin` without a host,
/// such as `null`, counts as another site.
fn is_cross_site(hosts: &[Option<String>], headers: &HeaderMap) -> bool {
    let mut origins = headers.get_all(header::ORIGIN).iter().map(|origin| {
        let text = origin.to_str().ok()?;
        let origin = text.parse::<Uri>().ok()?.into_parts().authority?;
        Some(host_name(&origin))
    });
    origins.any(|origin| {
        let Some(origin) = origin else { return true };
        let is_own = |host: String| host == origin || is_loopback(&host) && is_loopback(&origin);
        let forwarded = hosts_in_header(headers, FORWARDED_HOST);
        !hosts.iter().cloned().chain(forwarded).flatten().any(is_own)
    })
}

/// The host without a port and without brackets.
fn host_name(host: &Authority) -> String {
    let name = host.host().trim_start_matches('[').trim_end_matches(']');
    name.to_ascii_lowercase()
}

fn is_loopback(name: &str) -> bool {
    let address = name.parse::<IpAddr>();
    name == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn is_local(value: &str) -> bool {
        let mut headers = HeaderMap::new();
        headers.insert(header::HOST, value.parse().unwrap());
        let hosts = hosts(&Uri::from_static("/"), &headers);
        hosts
            .iter()
            .all(|host| host.as_deref().is_some_and(is_loopback))
    }

    #[test]
    fn loopback_hosts_pass_and_others_do_not() {
        for good in [
            "localhost",
            "LOCALHOST:8080",
            "127.0.0.1:8080",
            "127.8.8.8",
            "[::1]:8080",
        ] {
            assert!(is_local(good), "{good}");
        }
        for bad in [
            "evil.example",
            "localhost.evil.example:8080",
            "10.0.0.1",
            "",
            "@",
            "[::2]",
        ] {
            assert!(!is_local(bad), "{bad}");
        }
    }

    #[test]
    fn a_form_of_a_foreign_web_page_does_not_pass_at_any_address() {
        let is_foreign = |own: &'static str, origin: &'static str, forwarded: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(header::HOST, HeaderValue::from_static(own));
            headers.insert(header::ORIGIN, HeaderValue::from_static(origin));
            if !forwarded.is_empty() {
                headers.insert(FORWARDED_HOST, HeaderValue::from_static(forwarded));
            }
            is_cross_site(&hosts(&Uri::from_static("/"), &headers), &headers)
        };
        for (own, origin, forwarded) in [
            ("localhost:8080", "http://localhost:8080", ""),
            ("localhost:8080", "https://127.0.0.1", ""),
            ("127.0.0.1:8080", "http://[::1]:3000", ""),
            ("10.0.0.1:8080", "http://10.0.0.1:8080", ""),
            ("Node-1:8080", "http://node-1:8080", ""),
            ("localhost", "https://kv.example.org", "kv.example.org"),
        ] {
            assert!(!is_foreign(own, origin, forwarded), "{own} {origin}");
        }
        for own in ["localhost:8080", "10.0.0.1:8080", "kv.example.org"] {
            for origin in [
                "https://evil.example",
                "null",
                "",
                "localhost:8080/x",
                "file://",
            ] {
                assert!(is_foreign(own, origin, ""), "{own} {origin}");
            }
        }
        assert!(!is_cross_site(&[], &HeaderMap::new()));
    }
}
