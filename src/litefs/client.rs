//! A client for the HTTP API of a LiteFS process, over a Unix socket.
//!
//! The daemon uses it to poll the status of the LiteFS that it supervises, to block writes and hand the primary's lease
//! over during a switchover, and to import and export databases. The socket is that of the local LiteFS, or a tunnel to
//! the primary's. LiteFS can hang, so every method opens its own connection and takes a time limit, `within`.
//!
//! A *position* is the last transaction id and the checksum of a database. A replica is *attached* to the primary from
//! which it streams changes.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::http1::SendRequest;
use hyper::header::{HOST, HeaderValue};
use hyper::{HeaderMap, Method, Request, Response, StatusCode};
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::positions::{LitefsStatus, Positions, position};
use super::sockets::Socket;
use litefs_py_base::Position;
use litefs_py_mesh::http::{self, RequestBody, percent_encode};

/// The header with the id of the LiteFS that sends a request or an answer: 16 hexadecimal digits.
const ID_HEADER: &str = "Litefs-Id";

/// A streamed request body, as a channel of chunks. An error in the channel aborts the request.
pub type BodyChunks = mpsc::Receiver<std::io::Result<Bytes>>;

/// Why a request failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    #[error("LiteFS does not answer at {socket}: {why}")]
    Unreachable { socket: String, why: String },
    #[error("LiteFS did not answer {what} within {within:?}")]
    TimedOut { what: String, within: Duration },
    #[error("LiteFS refused {what}: {code}, {said}")]
    Refused { what: String, code: u16, said: String },
    #[error("LiteFS gave an unexpected answer to {what}: {why}")]
    Unexpected { what: String, why: String },
}

/// A client for the LiteFS behind one Unix socket.
#[derive(Debug, Clone)]
pub struct Client {
    socket: Socket,
}

impl Client {
    pub(crate) fn new(socket: Socket) -> Self {
        Self { socket }
    }

    /// Fetches the role of LiteFS and the positions of its databases.
    ///
    /// # Errors
    /// LiteFS does not answer, or gives an unexpected answer.
    pub async fn status(&self, within: Duration) -> Result<LitefsStatus, ClientError> {
        let exchange = async {
            // This runs several times a second, so both requests share a connection.
            let mut connection = self.connect().await?;
            // Our patch of LiteFS makes a plain `/info` ask the daemon whether the node may become primary. `?own` skips
            // that call back to this process.
            let info = self.request(Method::GET, "/info?own")?;
            let (head, info) = self.send_on(&mut connection, info).await?.into_parts();
            let info = self.body(info).await?;
            let variables = self.request(Method::GET, "/debug/vars")?;
            let variables = self.send_on(&mut connection, variables).await?;
            let variables = self.body(variables.into_body()).await?;
            parse_status(&head.headers, &info, &variables)
        };
        with_timeout("a request for its status", within, exchange).await
    }

    /// Fetches how far LiteFS was behind its primary when the last message from that primary arrived.
    ///
    /// # Errors
    /// As for [`Self::status`].
    pub async fn lag(&self, within: Duration) -> Result<Duration, ClientError> {
        let exchange = async {
            let metrics = self.send_and_read(self.request(Method::GET, "/metrics")?).await?;
            let unexpected = || ClientError::Unexpected {
                what: "/metrics".into(),
                why: "it has no lag metric".into(),
            };
            parse_lag(&String::from_utf8_lossy(&metrics)).ok_or_else(unexpected)
        };
        with_timeout("a request for its lag", within, exchange).await
    }

    /// Takes LiteFS's HALT lock on a database, which blocks all writers until it is released. `lock` is an id that the
    /// caller chooses, and passes to [`Self::unhalt`] again. Returns the position of the database.
    ///
    /// # Errors
    /// LiteFS is not primary, or a writer did not finish in time.
    pub async fn halt(
        &self,
        database: &str,
        lock: i64,
        within: Duration,
    ) -> Result<Position, ClientError> {
        #[derive(Deserialize)]
        struct Halted {
            pos: HaltedAt,
        }
        #[derive(Deserialize)]
        struct HaltedAt {
            #[serde(rename = "TXID")]
            txid: String,
            #[serde(rename = "PostApplyChecksum")]
            checksum: String,
        }
        let path = format!("/halt?name={}&id={lock}", percent_encode(database));
        let what = format!("HALT of {database}");
        let exchange = async {
            let body = self.send_and_read(self.peer_request(Method::POST, &path)?).await?;
            let unexpected = |why: String| ClientError::Unexpected { what: what.clone(), why };
            let halted: Halted =
                serde_json::from_slice(&body).map_err(|error| unexpected(error.to_string()))?;
            position(&halted.pos.txid, &halted.pos.checksum)
                .ok_or_else(|| unexpected("no position".into()))
        };
        with_timeout(&what, within, exchange).await
    }

