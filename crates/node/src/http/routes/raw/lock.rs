//! `?lock=true`: the state lock of OpenTofu and Terraform.
//!
//! They repeat a request after a 5xx, and send no idempotency key. But each run describes itself in
//! a body with a unique `ID`, which it sends to lock and to unlock. So the idempotency key is derived
//! from the method, the key and the body. The header is not used: a proxy may add a new one to each
//! repetition.
//!
//! - A refusal must not be final, because a run that waits for the lock sends the same body again.
//!   So each attempt has an idempotency key of its own, as in [`super::write`]. An attempt follows
//!   only if it may succeed, so waiting adds no records.
//! - An unlock removes only a lock with its `ID`, even if the cluster has forgotten the request.
//! - The lock is a transaction like the unlock, so a cluster below that feature level refuses the
//!   lock, instead of granting one that it cannot release.

use axum::extract::Request;
use axum::http::Method;
use axum::response::Response;
use serde::Deserialize;
use serde_json::json;

use super::write::{NewValue, RawWrite, checked};
use super::{conflict_with, done, write_of};
use crate::http::AppState;
use crate::http::access::authorization::Caller;
use crate::http::messages::error::ApiError;
use crate::http::messages::input;
use crate::http::messages::preconditions::EntityTag;
use crate::http::routes::kv::{mark_if_replayed, read, submit};
use crate::raft::{AppliedWrite, Consistency, Node};
use aspen_base::model::entry::{Outcome, Plain};

/// A lock has about 200 bytes. This limit lets the event loop parse it.
const MAX_LOCK_BYTES: usize = 16 << 10;

/// Takes the lock for a PUT, and releases it for a DELETE.
pub(super) async fn handle(
    app: &AppState,
    caller: &Caller,
    key: String,
    request: Request,
) -> Result<Response, ApiError> {
    let node = app.node()?;
    let method = request.method().clone();
    let mut write = write_of(key, request.headers())?;
    if !write.conditions.is_empty() {
        let message = "lock=true cannot be combined with If-Match or If-None-Match";
        return Err(ApiError::bad_request(message));
    }
    input::refuse_content_encoding(request.headers())?;
    let received = app.limits().receive_body(request.into_body()).await?;
    if method == Method::DELETE && received.bytes.is_empty() {
        // Terraform's `force-unlock` names no lock, so nothing tells a repetition from a new request.
        // With a random key, the node itself can repeat the write if the leader fails.
        let random = || rand::random::<u128>().to_string();
        write.idempotency_key.get_or_insert_with(random);
        return Ok(success(&write.run(app, &node, caller, None).await?));
    }
    let Some(id) = lock_id(&received.bytes) else {
        return Err(ApiError::bad_request(format!(
            "with lock=true, the body must be a JSON object of at most {MAX_LOCK_BYTES} bytes with \
             a unique \"ID\", as OpenTofu and Terraform send it; nothing was done"
        )));
    };
    let body = input::raw_value(&received.bytes)?;
    // The key is stored, so its form must not change. No header can hold its first character.
    let digest = EntityTag::of(
        json!([method.as_str(), write.key, body])
            .to_string()
            .as_bytes(),
    );
    write.idempotency_key = Some(format!("\u{3}{}", digest.as_str()));
    let lock = Lock {
        app,
        node: &node,
        caller,
        write,
    };
    if method == Method::DELETE {
        lock.release(&id).await
    } else {
        lock.acquire(body).await
    }
}

struct Lock<'a> {
    app: &'a AppState,
    node: &'a Node,
    caller: &'a Caller,
    write: RawWrite,
}

impl Lock<'_> {
    async fn acquire(&self, body: String) -> Result<Response, ApiError> {
        let value = NewValue {
            tag: EntityTag::of(body.as_bytes()),
            text: body,
            ttl: None,
        };
        let mut attempt = 0;
        loop {
            let set_if_absent = self.write.change(Some(None), Some(value.clone()));
            let written = self.submit(set_if_absent, attempt).await?;
            if matches!(written.outcome, Outcome::Done { .. }) {
                let mut response = success(&written);
                value.tag.add_to(response.headers_mut());
                return Ok(response);
            }
            match self.holder().await? {
                None => {}
                // A later attempt may have taken the lock, and then has the result.
                Some(holder) if written.replayed && holder == value.text => {}
                Some(holder) => return conflict_with(self.app, holder),
            }
            attempt += 1;
        }
    }

    /// Succeeds if nobody holds the lock, too.
    async fn release(&self, id: &str) -> Result<Response, ApiError> {
        let mut earlier_success = None;
        let mut attempt = 0;
        loop {
            let holder = self.holder().await?;
            let holder_id = holder.as_ref().and_then(|text| lock_id(text.as_bytes()));
            if holder_id.as_deref() == Some(id) {
                let delete_if_unchanged = self.write.change(Some(holder), None);
                let written = self.submit(delete_if_unchanged, attempt).await?;
                match written.outcome {
                    Outcome::Done { .. } if !written.replayed => return Ok(success(&written)),
                    // That entry may have removed an earlier lock with this ID, so look again.
                    Outcome::Done { .. } => earlier_success = Some(written),
                    _ => {}
                }
                attempt += 1;
                continue;
            }
            // There is nothing to remove. The first result tells a repetition from a wrong ID.
            let first = match earlier_success {
                Some(written) => written,
                None => self.submit(self.write.certain_conflict(), 0).await?,
            };
            let succeeded = matches!(
                first.outcome,
                Outcome::Done { .. } | Outcome::Conflict { current: None }
            );
            return match holder {
                Some(holder) if !succeeded => conflict_with(self.app, holder),
                _ => Ok(success(&first)),
            };
        }
    }

    async fn holder(&self) -> Result<Option<String>, ApiError> {
        let key = &self.write.key;
        let found = read(self.node, self.caller, key, Consistency::Linearizable).await?;
        Ok(found.value)
    }

    async fn submit(&self, change: Plain, attempt: u64) -> Result<AppliedWrite, ApiError> {
        let identity = self.write.identity(self.caller, None, attempt);
        submit(self.app, self.node, checked(self.caller, change, identity)?).await
    }
}

fn success(written: &AppliedWrite) -> Response {
    mark_if_replayed(Ok(done(written.index)), written.replayed)
}

/// The `ID` of a lock, or `None` if `text` is not a lock.
fn lock_id(text: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct LockInfo {
        #[serde(rename = "ID")]
        id: String,
    }
    if text.len() > MAX_LOCK_BYTES {
        return None;
    }
    let LockInfo { id } = serde_json::from_slice(text).ok()?;
    (!id.is_empty()).then_some(id)
}
