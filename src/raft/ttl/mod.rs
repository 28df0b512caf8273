//! HEADER

pub(crate) mod clock;
pub(crate) mod expire_keys;
pub(crate) mod timers;
