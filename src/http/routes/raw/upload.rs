//! A PUT with `?ID=` and `Content-MD5`: OpenTofu or Terraform uploads its state under a lock.
//!
//! A node that hangs keeps the upload in its socket. The tool sends it again through another node,
//! later runs follow, and then the first copy is read. It must not replace their state. The lock
//! cannot decide that, because an upload does not say where its lock is.
//!
//! - The idempotency key is derived from the key, the `ID` and the body, so all copies have one
//!   result. The header is not used: a proxy may add a new one to each copy.
//! - A run never returns to an earlier state, because each has a higher `serial`. A script may
//!   return to an earlier body. So a body is written again, unless the key has a higher `serial`, or
//!   a value that this `ID` has not uploaded.
//! - The cluster may have forgotten the upload, or may never have seen it. But a node that resumes
//!   still has the state from before it hung. So an upload gets 503 if a state that is at least as
//!   new has reached the node after it. Only a client that still waits can repeat the request, so
//!   `state push -force` works, and an abandoned copy does nothing.
//! - The write is conditional on the value that was checked, because the node may also hang between
//!   the two. Each attempt has an idempotency key of its own, as in [`super::write`].

use axum::body::Body;
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;

use super::write::{CONTENTION_TIME, NewValue, RawWrite, checked, contended};
use super::{TaggedValue, receive_value, stored};
use crate::format::entry::{Outcome, Plain};
use crate::format::limits;
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::messages::error::{ApiError, Code};
use crate::http::messages::preconditions::{EntityTag, Preconditions};
use crate::http::routes::kv::{mark_if_replayed, offload, read, submit};
use crate::raft::{AppliedWrite, Consistency, Node};

/// `write` has no conditions.
pub(super) async fn handle(
    app: &AppState,
    caller: &Caller,
    write: RawWrite,
    lock_id: String,
    body: Body,
) -> Result<Response, ApiError> {
    // A missing right or an invalid key takes precedence over the errors of a read.
    checked(caller, write.certain_conflict(), None)?;
    let node = app.node()?;
    let upload = Upload {
        app,
        node: &node,
        caller,
        write,
        lock_id,
    };
    // This comes first, because a node that resumes is catching up meanwhile.
    let at_arrival = upload.current(Consistency::Stale).await?;
    let at_arrival = at_arrival.map(|current| current.tag);
    let (value, _share) = receive_value(app, body, None).await?;
    let written = upload.store(&value, at_arrival).await?;
    let response = stored(written.index, &value.tag);
    Ok(mark_if_replayed(Ok(response), written.replayed))
}

struct Upload<'a> {
    app: &'a AppState,
    node: &'a Node,
    caller: &'a Caller,
    write: RawWrite,
    lock_id: String,
}

impl Upload<'_> {
    async fn store(
        &self,
        value: &NewValue,
        at_arrival: Option<EntityTag>,
    ) -> Result<AppliedWrite, ApiError> {
        let serial = serial_of(value.text.clone()).await?;
        let began = Instant::now();
        let mut attempt = 0;
        loop {
            let (current, tag, _share) = match self.current(Consistency::Linearizable).await? {
                Some(current) => (Some(current.value), Some(current.tag), current.share),
                None => (None, None, None),
            };
            let current_serial = match &current {
                Some(current) if serial.is_some() => serial_of(current.clone()).await?,
                _ => None,
            };
            let is_overtaken = serial.is_some() && tag != at_arrival && current_serial >= serial;
            let change = match current {
                _ if is_overtaken => self.write.certain_conflict(),
                // Legacy data may have a value that is too long for a condition.
                Some(current) if current.len() > limits::MAX_VALUE_BYTES => {
                    self.write.change(None, Some(value.clone()))
                }
                current => self.write.change(Some(current), Some(value.clone())),
            };
            let written = self.submit(&value.tag, change, attempt).await?;
            if matches!(written.outcome, Outcome::Done { .. }) {
                if written.replayed
                    && current_serial <= serial
                    && self.returns_to(value, tag).await?
                {
                    let value = Some(value.clone());
                    return self
                        .write
                        .run(self.app, self.node, self.caller, value)
                        .await;
                }
                return Ok(written);
            }
            if !written.replayed && is_overtaken {
                let message = "a state that is at least as new was stored while this upload \
                               waited; nothing was done, send it again to replace that state";
                return Err(ApiError::new(Code::Overloaded, message));
            }
            if !written.replayed && began.elapsed() > CONTENTION_TIME {
                return Err(contended());
            }
            attempt += 1;
        }
    }

    /// Whether a second upload of `value` undoes no write of someone else, and changes the key,
    /// which has the tag `current`.
    async fn returns_to(
        &self,
        value: &NewValue,
        current: Option<EntityTag>,
    ) -> Result<bool, ApiError> {
        let Some(current) = current else {
            return Ok(true);
        };
        if current == value.tag {
            return Ok(false);
        }
        let mut attempt = 0;
        loop {
            let lookup = self.write.certain_conflict();
            let found = self.submit(&current, lookup, attempt).await?;
            let is_own = matches!(found.outcome, Outcome::Done { .. });
            if is_own || !found.replayed {
                return Ok(is_own);
            }
            attempt += 1;
        }
    }

    async fn current(&self, consistency: Consistency) -> Result<Option<TaggedValue>, ApiError> {
        let found = read(self.node, self.caller, &self.write.key, consistency).await?;
        match found.value {
            Some(value) => TaggedValue::of(self.app, value).await.map(Some),
            None => Ok(None),
        }
    }

    /// Submits `change` as an attempt to upload the body that has `tag`.
    async fn submit(
        &self,
        tag: &EntityTag,
        change: Plain,
        attempt: u64,
    ) -> Result<AppliedWrite, ApiError> {
        // The key is stored, so its form must not change. No header can hold its first character.
        let upload = json!([self.write.key, self.lock_id, tag.as_str()]).to_string();
        let digest = EntityTag::of(upload.as_bytes());
        let write = RawWrite {
            key: self.write.key.clone(),
            conditions: Preconditions::default(),
            idempotency_key: Some(format!("\u{4}{}", digest.as_str())),
        };
        let identity = write.identity(self.caller, None, attempt);
        submit(self.app, self.node, checked(self.caller, change, identity)?).await
    }
}

/// `None` if `text` is not a state. An encrypted state of OpenTofu shows its serial, too.
async fn serial_of(text: String) -> Result<Option<u64>, ApiError> {
    #[derive(Deserialize)]
    struct State {
        serial: u64,
    }
    // Serde would also take an array for a struct.
    if !text.trim_start().starts_with('{') {
        return Ok(None);
    }
    let parsed = offload(text.len(), move || {
        let state = serde_json::from_str::<State>(&text).ok();
        Ok(state.map(|state| state.serial))
    });
    parsed.await
}
