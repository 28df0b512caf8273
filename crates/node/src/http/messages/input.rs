//! Parses and checks what clients send. A write that passes these checks may enter the Raft log.
//! The functions have no side effects, and are public only so that they can be fuzzed.
//!
//! - Unknown names and duplicate names are refused, in bodies and in queries: a typo in `expect`
//!   must not turn into an unconditional write.
//! - A key to be written has a limited length; a key to be read or deleted is limited only by the
//!   size of the request, so that the long keys of legacy data stay accessible.
//! - U+0000 is refused in keys to be written. SQLite can store it, but the `sqlite3` shell and C
//!   strings treat it as the end of the text. Two different keys could then look the same.

use std::time::Duration;

use http::{HeaderMap, HeaderValue, header};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;

use super::build_response;
use super::error::{ApiError, Code};
use super::limits::{DEFAULT_PAGE, DEFAULT_WAIT, MAX_LAG_MS, MAX_PAGE, MAX_PAGE_BYTES, MAX_WAIT};
use crate::raft::{Consistency, KeyFilter, Waiter};
use crate::store::Range;
use aspen_base::config::values::MIN_NODE_ID;
use aspen_base::input::address::is_address;
use aspen_base::input::excerpt::excerpt;
use aspen_base::input::invisible::Invisible;
use aspen_base::model::entry::{Plain, Transaction};
use aspen_base::model::limits::{self, InvalidWrite, MAX_IDEMPOTENCY_KEY_BYTES};
use aspen_base::protocol::api::requests::{self, NewMember, Object};

/// The part of a path before the key.
const PREFIX: &str = "/api/kv/";
/// The same for a raw value.
pub(crate) const RAW_PREFIX: &str = "/api/raw/";
/// OpenTofu appends this parameter to the address of a raw value. Only a PUT uses it.
const LOCK_ID: &str = "ID";

/// Whether an `Accept` header names `media_type`, which must be in lower case.
pub(crate) fn accepts(headers: &HeaderMap, media_type: &str) -> bool {
    headers.get_all(header::ACCEPT).iter().any(|value| {
        let value = value.to_str().unwrap_or_default().to_ascii_lowercase();
        value.contains(media_type)
    })
}

/// Requires the JSON content type, to stop requests from foreign web pages. Any page can make a
/// browser send this node a form, or a body without a type. Before a browser sends JSON, it asks
/// the node for permission (CORS), and the node never grants it.
pub(crate) fn require_json(headers: &HeaderMap) -> Result<(), ApiError> {
    let declared = headers.get(header::CONTENT_TYPE);
    let declared = declared.map(|value| value.as_bytes());
    let media_type = declared.and_then(|value| value.split(|byte| *byte == b';').next());
    let is_json = |value: &[u8]| value.trim_ascii().eq_ignore_ascii_case(b"application/json");
    if media_type.is_some_and(is_json) {
        Ok(())
    } else {
        let message = "send the body as JSON, with Content-Type: application/json";
        Err(ApiError::new(Code::NotJson, message))
    }
}

/// Refuses a body with a content encoding. Otherwise a compressed body would be reported as JSON
/// with a syntax error in its first byte.
pub(crate) fn refuse_content_encoding(headers: &HeaderMap) -> Result<(), ApiError> {
    let mut encodings = headers.get_all(header::CONTENT_ENCODING).iter();
    let is_identity = |value: &HeaderValue| value.as_bytes().eq_ignore_ascii_case(b"identity");
    if encodings.all(is_identity) {
        Ok(())
    } else {
        let message = "the node accepts no Content-Encoding; send the body uncompressed";
        Err(ApiError::new(Code::Compressed, message))
    }
}

fn body<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, ApiError> {
    if bytes.is_empty() {
        let message = "the body is empty; send JSON, such as {\"value\":\"...\"} for a key";
        return Err(ApiError::bad_request(message));
    }
    requests::read(bytes).map_err(|error| {
        ApiError::bad_request(excerpt(format_args!("the body is not understood: {error}")))
    })
}

/// The key in a path: whatever follows the prefix, percent-decoded. Slashes and
/// dots stand for themselves.
///
/// # Errors
/// When the key is not UTF-8, or a percent sign begins no valid escape.
pub fn key(path: &str) -> Result<String, ApiError> {
    decode_key(path.strip_prefix(PREFIX).unwrap_or_default())
}

