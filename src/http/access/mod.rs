//! What protects the API, and can change while the node serves: tokens and TLS.
//! It uses `messages`, and the paths of `routes::legacy`.

pub(crate) mod authorization;
pub(crate) mod reload_tls_and_tokens;
pub(crate) mod tls;
