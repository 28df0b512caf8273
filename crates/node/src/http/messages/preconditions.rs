//! Entity tags, `If-Match` and `If-None-Match` (RFC 9110, sections 8.8.3 and 13).

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};

use super::error::ApiError;

const TAG_BYTES: usize = 2 * SHA256_OUTPUT_LEN + 2;

/// The SHA-256 of a value, in hexadecimal and in quotes. Clients keep tags, so this never changes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntityTag([u8; TAG_BYTES]);

impl EntityTag {
    pub(crate) fn of(value: &[u8]) -> Self {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut tag = [b'"'; TAG_BYTES];
        for (n, byte) in digest(&SHA256, value).as_ref().iter().enumerate() {
            tag[2 * n + 1] = DIGITS[usize::from(byte >> 4)];
            tag[2 * n + 2] = DIGITS[usize::from(byte & 15)];
        }
        Self(tag)
    }

    pub(crate) fn as_str(&self) -> &str {
        str::from_utf8(&self.0).unwrap_or_default()
    }

    pub(crate) fn add_to(&self, headers: &mut HeaderMap) {
        if let Ok(value) = HeaderValue::from_bytes(&self.0) {
            headers.insert(header::ETAG, value);
        }
    }
}

/// Matches every value, but not a missing key.
const ANY: &str = "*";

/// The conditions of a request. Each is a list of tags in their quotes, or [`ANY`] alone.
#[derive(Default, PartialEq, Eq)]
pub(crate) struct Preconditions {
    pub(crate) if_match: Option<Vec<String>>,
    pub(crate) if_none_match: Option<Vec<String>>,
}

impl Preconditions {
    pub(crate) fn parse(headers: &HeaderMap) -> Result<Self, ApiError> {
        Ok(Self {
            if_match: tags_in(headers, &header::IF_MATCH)?,
            if_none_match: tags_in(headers, &header::IF_NONE_MATCH)?,
        })
    }

    /// `If-None-Match: *`
    pub(crate) fn absent() -> Self {
        Self {
            if_match: None,
            if_none_match: Some(vec![ANY.to_owned()]),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.if_match.is_none() && self.if_none_match.is_none()
    }

    /// Whether at most one state of the key meets the conditions.
    pub(crate) fn allow_one_state(&self) -> bool {
        matches!(self.if_match.as_deref(), Some([tag]) if tag != ANY) || *self == Self::absent()
    }

    /// `current` is `None` for a missing key.
    pub(crate) fn hold(&self, current: Option<&EntityTag>) -> bool {
        let excluded = self.if_none_match.as_deref().unwrap_or_default();
        self.if_match_holds(current) && !any_matches(excluded, current)
    }

    pub(crate) fn if_match_holds(&self, current: Option<&EntityTag>) -> bool {
        let required = self.if_match.as_deref();
        required.is_none_or(|tags| any_matches(tags, current))
    }
}

fn any_matches(tags: &[String], current: Option<&EntityTag>) -> bool {
    current.is_some_and(|current| tags.iter().any(|tag| tag == ANY || tag == current.as_str()))
}

/// The tags in all lines of a header. A weak tag counts only in `If-None-Match`.
fn tags_in(headers: &HeaderMap, name: &HeaderName) -> Result<Option<Vec<String>>, ApiError> {
    if !headers.contains_key(name) {
        return Ok(None);
    }
    let lines = Vec::from_iter(headers.get_all(name).iter().map(HeaderValue::as_bytes));
    let list = lines.join(&b',');
    let list = String::from_utf8_lossy(&list);
    if list == ANY {
        return Ok(Some(vec![ANY.to_owned()]));
    }
    let (mut tags, mut rest) = (Vec::new(), &*list);
    loop {
        rest = rest.trim_start_matches([' ', '\t', ',']);
        if rest.is_empty() {
            return Ok(Some(tags));
        }
        let weak = rest.strip_prefix("W/");
        let opened = weak.unwrap_or(rest).strip_prefix('"');
        let Some((tag, after)) = opened.and_then(|text| text.split_once('"')) else {
            return Err(ApiError::bad_request(format!(
                "{name} must be *, or ETags with their double quotes; nothing was done"
            )));
        };
        if weak.is_none() || name == header::IF_NONE_MATCH {
            tags.push(format!("\"{tag}\""));
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn parse(lines: &str) -> Result<Preconditions, ApiError> {
        let mut headers = HeaderMap::new();
        for line in lines.replace("TAG", EntityTag::of(b"v").as_str()).lines() {
            let (name, value) = line.split_once(": ").unwrap();
            headers.append(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
        }
        Preconditions::parse(&headers)
    }

    #[test]
    fn conditions_hold_as_the_standard_says() {
        let states = [Some(EntityTag::of(b"v")), Some(EntityTag::of(b"")), None];
        for (lines, expected) in [
            ("", [true, true, true]),
            ("If-Match: TAG", [true, false, false]),
            ("If-Match: \"a,b\" ,, TAG", [true, false, false]),
            ("If-Match: \"a\"\nIf-Match: TAG", [true, false, false]),
            ("If-Match: W/TAG", [false, false, false]),
            ("If-Match: \"*\"", [false, false, false]),
            ("If-Match: ", [false, false, false]),
            ("If-Match: *", [true, true, false]),
            ("If-None-Match: *", [false, false, true]),
            ("If-None-Match: \"\", W/TAG", [false, true, true]),
            ("If-Match: *\nIf-None-Match: TAG", [false, true, false]),
        ] {
            let conditions = parse(lines).unwrap();
            let found = states.map(|state| conditions.hold(state.as_ref()));
            assert_eq!(found, expected, "{lines}");
        }
    }

    #[test]
    fn a_malformed_condition_is_refused() {
        for list in ["abc", "\"abc", "*, TAG", "TAG x", "w/TAG", "W/"] {
            assert!(parse(&format!("If-None-Match: {list}")).is_err(), "{list}");
        }
    }
}
