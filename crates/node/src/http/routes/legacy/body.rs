//! Request bodies. Legacy clients may send unknown fields and query parameters, which are ignored.

use axum::extract::Request;
use serde::de::DeserializeOwned;

use super::error::LegacyError;
use crate::http::AppState;
use crate::http::messages::build_response::Share;
use crate::http::messages::error::ApiError;
use crate::http::messages::input;
use crate::http::messages::limits::ReceivedBody;
use crate::http::routes::kv::offload;
use aspen_base::protocol::api::requests;

/// Receives and parses a body. The caller keeps its share of the memory budget until it is done.
pub(super) async fn receive<T: DeserializeOwned + Send + 'static>(
    app: &AppState,
    request: Request,
) -> Result<(T, Option<Share>), LegacyError> {
    input::require_json(request.headers())?;
    input::refuse_content_encoding(request.headers())?;
    let ReceivedBody { bytes, share } = app.limits().receive_body(request.into_body()).await?;
    let parsed = offload(bytes.len(), move || Ok(requests::read::<T>(&bytes))).await?;
    let body = parsed.map_err(|error| {
        let message = format!("the body is not understood: {error}");
        if error.is_data() {
            LegacyError::unprocessable(message)
        } else {
            ApiError::bad_request(message).into()
        }
    })?;
    Ok((body, share))
}