/// Like [`key`], for a raw value.
pub(crate) fn raw_key(path: &str) -> Result<String, ApiError> {
    decode_key(path.strip_prefix(RAW_PREFIX).unwrap_or_default())
}

fn decode_key(encoded: &str) -> Result<String, ApiError> {
    let is_escape = |rest: &str| {
        let digits = rest.as_bytes().get(..2);
        digits.is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit))
    };
    if !encoded.split('%').skip(1).all(is_escape) {
        let message =
            "% in a path must be followed by two hexadecimal digits; write %25 for a percent sign";
        return Err(ApiError::bad_request(message));
    }
    let key = percent_decode_str(encoded).decode_utf8();
    key.map(String::from)
        .map_err(|_| ApiError::bad_request("the key is not UTF-8"))
}

/// The write of `key` that a body asks for.
///
/// # Errors
/// When the key must not be written, the body is not understood, or a value is
/// over its limit.
pub fn set(key: String, bytes: &[u8]) -> Result<Plain, ApiError> {
    let to_error = |invalid| invalid_write(invalid, Code::PathTooLong);
    limits::check_key(&key).map_err(to_error)?;
    let requests::Set {
        value,
        expect,
        absent,
        ttl,
    } = body(bytes)?;
    let expect = expected(expect, absent)?;
    let change = match expect {
        _ if ttl.is_some() => Plain::Transaction(Transaction {
            expect: Vec::from_iter(expect.map(|expect| (key.clone(), expect))),
            set: vec![(key, value, ttl)],
            delete: Vec::new(),
        }),
        None => Plain::Set { key, value },
        Some(expect) => Plain::CompareAndSet { key, expect, value },
    };
    limits::check_plain(&change).map_err(to_error)?;
    Ok(change)
}

/// The batch that a body asks for, which may be empty.
///
/// # Errors
/// When the body is not understood, a key must not be written or occurs twice, or a limit is
/// exceeded.
pub fn batch(bytes: &[u8]) -> Result<Plain, ApiError> {
    let requests::CappedBatch {
        set,
        delete,
        expect,
    } = body(bytes)?;
    let to_error = |invalid| invalid_write(invalid, Code::KeyTooLong);
    let excess = set.excess + delete.excess;
    if excess > 0 {
        let count = set.items.len() + delete.items.len() + excess;
        return Err(to_error(InvalidWrite::ManyKeys(count)));
    }
    if expect.excess > 0 {
        return Err(to_error(InvalidWrite::ManyConditions));
    }
    // Only a transaction raises the feature level.
    let is_plain = expect.items.is_empty() && set.items.iter().all(|pair| pair.0.ttl.is_none());
    let (set, delete, expect) = (
        set.items.into_iter(),
        delete.items,
        expect.items.into_iter(),
    );
    let change = if is_plain {
        Plain::Batch {
            set: set.map(|Object(it)| (it.key, it.value)).collect(),
            delete,
        }
    } else {
        Plain::Transaction(Transaction {
            expect: expect.map(condition).collect::<Result<_, _>>()?,
            set: set.map(|Object(it)| (it.key, it.value, it.ttl)).collect(),
            delete,
        })
    };
    limits::check_plain(&change).map_err(to_error)?;
    Ok(change)
}

/// Joins the two spellings of a condition. `Some(None)` means that the key must not exist.
fn expected(
    value: Option<Option<String>>,
    absent: Option<bool>,
) -> Result<Option<Option<String>>, ApiError> {
    match (value, absent) {
        (Some(Some(_)), Some(true)) => Err(ApiError::bad_request(
            "a condition has both an expected value and \"absent\": true; give only one",
        )),
        (_, Some(true)) => Ok(Some(None)),
        (value, _) => Ok(value),
    }
}

fn condition(
    Object(given): Object<requests::Expectation>,
) -> Result<(String, Option<String>), ApiError> {
    match expected(given.value, given.absent)? {
        Some(value) => Ok((given.key, value)),
        None => Err(ApiError::bad_request(
            "expect: each condition needs a \"value\", or \"absent\": true",
        )),
    }
}

