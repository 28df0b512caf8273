//! What protects the API, and can change while the node serves: tokens and TLS.
//! It uses `messages`.

pub(crate) mod authorization;
pub(crate) mod reload_tls_and_tokens;
pub(crate) mod tls;
