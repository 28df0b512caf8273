//! HEADER

pub(crate) mod changes;
pub(crate) mod effect_log;
pub(crate) mod history;
