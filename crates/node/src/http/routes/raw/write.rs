//! Turns a write with conditions into log entries that earlier releases can apply, too.
//!
//! An entry can compare values, but not their tags. So the node reads the value, checks its tag, and
//! writes on the condition that the key still has that value. If another write came between, and the
//! conditions may still hold (as `If-Match: *` does), the node makes another attempt.
//!
//! A retry with the same idempotency key may read another value, and must get the first result:
//!
//! - The fingerprint is that of the request, not of the entry.
//! - If the tag does not match, the node submits a compare-and-set that cannot succeed. That entry
//!   either returns the first result, or records the failure for later retries.
//! - Each attempt has an idempotency key of its own, and only its recorded outcome decides whether
//!   another follows. So a retry passes through the same attempts, and ends at the same one.
//!
//! If other writes keep changing the key for 10 s, the node gives up with 503.

use std::time::Duration;

use serde_json::json;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use super::{TaggedValue, precondition_failed};
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::access::rights::Permission;
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::input;
use crate::http::messages::preconditions::{EntityTag, Preconditions};
use crate::http::routes::kv::{read, submit};
use crate::raft::{AppliedWrite, Consistency, Node};
use aspen_base::model::entry::{Idempotent, Outcome, Plain, Request, Transaction};
use aspen_base::model::limits;

/// How long a write makes new attempts while others come first: less than the timeouts of proxies.
const CONTENTION_TIME: Duration = Duration::from_secs(10);

/// A PUT or a DELETE.
pub(super) struct RawWrite {
    pub(super) key: String,
    pub(super) conditions: Preconditions,
    pub(super) idempotency_key: Option<String>,
}

#[derive(Clone)]
pub(super) struct NewValue {
    pub(super) text: String,
    pub(super) tag: EntityTag,
    pub(super) ttl: Option<u32>,
}

impl RawWrite {
    /// Sets the key, or deletes it if there is no `value`.
    pub(super) async fn run(
        &self,
        app: &AppState,
        node: &Node,
        caller: &Caller,
        value: Option<NewValue>,
    ) -> Result<AppliedWrite, ApiError> {
        let expect = if self.conditions.is_empty() {
            None
        } else if self.conditions == Preconditions::absent() {
            Some(None)
        } else {
            // Boxed, or each plain write would copy this large future.
            return Box::pin(self.read_and_write(app, node, caller, value)).await;
        };
        let identity = self.identity(caller, value.as_ref(), 0);
        let request = checked(caller, self.change(expect, value), identity)?;
        submit(app, node, request).await
    }

    async fn read_and_write(
        &self,
        app: &AppState,
        node: &Node,
        caller: &Caller,
        value: Option<NewValue>,
    ) -> Result<AppliedWrite, ApiError> {
        // A missing right or an invalid key takes precedence over a failed condition.
        checked(caller, self.certain_conflict(), None)?;
        let (began, mut attempt) = (Instant::now(), 0);
        loop {
            let found = read(node, caller, &self.key, Consistency::Linearizable).await?;
            let (current, tag, _share) = match found.value {
                Some(current) => {
                    let current = TaggedValue::of(app, current).await?;
                    (Some(current.value), Some(current.tag), current.share)
                }
                None => (None, None, None),
            };
            let identity = self.identity(caller, value.as_ref(), attempt);
            let change = if self.conditions.hold(tag.as_ref()) {
                self.change(Some(current), value.clone())
            } else if identity.is_some() {
                self.certain_conflict()
            } else {
                return Err(precondition_failed());
            };
            let written = submit(app, node, checked(caller, change, identity)?).await?;
            if self.conditions.allow_one_state() || !matches!(written.outcome, Outcome::Unmet(_)) {
                return Ok(written);
            }
            if !written.replayed && began.elapsed() > CONTENTION_TIME {
                let message = "other writes keep changing the key; nothing was done, try again";
                return Err(ApiError::new(Code::Overloaded, message));
            }
            attempt += 1;
        }
    }

    /// A compare-and-set needs no feature level, but its failure is final. So an attempt that may
    /// have to be repeated is a transaction, which fails with [`Outcome::Unmet`].
    pub(super) fn change(&self, expect: Option<Option<String>>, value: Option<NewValue>) -> Plain {
        let key = self.key.clone();
        match (expect, value.map(|value| (value.text, value.ttl))) {
            (None, None) => Plain::Delete { key },
            (None, Some((value, None))) => Plain::Set { key, value },
            (Some(expect), Some((value, None))) if self.conditions.allow_one_state() => {
                Plain::CompareAndSet { key, expect, value }
            }
            (expect, value) => {
                let expect = Vec::from_iter(expect.map(|expect| (key.clone(), expect)));
                let (set, delete) = match value {
                    Some((value, ttl)) => (vec![(key, value, ttl)], Vec::new()),
                    None => (Vec::new(), vec![key]),
                };
                Plain::Transaction(Transaction {
                    expect,
                    set,
                    delete,
                })
            }
        }
    }

    pub(super) fn certain_conflict(&self) -> Plain {
        let unguessable = rand::random::<u128>().to_string();
        Plain::CompareAndSet {
            key: self.key.clone(),
            expect: Some(unguessable.clone()),
            value: unguessable,
        }
    }

    /// The idempotency key and the fingerprint of an attempt. Both are stored, and a retry may reach
    /// a node of another release, so their form must not change.
    pub(super) fn identity(
        &self,
        caller: &Caller,
        value: Option<&NewValue>,
        attempt: u64,
    ) -> Option<(String, u128)> {
        let mut name = caller.scoped(self.idempotency_key.clone()?);
        if attempt > 0 {
            // No header can hold the first character.
            name = format!("\u{2}{attempt}{}", EntityTag::of(name.as_bytes()).as_str());
        }
        let value = value.map(|value| (value.tag.as_str(), value.ttl));
        let conditions = &self.conditions;
        let request = json!([
            self.key,
            value,
            conditions.if_match,
            conditions.if_none_match
        ]);
        Some((name, xxh3_128(request.to_string().as_bytes())))
    }
}

/// The entry for `change`, if the caller may make it and it is within the limits.
pub(super) fn checked(
    caller: &Caller,
    change: Plain,
    identity: Option<(String, u128)>,
) -> Result<Request, ApiError> {
    caller.require(Permission::Write(&change))?;
    limits::check_plain(&change)
        .map_err(|reason| input::invalid_write(reason, Code::PathTooLong))?;
    Ok(match identity {
        None => change.into(),
        Some((key, fingerprint)) => Request::Idempotent(Box::new(Idempotent {
            key,
            fingerprint,
            change,
        })),
    })
}
