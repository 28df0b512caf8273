//! What every request passes before its route: the guard, the prefix `/v1`, the limit on load, and
//! the headers that name the cluster and the run.
//! It uses `messages`, `access`, `request_metrics`, `app_state` and `routes::legacy`.

pub(crate) mod load_shedding;
pub(crate) mod origin_headers;
pub(super) mod path_permissions;
pub(crate) mod request_guard;
pub(crate) mod version_prefix;
