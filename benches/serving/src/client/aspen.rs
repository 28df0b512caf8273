//! Aspen over HTTP/1.1.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode};
use serde::{Deserialize, Serialize};

use super::{Endpoint, Failure, stream, tls};
use crate::data::Pair;

/// For how long the libraries send an index as `Idempotency-After`, before they ask for a newer one.
const INDEX_IS_FRESH: Duration = Duration::from_secs(2);

/// The form of an `Idempotency-Key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KeyForm {
    /// Begins with the time, as those of the libraries and of `aspenctl` do.
    Timed,
    /// Like a random UUID.
    Random,
}

impl KeyForm {
    fn generate(self) -> Result<String, Failure> {
        let random = rand::random::<u128>();
        Ok(match self {
            Self::Timed => {
                let millis = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
                format!("{millis:012x}{random:032x}")
            }
            Self::Random => format!("{random:032x}"),
        })
    }
}

/// One connection.
pub(crate) struct Client {
    requests: SendRequest<Full<Bytes>>,
    host: String,
    authorization: Option<String>,
    /// The last index that a response had, and when it came.
    seen: Option<(u64, Instant)>,
}

#[derive(Serialize)]
struct Value<'a> {
    value: &'a str,
}

#[derive(Serialize)]
struct Batch<'a> {
    set: &'a [Pair],
    delete: [&'a str; 0],
}

/// The checked fields of the response to a put.
#[derive(Deserialize)]
struct Written {
    key: String,
    index: u64,
}

#[derive(Deserialize)]
struct Committed {
    index: u64,
}

#[derive(Deserialize)]
pub(crate) struct Status {
    pub(crate) last_log_index: Option<u64>,
    pub(crate) live_migration: Option<serde_json::Value>,
    role: String,
}

#[derive(Deserialize)]
struct Read {
    key: String,
    value: String,
}

impl Client {
    pub(crate) async fn connect(api: Endpoint) -> Result<Self, Failure> {
        let stream = stream(api.port).await?;
        let requests = if api.is_secured {
            start_http(tls::connect(stream).await?).await?
        } else {
            start_http(stream).await?
        };
        Ok(Self {
            requests,
            host: format!("127.0.0.1:{}", api.port),
            authorization: api.is_secured.then(|| format!("Bearer {}", tls::TOKEN)),
            seen: None,
        })
    }

    pub(super) async fn ready(&mut self) -> Result<(), Failure> {
        let response = self.call(Method::GET, "/readyz", Vec::new()).await?;
        succeeded(response).await.map(drop)
    }

    pub(crate) async fn alive(&mut self) -> Result<(), Failure> {
        let response = self.call(Method::GET, "/livez", Vec::new()).await?;
        succeeded(response).await.map(drop)
    }

    pub(super) async fn leads(&mut self) -> Result<bool, Failure> {
        Ok(self.status().await?.role == "leader")
    }

    pub(crate) async fn status(&mut self) -> Result<Status, Failure> {
        let response = self.call(Method::GET, "/status", Vec::new()).await?;
        Ok(serde_json::from_slice(&succeeded(response).await?)?)
    }

    /// Transfers leadership to node `id`, and returns once that node leads.
    pub(crate) async fn transfer_leadership(&mut self, id: u64) -> Result<(), Failure> {
        let body = format!("{{\"id\":{id}}}").into_bytes();
        let response = self.call(Method::POST, "/admin/leader", body).await?;
        succeeded(response).await.map(drop)
    }

    pub(super) async fn put(&mut self, pair: &Pair) -> Result<(), Failure> {
        let body = serde_json::to_vec(&Value { value: &pair.value })?;
        let path = format!("/api/kv/{}", pair.key);
        let response = self.call(Method::POST, &path, body).await?;
        let written: Written = serde_json::from_slice(&succeeded(response).await?)?;
        if written.key != pair.key || written.index == 0 {
            return Err(format!("{}: acknowledged as {}", pair.key, written.key).into());
        }
        Ok(())
    }

    /// Writes as the libraries do, for which a single put is a batch too.
    pub(crate) async fn commit(&mut self, pairs: &[Pair], form: KeyForm) -> Result<(), Failure> {
        let batch = Batch {
            set: pairs,
            delete: [],
        };
        let body = serde_json::to_vec(&batch)?;
        let mut request = Request::post("/api/kv").header("idempotency-key", form.generate()?);
        let after = self.recent_index().await?;
        if let Some(index) = after {
            request = request.header("idempotency-after", index);
        }
        let response = self.send(request, body).await?;
        let Committed { index } = serde_json::from_slice(&succeeded(response).await?)?;
        if Some(index) <= after {
            return Err(format!("a new write is acknowledged with the old index {index}").into());
        }
        self.seen = Some((index, Instant::now()));
        Ok(())
    }

