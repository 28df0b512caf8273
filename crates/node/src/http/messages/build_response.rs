//! Builds responses. JSON is encoded into one buffer. A large response holds a share of the memory
//! budget until the response is sent.

use axum::body::{Body, Bytes};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use serde::Serialize;
use tokio::sync::OwnedSemaphorePermit;

/// A part of a memory budget, or a slot for a backup or a digest ([`limits`](super::limits)). It is
/// given back when dropped.
pub(crate) type Share = OwnedSemaphorePermit;

/// The content type of most responses.
pub(crate) const JSON: HeaderValue = HeaderValue::from_static("application/json");
/// The content type of a raw value.
pub(crate) const TEXT: HeaderValue = HeaderValue::from_static("text/plain; charset=utf-8");

/// Initial buffer size: most responses fit, and need only one allocation.
const INITIAL_CAPACITY: usize = 256;

/// Encodes `value` as JSON. The caller must pass a type whose encoding cannot fail: all keys of its
/// maps must be strings.
pub(crate) fn encode<T: Serialize>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    if let Err(error) = serde_json::to_writer(&mut bytes, value) {
        debug_assert!(false, "{error}");
    }
    bytes
}

/// A JSON response.
pub(crate) fn json<T: Serialize>(status: StatusCode, value: &T) -> Response {
    encoded(status, encode(value))
}

/// A response from bytes that are already JSON.
pub(crate) fn encoded(status: StatusCode, bytes: impl Into<Bytes>) -> Response {
    with_type(status, JSON, Body::from(bytes.into()))
}

/// Like `encoded`, and holds `share` until all bytes are written to the connection, or the
/// connection ends. A small response has no share.
pub(crate) fn with_share(status: StatusCode, bytes: Vec<u8>, share: Option<Share>) -> Response {
    match share {
        None => encoded(status, bytes),
        Some(share) => {
            let budgeted = BudgetedBytes {
                bytes,
                _share: share,
            };
            let mut response = encoded(status, Bytes::from_owner(budgeted));
            response.extensions_mut().insert(HoldsMemory);
            response
        }
    }
}

/// Like `with_share`, for plain text.
pub(crate) fn text(status: StatusCode, text: String, share: Option<Share>) -> Response {
    let mut response = with_share(status, text.into_bytes(), share);
    response.headers_mut().insert(header::CONTENT_TYPE, TEXT);
    response
}

/// A response with any content type.
pub(crate) fn with_type(status: StatusCode, content_type: HeaderValue, body: Body) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, content_type);
    response
}

/// The response to HEAD where the body is too costly to make. It declares no length.
pub(crate) fn without_body(content_type: HeaderValue) -> Response {
    let unknown_length = futures_util::stream::empty::<std::io::Result<Bytes>>();
    with_type(
        StatusCode::OK,
        content_type,
        Body::from_stream(unknown_length),
    )
}

/// Marks a response that holds a share. The connection then limits the time to send the response.
#[derive(Clone, Copy)]
pub(crate) struct HoldsMemory;

/// The bytes of a response, with their share of the memory budget. The share cannot be stored in the
/// body: hyper drops the body while most bytes still wait in the connection's write queue.
struct BudgetedBytes {
    bytes: Vec<u8>,
    _share: Share,
}

impl AsRef<[u8]> for BudgetedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Has the client connect again, so that a balancer of connections can give it another node.
pub(crate) fn end_connection(headers: &mut axum::http::HeaderMap) {
    headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
}