/// The body of a raw PUT.
pub(crate) fn raw_value(bytes: &[u8]) -> Result<String, ApiError> {
    let value = str::from_utf8(bytes).map_err(|error| {
        ApiError::bad_request(format!(
            "a value is text, and byte {} of the body is not UTF-8; pass binary data through \
             base64, and UTF-16 or Windows-1252 through iconv",
            error.valid_up_to() + 1
        ))
    })?;
    limits::check_value(value).map_err(|invalid| invalid_write(invalid, Code::PathTooLong))?;
    Ok(value.to_owned())
}

/// The query of a raw GET: how fresh the value has to be, and the content type to send it as.
pub(crate) fn raw_get(query: Option<&str>) -> Result<(Consistency, HeaderValue), ApiError> {
    let names = ["consistency", "max_lag", "type", LOCK_ID];
    let [consistency, max_lag, content_type, _] = parameters(query, names)?;
    let consistency = parse_consistency(consistency.as_deref(), max_lag.as_deref())?;
    match content_type.as_deref() {
        None => Ok((consistency, build_response::TEXT)),
        Some("json") => Ok((consistency, build_response::JSON)),
        Some(_) => Err(ApiError::bad_request(
            "type must be json; leave it out for plain text",
        )),
    }
}

/// What the query of a raw PUT asks for.
pub(crate) enum RawPut {
    Value {
        ttl: Option<u32>,
        absent: bool,
        lock_id: Option<String>,
    },
    Lock,
}

pub(crate) fn raw_put(query: Option<&str>) -> Result<RawPut, ApiError> {
    let [ttl, absent, lock, lock_id] = parameters(query, ["ttl", "absent", "lock", LOCK_ID])?;
    let ttl = ttl.map(|text| {
        text.parse()
            .map_or(Err(InvalidWrite::Ttl), limits::check_ttl)
    });
    let ttl = ttl
        .transpose()
        .map_err(|invalid| ApiError::bad_request(invalid.to_string()))?;
    let absent = flag("absent", absent.as_deref())?;
    if !flag("lock", lock.as_deref())? {
        let lock_id = lock_id.filter(|id| !id.is_empty());
        return Ok(RawPut::Value {
            ttl,
            absent,
            lock_id,
        });
    }
    if ttl.is_some() || absent {
        let message = "lock=true cannot be combined with ttl or absent";
        return Err(ApiError::bad_request(message));
    }
    Ok(RawPut::Lock)
}

/// The flag `lock` of a raw DELETE.
pub(crate) fn raw_delete(query: Option<&str>) -> Result<bool, ApiError> {
    let [lock, _] = parameters(query, ["lock", LOCK_ID])?;
    flag("lock", lock.as_deref())
}

/// The key in an `Idempotency-Key`: a structured-field string (RFC 8941, 3.3.3), in quotes, or
/// without quotes if it needs none.
///
/// # Errors
/// When the key is malformed, empty, or longer than [`MAX_IDEMPOTENCY_KEY_BYTES`].
pub fn idempotency_key(field: &[u8]) -> Result<String, ApiError> {
    let key = match field {
        [b'"', quoted @ .., b'"'] => unescape(quoted),
        bare => {
            let is_bare = |byte: &u8| byte.is_ascii_graphic() && !b"\"\\,;".contains(byte);
            bare.iter().all(is_bare).then(|| bare.to_vec())
        }
    };
    let key = key.filter(|key| (1..=MAX_IDEMPOTENCY_KEY_BYTES).contains(&key.len()));
    key.and_then(|key| String::from_utf8(key).ok())
        .ok_or_else(|| {
            let message = format!(
                "the Idempotency-Key must have 1 to {MAX_IDEMPOTENCY_KEY_BYTES} printable ASCII \
                 characters, such as \"8e03978e-40d5-43dd-bc93-6894a57f9324\""
            );
            ApiError::new(Code::InvalidIdempotencyKey, message)
        })
}

/// Unescapes the text between the quotes of a structured-field string; `None` if it is malformed.
fn unescape(quoted: &[u8]) -> Option<Vec<u8>> {
    let mut key = Vec::with_capacity(quoted.len());
    let mut bytes = quoted.iter();
    while let Some(&byte) = bytes.next() {
        key.push(match byte {
            b'\\' => *bytes.next().filter(|byte| b"\"\\".contains(byte))?,
            b'"' => return None,
            b' '..=b'~' => byte,
            _ => return None,
        });
    }
    Some(key)
}