    /// Releases a HALT lock.
    ///
    /// # Errors
    /// LiteFS does not answer.
    pub async fn unhalt(
        &self,
        database: &str,
        lock: i64,
        within: Duration,
    ) -> Result<(), ClientError> {
        let path = format!("/halt?name={}&id={lock}", percent_encode(database));
        let exchange =
            async { self.send_and_read(self.peer_request(Method::DELETE, &path)?).await };
        with_timeout("the release of a HALT lock", within, exchange).await.map(|_| ())
    }

    /// Asks this LiteFS to hand the primary's lease over to the replica with this id, which must be attached to it.
    ///
    /// # Errors
    /// LiteFS is not primary, or the other one is not attached.
    pub async fn hand_over(&self, litefs_id: &str, within: Duration) -> Result<(), ClientError> {
        let path = format!("/handoff?nodeID={litefs_id}");
        let exchange = async { self.send_and_read(self.request(Method::POST, &path)?).await };
        with_timeout("the handoff", within, exchange).await.map(|_| ())
    }

    /// Starts an export of a database, and returns the response body with the file. `within` covers only the start.
    ///
    /// # Errors
    /// The database does not exist, or LiteFS does not answer.
    pub async fn export(&self, database: &str, within: Duration) -> Result<Incoming, ClientError> {
        let path = format!("/export?name={}", percent_encode(database));
        let exchange = async {
            let response = self.send(self.request(Method::GET, &path)?).await?;
            Ok(response.into_body())
        };
        with_timeout("an export", within, exchange).await
    }

    /// Imports a database, and overwrites one of the same name. Only the primary can do this.
    /// Returns when the database is there.
    ///
    /// # Errors
    /// LiteFS is not primary, refuses the database, or did not finish in time.
    pub async fn import(
        &self,
        database: &str,
        chunks: BodyChunks,
        within: Duration,
    ) -> Result<(), ClientError> {
        let path = format!("/import?name={}", percent_encode(database));
        let next = |mut chunks: BodyChunks| async move {
            chunks.recv().await.map(|chunk| (chunk.map(Frame::data), chunks))
        };
        let body = StreamBody::new(futures::stream::unfold(chunks, next));
        let exchange = async {
            let request = self.request_with(Method::POST, &path, Box::pin(body))?;
            self.send_and_read(request).await
        };
        with_timeout("an import", within, exchange).await.map(|_| ())
    }

    fn request(&self, method: Method, path: &str) -> Result<Request<Full<Bytes>>, ClientError> {
        self.request_with(method, path, Full::default())
    }

    /// Builds a request that seems to come from another LiteFS, as the requests for HALT locks must.
    fn peer_request(
        &self,
        method: Method,
        path: &str,
    ) -> Result<Request<Full<Bytes>>, ClientError> {
        let mut request = self.request(method, path)?;
        request.headers_mut().insert(ID_HEADER, HeaderValue::from_static(PEER_ID));
        Ok(request)
    }

    fn request_with<B>(
        &self,
        method: Method,
        path: &str,
        body: B,
    ) -> Result<Request<B>, ClientError> {
        let request = Request::builder().method(method).uri(path).header(HOST, "localhost");
        request.body(body).map_err(|error| self.unreachable(&error))
    }

    /// Sends a request and reads the body of the answer.
    async fn send_and_read<B: RequestBody>(
        &self,
        request: Request<B>,
    ) -> Result<Bytes, ClientError> {
        self.body(self.send(request).await?.into_body()).await
    }

    /// Reads the whole body of an answer.
    async fn body(&self, body: Incoming) -> Result<Bytes, ClientError> {
        http::read_body(body).await.map_err(|why| self.unreachable(&why))
    }

    fn unreachable(&self, why: &impl ToString) -> ClientError {
        ClientError::Unreachable {
            socket: self.socket.path().display().to_string(),
            why: why.to_string(),
        }
    }

    /// Sends a request on a new connection.
    async fn send<B: RequestBody>(
        &self,
        request: Request<B>,
    ) -> Result<Response<Incoming>, ClientError> {
        self.send_on(&mut self.connect().await?, request).await
    }

    async fn connect<B: RequestBody>(&self) -> Result<SendRequest<B>, ClientError> {
        let stream = self.socket.connect().await.map_err(|error| self.unreachable(&error))?;
        http::handshake(stream).await.map_err(|error| self.unreachable(&error))
    }

    /// Sends a request on an open connection. Any status other than 200 is an error.
    async fn send_on<B: RequestBody>(
        &self,
        connection: &mut SendRequest<B>,
        request: Request<B>,
    ) -> Result<Response<Incoming>, ClientError> {
        let what = format!("{} {}", request.method(), request.uri());
        connection.ready().await.map_err(|error| self.unreachable(&error))?;
        let response =
            connection.send_request(request).await.map_err(|error| self.unreachable(&error))?;
        if response.status() == StatusCode::OK {
            return Ok(response);
        }
        let code = response.status().as_u16();
        let said = self.body(response.into_body()).await?;
        let said = String::from_utf8_lossy(&said).trim().to_owned();
        Err(ClientError::Refused { what, code, said })
    }
}