    /// `None` if the node does not tell it, as an earlier release in `--baseline` may not.
    async fn recent_index(&mut self) -> Result<Option<u64>, Failure> {
        if let Some((index, at)) = self.seen
            && at.elapsed() < INDEX_IS_FRESH
        {
            return Ok(Some(index));
        }
        let response = self.call(Method::GET, "/livez", Vec::new()).await?;
        let index = response.headers().get("aspen-index");
        let index = index.and_then(|index| index.to_str().ok()?.parse().ok());
        succeeded(response).await?;
        Ok(index)
    }

    pub(crate) async fn put_all_for(&mut self, keys: &[String], ttl: u64) -> Result<(), Failure> {
        let pair = |key| serde_json::json!({ "key": key, "value": "v".repeat(100), "ttl": ttl });
        let batch = serde_json::json!({ "set": Vec::from_iter(keys.iter().map(pair)) });
        let response = self
            .call(Method::POST, "/api/kv", serde_json::to_vec(&batch)?)
            .await?;
        succeeded(response).await.map(drop)
    }

    pub(crate) async fn get(&mut self, key: &str) -> Result<Option<String>, Failure> {
        let path = format!("/api/kv/{key}");
        let response = self.call(Method::GET, &path, Vec::new()).await?;
        if response.status() == StatusCode::NOT_FOUND {
            response.into_body().collect().await?;
            return Ok(None);
        }
        let read: Read = serde_json::from_slice(&succeeded(response).await?)?;
        if read.key != key {
            return Err(format!("{key}: answered for {}", read.key).into());
        }
        Ok(Some(read.value))
    }

    pub(crate) async fn put_raw(&mut self, pair: &Pair) -> Result<(), Failure> {
        let (path, body) = (
            format!("/api/raw/{}", pair.key),
            pair.value.as_bytes().to_vec(),
        );
        let response = self.call(Method::PUT, &path, body).await?;
        succeeded(response).await.map(drop)
    }

    pub(crate) async fn get_raw(&mut self, key: &str) -> Result<String, Failure> {
        let path = format!("/api/raw/{key}");
        let response = self.call(Method::GET, &path, Vec::new()).await?;
        Ok(String::from_utf8(succeeded(response).await?.to_vec())?)
    }

    /// Sends a request, then reads and discards the response body.
    ///
    /// Returns the body's length and its first chunk.
    pub(crate) async fn drain(
        &mut self,
        method: Method,
        path: &str,
    ) -> Result<(u64, Bytes), Failure> {
        let response = self.call(method, path, Vec::new()).await?;
        if !response.status().is_success() {
            succeeded(response).await?;
            return Err("no error has the status of a success".into());
        }
        let (mut bytes, mut first) = (0, Bytes::new());
        let mut body = response.into_body();
        while let Some(frame) = body.frame().await {
            let Ok(data) = frame?.into_data() else {
                continue;
            };
            bytes += data.len() as u64;
            if first.is_empty() {
                first = data;
            }
        }
        Ok((bytes, first))
    }

    async fn call(
        &mut self,
        method: Method,
        path: &str,
        body: Vec<u8>,
    ) -> Result<Response<Incoming>, Failure> {
        self.send(Request::builder().method(method).uri(path), body)
            .await
    }

    async fn send(
        &mut self,
        request: Builder,
        body: Vec<u8>,
    ) -> Result<Response<Incoming>, Failure> {
        let mut request = request.header("host", &self.host);
        if let Some(authorization) = &self.authorization {
            request = request.header("authorization", authorization);
        }
        if !body.is_empty() {
            request = request.header("content-type", "application/json");
        }
        self.requests.ready().await?;
        let request = request.body(Full::from(body))?;
        Ok(self.requests.send_request(request).await?)
    }
}

async fn start_http(
    stream: impl hyper::rt::Read + hyper::rt::Write + Send + Unpin + 'static,
) -> Result<SendRequest<Full<Bytes>>, Failure> {
    let (requests, connection) = handshake(stream).await?;
    // A connection error shows up in the requests.
    tokio::spawn(connection);
    Ok(requests)
}

/// The whole body of a response, which hyper has read up to its declared length.
async fn succeeded(response: Response<Incoming>) -> Result<Bytes, Failure> {
    let status = response.status();
    let body = response.into_body().collect().await?.to_bytes();
    if status != StatusCode::OK {
        return Err(format!("{status}: {}", String::from_utf8_lossy(&body)).into());
    }
    Ok(body)
}