/// The id of the next leader, if the body names one.
///
/// # Errors
/// When the body is not understood.
pub(crate) fn next_leader(bytes: &[u8]) -> Result<Option<u64>, ApiError> {
    let requests::Lead { id } = body(bytes)?;
    Ok(id)
}

/// The member that a body describes.
///
/// # Errors
/// When the body is not understood, or the id or the address is invalid.
pub(crate) fn member(bytes: &[u8]) -> Result<NewMember, ApiError> {
    let member: NewMember = body(bytes)?;
    check_member(member.id, "peer", &member.peer)?;
    Ok(member)
}

/// Checks a member's id and its peer address, which the body has under the name `field`.
pub(crate) fn check_member(id: u64, field: &str, peer: &str) -> Result<(), ApiError> {
    if id < MIN_NODE_ID {
        return Err(ApiError::bad_request(format!(
            "an id is at least {MIN_NODE_ID}"
        )));
    }
    if let Some(invisible) = Invisible::find(peer) {
        let message = format!("{field} is {peer:?}, which {invisible}; remove that");
        return Err(ApiError::bad_request(message));
    }
    if !is_address(peer) {
        let message = format!("{field} is not a host and a port, such as \"10.0.0.4:7000\"");
        return Err(ApiError::bad_request(message));
    }
    Ok(())
}

/// The response to a write that may not enter the log; `too_long` is the code for a key that is too
/// long.
pub(crate) fn invalid_write(invalid: InvalidWrite, too_long: Code) -> ApiError {
    let code = match invalid {
        InvalidWrite::EmptyKey | InvalidWrite::NulInKey | InvalidWrite::Cluster => Code::InvalidKey,
        InvalidWrite::LongKey(_) => too_long,
        InvalidWrite::LargeValue(_) => Code::ValueTooLarge,
        InvalidWrite::ManyKeys(_) | InvalidWrite::LargeBatch(_) => Code::BatchTooLarge,
        InvalidWrite::DuplicateKey => Code::DuplicateKey,
        InvalidWrite::IdempotencyKey => Code::InvalidIdempotencyKey,
        InvalidWrite::Ttl | InvalidWrite::ConditionKey | InvalidWrite::ManyConditions => {
            Code::BadRequest
        }
    };
    ApiError::new(code, invalid.to_string())
}

/// How fresh a read of one key has to be.
///
/// # Errors
/// When the query is not understood.
pub fn consistency(query: Option<&str>) -> Result<Consistency, ApiError> {
    let [consistency, max_lag] = parameters(query, ["consistency", "max_lag"])?;
    parse_consistency(consistency.as_deref(), max_lag.as_deref())
}

/// Which page is asked for, and how fresh.
///
/// # Errors
/// When the query is not understood.
pub fn range(query: Option<&str>) -> Result<(Range, Consistency), ApiError> {
    let names = ["prefix", "after", "limit", "consistency", "max_lag"];
    let [prefix, after, limit, consistency, max_lag] = parameters(query, names)?;
    let consistency = parse_consistency(consistency.as_deref(), max_lag.as_deref())?;
    let limit = match limit {
        None => DEFAULT_PAGE,
        Some(text) => {
            let limit = text.parse().ok();
            let limit = limit.filter(|limit| (1..=MAX_PAGE).contains(limit));
            limit.ok_or_else(|| {
                ApiError::bad_request(format!("limit is not a number from 1 to {MAX_PAGE}"))
            })?
        }
    };
    let range = Range {
        prefix: prefix.unwrap_or_default(),
        after,
        limit,
        max_bytes: MAX_PAGE_BYTES,
    };
    Ok((range, consistency))
}

/// The prefix of the keys to count, and how fresh the count has to be.
pub(crate) fn count(query: Option<&str>) -> Result<(String, Consistency), ApiError> {
    let [prefix, consistency, max_lag] = parameters(query, ["prefix", "consistency", "max_lag"])?;
    let consistency = parse_consistency(consistency.as_deref(), max_lag.as_deref())?;
    Ok((prefix.unwrap_or_default(), consistency))
}

