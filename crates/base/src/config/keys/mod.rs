//! Which keys exist, how they may be spelt, and which values they take.
//! It uses `values` and `log_filter`, and reads no source.

pub(crate) mod key_names;
pub mod keys_and_defaults;
pub(crate) mod legacy_keys;
pub(crate) mod protection_names;
pub(crate) mod value_types;
