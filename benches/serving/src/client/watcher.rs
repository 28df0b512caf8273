//! A watch of a prefix, on a connection of its own: server-sent events, or a stream of gRPC. Both
//! count the changes without decoding them, or the driver would be what is measured.

use bytes::{Buf as _, Bytes, BytesMut};
use http_body_util::{BodyExt as _, Empty, Full};
use hyper::Request;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::TokioExecutor;
use prost::Message as _;

use super::{Endpoint, Failure, stream};
use crate::server::Peer;

#[derive(prost::Message)]
struct WatchRequest {
    #[prost(message, required, tag = "1")]
    create: KeyRange,
}

#[derive(prost::Message)]
struct KeyRange {
    #[prost(string, tag = "1")]
    key: String,
    #[prost(string, tag = "2")]
    end: String,
}

#[derive(prost::Message)]
struct WatchResponse {
    #[prost(message, repeated, tag = "11")]
    events: Vec<()>,
}

pub(crate) struct Watcher {
    peer: Peer,
    body: Incoming,
    unread: BytesMut,
}

impl Watcher {
    /// Returns once the server has confirmed the watch. Keys and values must have no `{` or `[`.
    pub(crate) async fn start(peer: Peer, api: Endpoint, prefix: &str) -> Result<Self, Failure> {
        let io = stream(api.port).await?;
        let response = if peer == Peer::Etcd {
            let (mut requests, connection) = http2::handshake(TokioExecutor::new(), io).await?;
            tokio::spawn(connection);
            let create = KeyRange {
                key: prefix.into(),
                end: format!("{prefix}\x7f"),
            };
            let message = WatchRequest { create }.encode_to_vec();
            let body = [
                &[0][..],
                &u32::try_from(message.len())?.to_be_bytes(),
                &message,
            ]
            .concat();
            let request = Request::post(format!(
                "http://127.0.0.1:{}/etcdserverpb.Watch/Watch",
                api.port
            ))
            .header("content-type", "application/grpc")
            .header("te", "trailers");
            requests
                .send_request(request.body(Full::<Bytes>::from(body))?)
                .await?
        } else {
            let (mut requests, connection) = http1::handshake(io).await?;
            tokio::spawn(connection);
            let request = Request::get(format!("/api/watch?prefix={prefix}"))
                .header("host", "localhost")
                .header("accept", "text/event-stream");
            requests
                .send_request(request.body(Empty::<Bytes>::new())?)
                .await?
        };
        if !response.status().is_success() {
            return Err(format!("a watch got {}", response.status()).into());
        }
        let mut watcher = Self {
            peer,
            body: response.into_body(),
            unread: BytesMut::new(),
        };
        watcher.read().await?;
        Ok(watcher)
    }

    /// Waits for at least `count` more changes, and returns how many have come.
    pub(crate) async fn receive(&mut self, count: u64) -> Result<u64, Failure> {
        let mut received = 0;
        while received < i64::try_from(count)? {
            received += self.read().await?;
        }
        Ok(received.unsigned_abs())
    }

    async fn read(&mut self) -> Result<i64, Failure> {
        let frame = self.body.frame().await.ok_or("a watch has ended")??;
        let data = frame.into_data().map_err(|_| "a watch has ended")?;
        if self.peer != Peer::Etcd {
            // An event has one `[`, and one `{` more than changes.
            let weight = |byte: &u8| i8::from(*byte == b'{') - i8::from(*byte == b'[');
            return Ok(data
                .chunks(64)
                .map(|it| i64::from(it.iter().map(weight).sum::<i8>()))
                .sum());
        }
        self.unread.extend_from_slice(&data);
        let mut count = 0;
        while let Some(mut length) = self.unread.get(1..5)
            && let Some(message) = self.unread.get(5..5 + length.get_u32() as usize)
        {
            count += i64::try_from(WatchResponse::decode(message)?.events.len())?;
            self.unread.advance(5 + message.len());
        }
        Ok(count)
    }
}