/// The prefix whose deletion a batch begins.
pub(crate) fn deleted_prefix(query: Option<&str>) -> Result<Option<String>, ApiError> {
    let [prefix] = parameters(query, ["prefix"])?;
    Ok(prefix)
}

/// The flag `keys` of `/status`. A query without it is ignored, as in earlier releases.
pub(crate) fn wants_keys(query: Option<&str>) -> Result<bool, ApiError> {
    let mut pairs = query.unwrap_or_default().split('&');
    if !pairs.any(|pair| pair == "keys" || pair.starts_with("keys=")) {
        return Ok(false);
    }
    let [keys] = parameters(query, ["keys"])?;
    flag("keys", keys.as_deref())
}

/// What a watch asks for.
pub(crate) struct WatchQuery {
    pub(crate) filter: KeyFilter,
    pub(crate) after: Option<u64>,
    pub(crate) wait: Duration,
    pub(crate) until: Option<u64>,
    /// Set if the client waits for its turn at a lock.
    pub(crate) waiter: Option<Waiter>,
}

/// A browser that resumes a stream repeats its first query, so `Last-Event-ID` overrides `after`.
pub(crate) fn watch(query: Option<&str>, headers: &HeaderMap) -> Result<WatchQuery, ApiError> {
    let names = [
        "prefix", "key", "after", "wait", "until", "waited", "refused",
    ];
    let [prefix, key, after, wait, until, waited, refused] = parameters(query, names)?;
    let filter = match (prefix, key) {
        (Some(_), Some(_)) => return Err(ApiError::bad_request("give either prefix or key")),
        (_, Some(key)) if key.is_empty() => return Err(ApiError::bad_request("key is empty")),
        (_, Some(key)) => KeyFilter::Key(key),
        (prefix, None) => KeyFilter::Prefix(prefix.unwrap_or_default()),
    };
    let index = |name, text: Option<&str>| {
        let index = text.map(str::parse).transpose();
        index.map_err(|_| {
            ApiError::bad_request(format!(
                "{name} is not an index, such as the Aspen-Index of a read"
            ))
        })
    };
    let resumed = headers.get("last-event-id").filter(|id| !id.is_empty());
    let resumed = index(
        "Last-Event-ID",
        resumed.map(|id| id.to_str().unwrap_or_default()),
    )?;
    let after = resumed.or(index("after", after.as_deref())?);
    let until = index("until", until.as_deref())?;
    let Ok(wait @ ..=MAX_WAIT) = wait.map_or(Ok(DEFAULT_WAIT), |text| text.parse()) else {
        return Err(ApiError::bad_request(format!(
            "wait is not a whole number of seconds from 0 to {MAX_WAIT}"
        )));
    };
    let waiter = waiter(waited.as_deref(), refused.as_deref())?;
    let is_plain = matches!(filter, KeyFilter::Key(_)) && after.or(until).is_none();
    if waiter.is_some() && !is_plain {
        let message = "waited needs a key, and cannot be combined with after or until";
        return Err(ApiError::bad_request(message));
    }
    Ok(WatchQuery {
        filter,
        after,
        wait: Duration::from_secs(wait),
        until,
        waiter,
    })
}

fn waiter(waited: Option<&str>, refused: Option<&str>) -> Result<Option<Waiter>, ApiError> {
    match waited.map(str::parse) {
        None if refused.is_none() => Ok(None),
        None => Err(ApiError::bad_request("refused needs waited")),
        Some(Err(_)) => Err(ApiError::bad_request(
            "waited is not a whole number of milliseconds",
        )),
        Some(Ok(milliseconds)) => Ok(Some(Waiter {
            waited: Duration::from_millis(milliseconds),
            was_refused: flag("refused", refused)?,
        })),
    }
}

/// Whether a probe asks for details: `?verbose`, as in Kubernetes.
///
/// # Errors
/// When the query is not understood.
pub fn verbose(query: Option<&str>) -> Result<bool, ApiError> {
    let [verbose] = parameters(query, ["verbose"])?;
    flag("verbose", verbose.as_deref())
}

