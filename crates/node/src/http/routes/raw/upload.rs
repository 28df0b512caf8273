//! A PUT with `?ID=` and `Content-MD5`: OpenTofu or Terraform uploads its state under a lock.
//!
//! The tool repeats an upload after a failure, and sends no idempotency key. A late copy must not
//! replace a later state. The lock cannot decide that, because an upload does not say where its lock
//! is.
//!
//! - The idempotency key is derived from the key, the `ID` and the body, so all copies have one
//!   result. The header is not used: a proxy may add a new one to each copy.
//! - A run never returns to an earlier state, because each has a higher `serial`. A script may
//!   return to an earlier body. So a body is written again, unless the key has a higher `serial`, or
//!   a value that this `ID` has not uploaded.
//! - A lookup, or a node of an earlier release, may have recorded a conflict for an upload. So each
//!   attempt has an idempotency key of its own, as in [`super::write`].
//!
//! An upload with `ttl` or a condition is an ordinary write. If the cluster has forgotten an upload, or no
//! copy of it ever succeeded, a copy that a proxy has held back looks like `state push -force`, and is
//! stored.

use axum::body::Body;
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;

use super::write::{NewValue, RawWrite, checked};
use super::{TaggedValue, receive_value, stored};
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::messages::error::ApiError;
use crate::http::messages::preconditions::{EntityTag, Preconditions};
use crate::http::routes::kv::{mark_if_replayed, offload, read, submit};
use crate::raft::{AppliedWrite, Consistency, Node};
use aspen_base::model::entry::{Outcome, Plain};

/// `write` has no conditions.
pub(super) async fn handle(
    app: &AppState,
    caller: &Caller,
    write: RawWrite,
    lock_id: String,
    body: Body,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let upload = Upload {
        app,
        node: &node,
        caller,
        write,
        lock_id,
    };
    let (value, _share) = receive_value(app, body, None).await?;
    let written = upload.store(&value).await?;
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
    async fn store(&self, value: &NewValue) -> Result<AppliedWrite, ApiError> {
        let mut attempt = 0;
        let written = loop {
            let change = self.write.change(None, Some(value.clone()));
            let written = self.submit(&value.tag, change, attempt).await?;
            if matches!(written.outcome, Outcome::Done { .. }) {
                break written;
            }
            attempt += 1;
        };
        if written.replayed && self.returns_to(value).await? {
            let write = &self.write;
            let value = Some(value.clone());
            return write.run(self.app, self.node, self.caller, value).await;
        }
        Ok(written)
    }

    /// Whether a second upload of `value` changes the key, and undoes neither a later state nor a
    /// write of someone else.
    async fn returns_to(&self, value: &NewValue) -> Result<bool, ApiError> {
        let key = &self.write.key;
        let found = read(self.node, self.caller, key, Consistency::Linearizable).await?;
        let Some(current) = found.value else {
            return Ok(true);
        };
        let current = TaggedValue::of(self.app, current).await?;
        if current.tag == value.tag {
            return Ok(false);
        }
        let serial = serial_of(value.text.clone()).await?;
        if serial.is_some() && serial_of(current.value).await? > serial {
            return Ok(false);
        }
        let mut attempt = 0;
        loop {
            let lookup = self.write.certain_conflict();
            let found = self.submit(&current.tag, lookup, attempt).await?;
            let is_own = matches!(found.outcome, Outcome::Done { .. });
            if is_own || !found.replayed {
                return Ok(is_own);
            }
            attempt += 1;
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
