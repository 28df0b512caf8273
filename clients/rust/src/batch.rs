//! Writes that are applied together, and their conditions.

use std::time::Duration;

use serde_json::json;

use crate::{Error, ErrorKind};

/// Puts and deletes that [`Client::commit`](crate::Client::commit) applies atomically, if all conditions
/// hold. A batch writes at most 1,024 keys and 8 MiB, and each key only once.
#[derive(Clone, Debug, Default)]
#[must_use = "a batch does nothing until it is committed"]
pub struct Batch {
    puts: Vec<(String, String, Option<Duration>)>,
    deletes: Vec<String>,
    pub(crate) conditions: Vec<(String, Option<String>)>,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets a key, and removes its TTL if it has one.
    pub fn put(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.puts.push((key.into(), value.into(), None));
        self
    }

    /// Sets a key that expires after `ttl`, which is rounded up to whole seconds.
    pub fn put_with_ttl(
        mut self,
        key: impl Into<String>,
        value: impl Into<String>,
        ttl: Duration,
    ) -> Self {
        self.puts.push((key.into(), value.into(), Some(ttl)));
        self
    }

    /// Deletes a key, if it exists.
    pub fn delete(mut self, key: impl Into<String>) -> Self {
        self.deletes.push(key.into());
        self
    }

    /// Adds the condition that a key has this value.
    pub fn expect(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.conditions.push((key.into(), Some(value.into())));
        self
    }

    /// Adds the condition that a key does not exist.
    pub fn expect_absent(mut self, key: impl Into<String>) -> Self {
        self.conditions.push((key.into(), None));
        self
    }

    pub(crate) fn to_body(&self) -> Result<String, Error> {
        let puts = self.puts.iter().map(|(key, value, ttl)| match ttl {
            Some(ttl) => json!({ "key": key, "value": value, "ttl": whole_seconds(*ttl) }),
            None => json!({ "key": key, "value": value }),
        });
        let mut body = json!({ "set": [], "delete": self.deletes });
        body["set"] = puts.collect();
        if !self.conditions.is_empty() {
            let conditions = self.conditions.iter().map(|(key, value)| match value {
                Some(value) => json!({ "key": key, "value": value }),
                None => json!({ "key": key, "absent": true }),
            });
            body["expect"] = conditions.collect();
        }
        let body = body.to_string();
        let bytes = body.len();
        if bytes > MAX_BODY_BYTES {
            let reason =
                format!("the write has {bytes} bytes as JSON, and the limit is {MAX_BODY_BYTES}");
            return Err(Error::local(ErrorKind::InvalidInput, reason));
        }
        Ok(body)
    }
}

/// A node closes the connection in the middle of a larger body, which would look like an outage.
const MAX_BODY_BYTES: usize = 16 << 20;

/// Rounds up, so that a key never expires sooner than its writer expects.
pub(crate) fn whole_seconds(ttl: Duration) -> u64 {
    ttl.as_secs()
        .saturating_add(u64::from(ttl.subsec_nanos() > 0))
}
