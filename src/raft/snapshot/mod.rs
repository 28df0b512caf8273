//! HEADER

pub(crate) mod fetch;
pub(crate) mod incoming;
pub(crate) mod outgoing;
pub(crate) mod receive;
pub(crate) mod send;
