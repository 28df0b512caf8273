//! `/v1`: the prefix of this version of the API, in case there is another version later. A path
//! means the same without the prefix, so the prefix is stripped before any other code reads the
//! path.

use axum::http::Uri;
use axum::http::uri::PathAndQuery;

/// The optional prefix of a path.
pub(crate) const PREFIX: &str = "/v1";

/// Strips the prefix, once.
pub(super) fn strip(uri: &mut Uri) {
    let target = uri.path_and_query().map_or("", PathAndQuery::as_str);
    let Some(rest) = target.strip_prefix(PREFIX) else {
        return;
    };
    let rest = match rest.as_bytes().first() {
        Some(b'/') => rest.parse(),
        None | Some(b'?') => format!("/{rest}").parse(),
        // Another segment that only begins with the prefix, such as `/v10`.
        Some(_) => return,
    };
    let mut parts = std::mem::take(uri).into_parts();
    // Parsing cannot have failed: a valid path without its prefix is still valid.
    parts.path_and_query = rest.ok();
    *uri = Uri::from_parts(parts).unwrap_or_default();
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_path_means_the_same_with_the_prefix_and_without() {
        for (asked, meant) in [
            (
                "/v1/api/kv/a%2Fb?consistency=stale",
                "/api/kv/a%2Fb?consistency=stale",
            ),
            ("/v1", "/"),
            ("/v1?x", "/?x"),
            ("/v1/", "/"),
            ("/v1//admin", "//admin"),
            ("/v1/v1/status", "/v1/status"),
            ("/v10/status", "/v10/status"),
            ("/status", "/status"),
            ("/api/kv/v1/x", "/api/kv/v1/x"),
            (
                "http://localhost:8080/v1/status",
                "http://localhost:8080/status",
            ),
            ("*", "*"),
        ] {
            let mut uri: Uri = asked.parse().unwrap();
            strip(&mut uri);
            assert_eq!(uri, meant, "{asked}");
        }
    }
}