/// The flag `failed` of a backup.
pub(crate) fn failed(query: Option<&str>) -> Result<bool, ApiError> {
    let [failed] = parameters(query, ["failed"])?;
    flag("failed", failed.as_deref())
}

/// The flag `accept` of a scrub.
pub(crate) fn accept(query: Option<&str>) -> Result<bool, ApiError> {
    let [accept] = parameters(query, ["accept"])?;
    flag("accept", accept.as_deref())
}

/// The flags `verbose` and `restart` of `/readyz`, in this order.
///
/// # Errors
/// When the query is not understood.
pub(crate) fn readyz_flags(query: Option<&str>) -> Result<(bool, bool), ApiError> {
    let [verbose, restart] = parameters(query, ["verbose", "restart"])?;
    Ok((
        flag("verbose", verbose.as_deref())?,
        flag("restart", restart.as_deref())?,
    ))
}

fn flag(name: &str, value: Option<&str>) -> Result<bool, ApiError> {
    match value {
        None | Some("false") => Ok(false),
        Some("" | "true") => Ok(true),
        Some(_) => Err(ApiError::bad_request(format!(
            "{name} is neither true nor false"
        ))),
    }
}

/// The index of the entry that a digest is asked for, if one is given.
///
/// # Errors
/// When the query is not understood.
pub(crate) fn digest_index(query: Option<&str>) -> Result<Option<u64>, ApiError> {
    let [at] = parameters(query, ["at"])?;
    let at = at.map(|text| text.parse()).transpose();
    at.map_err(|_| ApiError::bad_request("the parameter `at` is not the index of an entry"))
}

/// Refuses every parameter.
///
/// # Errors
/// When the query has a parameter.
pub(crate) fn no_parameters(query: Option<&str>) -> Result<(), ApiError> {
    let [] = parameters(query, [])?;
    Ok(())
}

fn parse_consistency(
    consistency: Option<&str>,
    max_lag: Option<&str>,
) -> Result<Consistency, ApiError> {
    match (consistency, max_lag) {
        (None | Some("linearizable"), None) => Ok(Consistency::Linearizable),
        (Some("lease"), None) => Ok(Consistency::Lease),
        (Some("stale"), None) => Ok(Consistency::Stale),
        (Some("stale"), Some(text)) => {
            let lag = text.parse().ok();
            let lag = lag.filter(|lag| (0..=MAX_LAG_MS).contains(lag));
            let lag = lag.map(Duration::from_millis).map(Consistency::Bounded);
            lag.ok_or_else(|| {
                let message =
                    format!("max_lag is not a number of milliseconds from 0 to {MAX_LAG_MS}");
                ApiError::bad_request(message)
            })
        }
        (None | Some("linearizable" | "lease"), Some(_)) => Err(ApiError::bad_request(
            "max_lag needs consistency=stale: other reads have no lag",
        )),
        (Some(_), _) => Err(ApiError::bad_request(
            "consistency must be linearizable, lease or stale",
        )),
    }
}

/// The values of a query's parameters in the order of `names`, decoded as form data. Fails if a
/// parameter is unknown, occurs twice, or is not UTF-8.
fn parameters<const N: usize>(
    query: Option<&str>,
    names: [&'static str; N],
) -> Result<[Option<String>; N], ApiError> {
    let mut values = [const { None }; N];
    let pairs = query.unwrap_or_default().split('&');
    for pair in pairs.filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let (name, value) = (decode(name)?, decode(value)?);
        let Some(at) = names.iter().position(|known| *known == name) else {
            let message = match N {
                0 => "this request takes no query parameters".to_owned(),
                _ => format!(
                    "the query has an unknown parameter; known: {}",
                    names.join(", ")
                ),
            };
            return Err(ApiError::bad_request(message));
        };
        if values[at].replace(value).is_some() {
            let message = format!("the query has {} more than once", names[at]);
            return Err(ApiError::bad_request(message));
        }
    }
    Ok(values)
}

fn decode(text: &str) -> Result<String, ApiError> {
    let spaced = text.replace('+', " ");
    let decoded = percent_decode_str(&spaced).decode_utf8();
    decoded
        .map(String::from)
        .map_err(|_| ApiError::bad_request("the query is not UTF-8"))
}

#[cfg(test)]
mod tests;
