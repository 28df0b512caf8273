//! How `aspenctl` finds nodes and asks them: endpoints, tokens and trust.
//! It prints no result, and uses no command.

pub(crate) mod client;
pub(crate) mod discover_members;
pub(crate) mod endpoints;
pub(crate) mod explore;
pub(super) mod refusal_kind;
pub(crate) mod tls;
mod token;
