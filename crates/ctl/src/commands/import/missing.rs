//! Writes those pairs of a batch whose keys do not exist.
//!
//! A listing tells which keys exist. The others are written on the condition that they are still absent, so
//! no key is overwritten, whatever other clients do meanwhile.

use serde_json::json;

use crate::commands::keys::KEYS_PER_REQUEST;
use crate::connection::client::{Client, HttpRequest, encoded};
use crate::error::CtlError;
use aspen_base::protocol::api::requests::Pair;
use aspen_base::protocol::api::responses::{BatchDone, KeyPage};

/// Calls `on_written` with the pairs of each confirmed write. The keys of `pairs` must ascend.
pub(super) fn write(
    client: &Client,
    pairs: &[Pair],
    on_written: &mut dyn FnMut(&[&Pair]),
) -> Result<(), CtlError> {
    let written = absent(client, pairs).and_then(|absent| {
        if !absent.is_empty() {
            let condition = |pair: &&Pair| json!({ "key": pair.key, "absent": true });
            let expect = Vec::from_iter(absent.iter().map(condition));
            let body = json!({ "set": absent, "expect": expect }).to_string();
            client.write::<BatchDone>(HttpRequest::post("/api/kv", Some(&body)))?;
            on_written(&absent);
        }
        Ok(())
    });
    match written {
        // A key was written since the listing, or the token covers these keys with several prefixes.
        // Halving ends even if a key keeps coming and going, as a lock does.
        Err(error)
            if pairs.len() > 1 && (error.has_code("conflict") || error.has_code("forbidden")) =>
        {
            let (first, second) = pairs.split_at(pairs.len() / 2);
            write(client, first, on_written)?;
            write(client, second, on_written)
        }
        Err(error) if error.has_code("conflict") => Ok(()),
        written => written,
    }
}

/// Each page begins at the first key that is still in question, so the cluster's other keys cost little.
fn absent<'p>(client: &Client, mut pairs: &'p [Pair]) -> Result<Vec<&'p Pair>, CtlError> {
    let (mut absent, mut listed_to) = (Vec::new(), String::new());
    while let (Some(first), Some(last)) = (pairs.first(), pairs.last()) {
        let prefix = encoded(common_prefix(&first.key, &last.key));
        let after = just_before(&first.key).max(listed_to);
        let after = encoded(&after);
        let target = format!("/api/keys?limit={KEYS_PER_REQUEST}&prefix={prefix}&after={after}");
        let KeyPage { keys, next, .. } = client.request(HttpRequest::get(&target))?;
        let is_covered = |pair: &Pair| next.as_ref().is_none_or(|next| pair.key <= *next);
        let (covered, rest) = pairs.split_at(pairs.partition_point(is_covered));
        let is_absent = |pair: &&Pair| keys.binary_search(&pair.key).is_err();
        absent.extend(covered.iter().filter(is_absent));
        (pairs, listed_to) = (rest, next.unwrap_or_default());
    }
    Ok(absent)
}

/// A token may list only within its own prefixes. The length is limited, because the request must also have
/// room for a key.
fn common_prefix<'k>(one: &'k str, other: &str) -> &'k str {
    let same = one.bytes().zip(other.bytes()).take_while(|(a, b)| a == b);
    &one[..one.floor_char_boundary(same.take(512).count())]
}

/// A text that sorts before `key`, with hardly any key in between. A page cannot begin at a key, only
/// after one.
fn just_before(key: &str) -> String {
    let mut text = key.to_owned();
    if let Some(lower) = text.pop().and_then(|last| ('\u{1}'..last).next_back()) {
        text.extend([lower, char::MAX]);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_begins_before_its_first_key_and_within_whole_characters() {
        assert_eq!(just_before("app/b"), "app/a\u{10ffff}");
        assert_eq!(just_before("a\u{1}"), "a");
        assert_eq!(just_before("\u{e000}"), "\u{d7ff}\u{10ffff}");
        assert_eq!(common_prefix("app/ä", "app/ö"), "app/");
        assert_eq!(common_prefix("app", "app/x"), "app");
    }
}
