//! The validated settings, for other programs.
//!
//! A value of these types has passed the checks of each key in [`super::keys_and_defaults`]. It has
//! also passed the checks between keys, unless it comes from [`super::of_local_node`].

pub use super::released::{
    ClusterSettings, HttpSettings, InitialMember, LogSettings, MigrationSettings, NodeSettings,
    RaftSettings, Settings, SqliteSettings,
};
pub use super::values::*;
