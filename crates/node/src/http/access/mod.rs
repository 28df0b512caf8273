//! What protects the API, and can change while the node serves: tokens, rights and TLS.
//! It uses `messages`.

pub(crate) mod authorization;
pub(crate) mod refusals;
pub(crate) mod reload_tls_and_tokens;
pub(crate) mod rights;
pub(crate) mod tls;
