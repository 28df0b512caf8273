//! gRPC with raw bytes as messages. tonic only frames them. Aspen manages the connections itself,
//! so it knows whether a request was ever sent.

use std::error::Error;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf as _, BufMut as _, Bytes};
use http::uri::PathAndQuery;
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use tonic::body::Body;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Status, Streaming};

/// The maximum size of one message. A new write has at most about 8 MiB, but the log of a legacy
/// node may hold larger entries. This is also the largest message that a legacy node could send.
pub(crate) const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// The flow-control window of HTTP/2, per stream and per connection.
pub(crate) const FLOW_WINDOW_BYTES: u32 = 4 << 20;

/// Requests with one response.
pub(crate) const CALL: &str = "/aspen.Peer/Call";
/// The stream of appends.
pub(crate) const APPEND: &str = "/aspen.Peer/Append";
/// The stream of a snapshot.
pub(crate) const SNAPSHOT: &str = "/aspen.Peer/Snapshot";
/// The stream of a copy that a corrupt member asks for.
pub(crate) const COPY: &str = "/aspen.Peer/Copy";
/// A read of keys that a corrupt member forwards, with one response.
pub(crate) const READ: &str = "/aspen.Peer/Read";
/// Asks for a member's settings, with one response. The member reads the whole request and ignores its
/// content, which `probe` relies on.
pub(crate) const SETTINGS: &str = "/aspen.Peer/Settings";
/// Asks for the fingerprints of a member's tokens, with one response. The request is the key with which
/// to compute the fingerprints.
pub(crate) const TOKENS: &str = "/aspen.Peer/Tokens";
/// Asks for a member's progress, with one response. The request is a flag that says whether the report
/// should also list the voters that the member reaches.
pub(crate) const REPORT: &str = "/aspen.Peer/Report";
/// Waits in the leader's queue of a lock, with one response: see `router::lock_turn`.
pub(crate) const TURN: &str = "/aspen.Peer/Turn";
/// The stream of empty messages with which both ends report that data arrives: see `keep_alive`.
pub(crate) const RECEIPTS: &str = "/aspen.Peer/Receipts";

/// A codec that passes bytes through unchanged.
#[derive(Clone, Copy, Default)]
pub(crate) struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, to: &mut EncodeBuf<'_>) -> Result<(), Status> {
        to.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// An open HTTP/2 connection, wrapped as the `Service` that tonic's client needs.
#[derive(Clone)]
pub(crate) struct Http2(pub(crate) SendRequest<Body>);

impl tower_service::Service<http::Request<Body>> for Http2 {
    type Response = http::Response<Incoming>;
    type Error = hyper::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, hyper::Error>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), hyper::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        Box::pin(self.0.send_request(request))
    }
}

impl Http2 {
    fn client(&self) -> tonic::client::Grpc<Self> {
        // HTTP/2 requires an authority. Any name will do, because the connection is already open.
        let origin = http::Uri::from_static("http://peer");
        tonic::client::Grpc::with_origin(self.clone(), origin)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Sends one message, and returns its response.
    pub(crate) async fn unary(&self, path: &'static str, message: Bytes) -> Result<Bytes, Status> {
        let mut client = self.client();
        client.ready().await.map_err(closed)?;
        let request = tonic::Request::new(message);
        let path = PathAndQuery::from_static(path);
        let response = client.unary(request, path, BytesCodec).await?;
        Ok(response.into_inner())
    }

    /// Sends a stream of messages, and returns the stream of responses.
    pub(crate) async fn stream<S>(
        &self,
        path: &'static str,
        messages: S,
    ) -> Result<Streaming<Bytes>, Status>
    where
        S: futures_util::Stream<Item = Bytes> + Send + 'static,
    {
        let mut client = self.client();
        client.ready().await.map_err(closed)?;
        let request = tonic::Request::new(messages);
        let path = PathAndQuery::from_static(path);
        let responses = client.streaming(request, path, BytesCodec).await?;
        Ok(responses.into_inner())
    }
}

/// Whether the peer certainly did not process the failed request. Either the connection closed
/// before the request was sent, or the peer refused it with `GOAWAY` or `REFUSED_STREAM` (RFC 9113,
/// 6.8 and 8.7).
pub(crate) fn was_not_processed(status: &Status) -> bool {
    let mut error: Option<&dyn Error> = Some(status);
    while let Some(cause) = error {
        if cause
            .downcast_ref::<hyper::Error>()
            .is_some_and(|hyper| hyper.is_closed() || hyper.is_canceled())
        {
            return true;
        }
        if let Some(h2) = cause.downcast_ref::<h2::Error>() {
            let went_away = h2.is_go_away() && h2.reason() == Some(h2::Reason::NO_ERROR);
            let refused = h2.is_reset() && h2.reason() == Some(h2::Reason::REFUSED_STREAM);
            return h2.is_remote() && (went_away || refused);
        }
        error = cause.source();
    }
    false
}

fn closed(error: hyper::Error) -> Status {
    Status::from_error(Box::new(error))
}
