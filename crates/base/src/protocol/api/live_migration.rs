//! What a node reports about a live migration, which runs while the node serves requests.

use std::borrow::Cow;
use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A migration that runs while the node serves.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct LiveMigration {
    /// `inspect`, `check`, `backup`, `copy`, `verify` or `catch-up`.
    pub phase: Cow<'static, str>,
    /// 0 to 99.
    pub percent: u8,
    /// Estimated seconds until the switch to SQLite; null while there is no estimate.
    #[schema(required)]
    pub seconds_left: Option<u64>,
    /// Null while it runs; else why it has failed. It then waits for `POST /admin/migration`.
    #[schema(required)]
    pub error: Option<String>,
}

impl fmt::Display for LiveMigration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(error) = &self.error {
            return write!(
                f,
                "the live migration has failed: {error}. The node serves on; to try again: aspenctl \
                 wait-migration --retry"
            );
        }
        write!(f, "migrating {} %: {}", self.percent, self.phase)?;
        match self.seconds_left {
            Some(seconds @ ..120) => write!(f, ", about {} s left", seconds.max(1)),
            Some(seconds) => write!(f, ", about {} min left", seconds / 60),
            None => Ok(()),
        }
    }
}
