//! `/`: the status page, for people with a browser. Programs that do not ask for HTML get a list of
//! paths, as JSON.
//!
//! The page is built from the three files in `status_page/`, and is the same for everybody. It
//! holds no data of the node, so it needs no token. Its script asks the node for data. If the node
//! wants a token, the page asks the user to enter one.
//!
//! The content security policy allows the page's own script and style, by their hashes, and
//! requests to its own origin. So text from the node would be harmless even if a bug inserted it as
//! HTML.

use std::sync::LazyLock;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ring::digest::{SHA256, digest};
use serde::Serialize;
use utoipa::ToSchema;

use super::openapi::PublicErrors;
use crate::http::AppState;
use crate::http::messages::{build_response, input};
use aspen_base::protocol::api::responses::Failure;

const PAGE: &str = include_str!("status_page/page.html");
const STYLE: &str = include_str!("status_page/page.css");
const SCRIPT: &str = include_str!("status_page/page.js");

const HTML: HeaderValue = HeaderValue::from_static("text/html; charset=utf-8");
const POLICY: HeaderName = header::CONTENT_SECURITY_POLICY;
/// `Retry-After` of the page while the node does not serve, in seconds. The page's script ignores
/// it and polls every two seconds.
const RETRY_AFTER: HeaderValue = HeaderValue::from_static("5");

/// The page and its policy.
struct RenderedPage {
    page: Bytes,
    policy: HeaderValue,
}

static RENDERED_PAGE: LazyLock<RenderedPage> = LazyLock::new(|| {
    let page = PAGE.replacen("/*STYLE*/", STYLE, 1);
    let page = page.replacen("/*SCRIPT*/", SCRIPT, 1);
    let policy = format!(
        "default-src 'none'; script-src '{}'; style-src '{}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
        hash(SCRIPT),
        hash(STYLE)
    );
    RenderedPage {
        page: page.into(),
        // The policy is visible ASCII, so this does not fail. The fallback forbids everything.
        policy: HeaderValue::try_from(policy)
            .unwrap_or(HeaderValue::from_static("default-src 'none'")),
    }
});

/// `sha256-...`: the form in which the policy allows `text` (`hash-source` in CSP level 3, 2.3.1).
fn hash(text: &str) -> String {
    format!(
        "sha256-{}",
        STANDARD.encode(digest(&SHA256, text.as_bytes()))
    )
}

/// The answer of `/` to a program.
#[derive(Serialize, ToSchema)]
pub(crate) struct Index {
    /// `aspen-node`
    program: &'static str,
    /// A hint for people.
    message: &'static str,
    /// The main paths of the API.
    see: [&'static str; 7],
}

const INDEX: Index = Index {
    program: "aspen-node",
    message: "a browser gets the status page here",
    see: [
        "/health",
        "/livez",
        "/readyz",
        "/status",
        "/metrics",
        "/openapi.json",
        "/api/kv",
    ],
};

/// The status page, for a browser; for others a list of paths.
#[utoipa::path(get, path = "/", tag = "node", responses(
    (status = 200, description = "The page if `Accept` names `text/html`, otherwise a list of paths",
        content((Index = "application/json"), (String = "text/html"))),
    (status = 503, description = "The node does not serve. A browser still gets the page, which shows the progress of a migration. Other clients get an error as JSON.\n\n\
        `too_many_connections`: The node has reached its connection limit.",
        content((Failure = "application/json"), (String = "text/html")),
        headers(("Retry-After" = u32, description = "Seconds after which to ask again"))),
    PublicErrors,
))]
pub(crate) async fn page(State(app): State<AppState>, headers: HeaderMap) -> Response {
    let phase = app.phase();
    let wants_html = input::accepts(&headers, "text/html");
    let mut response = match (wants_html, phase.serving_node()) {
        (true, Ok(_)) => html(),
        (true, Err(_)) => {
            let retry_after = [(header::RETRY_AFTER, RETRY_AFTER)];
            (StatusCode::SERVICE_UNAVAILABLE, retry_after, html()).into_response()
        }
        (false, Ok(_)) => build_response::json(StatusCode::OK, &INDEX),
        (false, Err(error)) => error.into_response(),
    };
    let accept = HeaderValue::from_static("accept");
    response.headers_mut().insert(header::VARY, accept);
    response
}

fn html() -> Response {
    let RenderedPage { page, policy } = &*RENDERED_PAGE;
    let mut response = build_response::with_type(StatusCode::OK, HTML, Body::from(page.clone()));
    response.headers_mut().insert(POLICY, policy.clone());
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    async fn get_page(accept: Option<&str>) -> Response {
        let mut headers = HeaderMap::new();
        if let Some(accept) = accept {
            headers.insert(header::ACCEPT, accept.parse().unwrap());
        }
        page(State(AppState::default()), headers).await
    }

    #[test]
    fn the_page_contains_exactly_the_hashed_style_and_script() {
        let page = std::str::from_utf8(&RENDERED_PAGE.page).unwrap();
        assert!(page.contains(&format!("<style>{STYLE}</style>")));
        assert!(page.contains(&format!("<script>{SCRIPT}</script>")));
        assert_eq!(page.matches("<script").count(), 1);
        assert_eq!(page.matches("<style").count(), 1);
        for end in ["</script", "</style", "<!--"] {
            assert!(!SCRIPT.contains(end) && !STYLE.contains(end), "{end}");
        }
        let policy = RENDERED_PAGE.policy.to_str().unwrap();
        assert!(policy.starts_with("default-src 'none'; script-src 'sha256-"));
        assert!(!policy.contains("unsafe"), "{policy}");
        // The output of `openssl dgst -sha256 -binary | base64` for empty input.
        let empty = "sha256-47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=";
        assert_eq!(hash(""), empty);
    }

    #[test]
    fn the_page_loads_nothing_external_and_inserts_no_text_as_html() {
        let page = std::str::from_utf8(&RENDERED_PAGE.page).unwrap();
        let svg_namespace = "http://www.w3.org/2000/svg";
        let found: Vec<_> = page.match_indices("http").collect();
        let foreign = found.iter().filter(|(at, _)| {
            let rest = &page[*at..];
            rest.starts_with("https://")
                || (rest.starts_with("http://") && !rest.starts_with(svg_namespace))
        });
        assert_eq!(foreign.count(), 0);
        for way in [
            "innerHTML",
            "outerHTML",
            "insertAdjacentHTML",
            "document.write",
            "eval(",
            "Function(",
            "setTimeout(\"",
            " style=",
            " onclick=",
            "url(",
            "@import",
        ] {
            assert!(!page.contains(way), "{way}");
        }
    }

    #[tokio::test]
    async fn before_the_node_serves_a_browser_gets_the_page_and_a_program_an_error() {
        let browser = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8";
        let page = get_page(Some(browser)).await;
        assert_eq!(page.status(), 503);
        assert_eq!(page.headers()[header::CONTENT_TYPE], HTML);
        assert!(page.headers().contains_key(POLICY));
        assert!(page.headers().contains_key(header::RETRY_AFTER));
        assert_eq!(page.headers()[header::VARY], "accept");
        for other in [None, Some("*/*"), Some("application/json")] {
            let error = get_page(other).await;
            assert_eq!(error.status(), 503);
            assert_eq!(error.headers()[header::CONTENT_TYPE], "application/json");
            assert_eq!(error.headers()[header::VARY], "accept");
        }
    }
}