async fn with_timeout<T>(
    what: &str,
    within: Duration,
    exchange: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let timed_out = |_| ClientError::TimedOut { what: what.to_owned(), within };
    timeout(within, exchange).await.map_err(timed_out)?
}

/// An id that no LiteFS has. With it, the daemon can send requests that LiteFS accepts only from
/// others.
const PEER_ID: &str = "00000000006C6670";

/// LiteFS's answer to `GET /info`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Info {
    #[serde(default)]
    #[serde(rename = "clusterID")]
    cluster_id: String,
    #[serde(default)]
    is_primary: bool,
    #[serde(default)]
    primary: PrimaryInfo,
}

#[derive(Default, Deserialize)]
struct PrimaryInfo {
    #[serde(default)]
    hostname: String,
}

/// LiteFS's answer to `GET /debug/vars` (Go's expvar), which has the positions.
#[derive(Deserialize)]
struct Variables {
    store: Store,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Store {
    #[serde(default)]
    dbs: std::collections::BTreeMap<String, Database>,
}

#[derive(Deserialize)]
struct Database {
    txid: String,
    checksum: String,
}

/// Combines the answers to `/info` and `/debug/vars`.
fn parse_status(
    headers: &HeaderMap,
    info: &[u8],
    variables: &[u8],
) -> Result<LitefsStatus, ClientError> {
    let unexpected = |what: &str, why: String| ClientError::Unexpected { what: what.into(), why };
    let info: Info =
        serde_json::from_slice(info).map_err(|error| unexpected("/info", error.to_string()))?;
    let store: Variables = serde_json::from_slice(variables)
        .map_err(|error| unexpected("/debug/vars", error.to_string()))?;
    let litefs_id = headers.get(ID_HEADER).and_then(|id| id.to_str().ok());
    let litefs_id = litefs_id
        .ok_or_else(|| unexpected("/info", format!("there is no {ID_HEADER}")))?
        .to_owned();
    let mut positions = Positions::new();
    for (name, database) in store.store.dbs {
        let current = position(&database.txid, &database.checksum)
            .ok_or_else(|| unexpected("/debug/vars", format!("{name} has no valid position")))?;
        // Transaction id 0 means that nothing was ever committed. Such a database is left out.
        if current.txid.0 > 0 {
            positions.insert(name, current);
        }
    }
    let attached_to =
        (!info.is_primary && !info.primary.hostname.is_empty()).then_some(info.primary.hostname);
    Ok(LitefsStatus {
        running: true,
        primary: info.is_primary,
        attached_to,
        litefs_id,
        cluster_id: info.cluster_id,
        positions,
        ..LitefsStatus::default()
    })
}

/// Finds the gauge `litefs_lag_seconds` in Prometheus's text format.
fn parse_lag(metrics: &str) -> Option<Duration> {
    let line = metrics.lines().find_map(|line| line.strip_prefix("litefs_lag_seconds "))?;
    Duration::try_from_secs_f64(line.trim().parse::<f64>().ok()?.max(0.0)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_status_of_litefs_is_parsed() {
        let mut headers = HeaderMap::new();
        headers.insert(ID_HEADER, "0123456789ABCDEF".parse().unwrap());
        let info = br#"{"clusterID": "LFSC1", "isPrimary": false, "candidate": true,
            "path": "/d", "primary": {"hostname": "n2"}}"#;
        let variables = br#"{"cmdline": [], "store": {"isPrimary": false, "dbs": {
            "a.db": {"name": "a.db", "txid": "000000000000001f", "checksum": "8000000000000007"},
            "new": {"name": "new", "txid": "0000000000000000", "checksum": "0000000000000000"}}}}"#;
        let seen = parse_status(&headers, info, variables).unwrap();
        assert_eq!(seen.attached_to.as_deref(), Some("n2"));
        assert_eq!(
            (seen.litefs_id.as_str(), seen.cluster_id.as_str()),
            ("0123456789ABCDEF", "LFSC1")
        );
        assert_eq!(seen.positions.len(), 1);
        assert_eq!(seen.positions["a.db"].to_string(), "000000000000001f/8000000000000007");
        assert!(parse_status(&HeaderMap::new(), info, variables).is_err());
        assert!(parse_status(&headers, b"<html>", variables).is_err());
        assert!(parse_status(&headers, info, b"{}").is_err());
    }

    #[test]
    fn the_lag_is_found_among_the_metrics() {
        let metrics = "# HELP litefs_lag_seconds Lag\nlitefs_lag_seconds 1.25\nlitefs_db_count 1\n";
        assert_eq!(parse_lag(metrics), Some(Duration::from_millis(1250)));
        assert_eq!(parse_lag("litefs_lag_seconds -0.001\n"), Some(Duration::ZERO));
        assert_eq!(parse_lag(""), None);
    }
}
