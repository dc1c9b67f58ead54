//! An HTTP client for the LiteFS of this node. Every request has a time limit and its own
//! connection.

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

/// The body of a request in pieces. An error aborts the request.
pub type Pieces = mpsc::Receiver<std::io::Result<Bytes>>;

/// Why a request failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ClientError {
    #[error("LiteFS does not answer at {socket}: {why}")]
    Unreachable { socket: String, why: String },
    #[error("LiteFS did not answer {what} within {within:?}")]
    Late { what: String, within: Duration },
    #[error("LiteFS refused {what}: {code}, {said}")]
    Refused { what: String, code: u16, said: String },
    #[error("LiteFS gave an unexpected answer to {what}: {why}")]
    Odd { what: String, why: String },
}

/// A LiteFS on this machine.
#[derive(Debug, Clone)]
pub struct Client {
    socket: Socket,
}

impl Client {
    pub(crate) fn new(socket: Socket) -> Self {
        Self { socket }
    }

    /// The present status.
    ///
    /// # Errors
    /// LiteFS does not answer, or gives an unexpected answer.
    pub async fn status(&self, within: Duration) -> Result<LitefsStatus, ClientError> {
        let asked = async {
            // This runs several times a second, so both requests share a connection.
            let mut requests = self.connect().await?;
            // Without `own`, LiteFS would ask the daemon whether it is a candidate.
            let info = self.ask(&mut requests, self.request(Method::GET, "/info?own")?).await?;
            let (head, info) = info.into_parts();
            let info = self.body(info).await?;
            let variables = self.request(Method::GET, "/debug/vars")?;
            let variables = self.ask(&mut requests, variables).await?;
            let variables = self.body(variables.into_body()).await?;
            read(&head.headers, &info, &variables)
        };
        within_time("a request for its status", within, asked).await
    }

    /// How far it was behind its primary when it last heard from it.
    ///
    /// # Errors
    /// As for [`Self::status`].
    pub async fn lag(&self, within: Duration) -> Result<Duration, ClientError> {
        let asked = async {
            let metrics = self.whole(self.request(Method::GET, "/metrics")?).await?;
            let odd =
                || ClientError::Odd { what: "/metrics".into(), why: "it has no lag metric".into() };
            lag(&String::from_utf8_lossy(&metrics)).ok_or_else(odd)
        };
        within_time("a request for its lag", within, asked).await
    }

    /// Takes a HALT lock: until it is released, nobody can write to the database. Returns the
    /// position of the database.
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
        let asked = async {
            let body = self.whole(self.foreign(Method::POST, &path)?).await?;
            let odd = |why: String| ClientError::Odd { what: what.clone(), why };
            let halted: Halted =
                serde_json::from_slice(&body).map_err(|error| odd(error.to_string()))?;
            position(&halted.pos.txid, &halted.pos.checksum)
                .ok_or_else(|| odd("no position".into()))
        };
        within_time(&what, within, asked).await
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
        let asked = async { self.whole(self.foreign(Method::DELETE, &path)?).await };
        within_time("the release of a HALT lock", within, asked).await.map(|_| ())
    }

    /// Hands the lease over to another LiteFS that is attached to this one.
    ///
    /// # Errors
    /// LiteFS is not primary, or the other one is not attached.
    pub async fn hand_over(&self, litefs_id: &str, within: Duration) -> Result<(), ClientError> {
        let path = format!("/handoff?nodeID={litefs_id}");
        let asked = async { self.whole(self.request(Method::POST, &path)?).await };
        within_time("the handoff", within, asked).await.map(|_| ())
    }

    /// Begins to read the present state of a database.
    ///
    /// # Errors
    /// The database does not exist, or LiteFS does not answer.
    pub async fn export(&self, database: &str, within: Duration) -> Result<Incoming, ClientError> {
        let path = format!("/export?name={}", percent_encode(database));
        let asked = async {
            let response = self.send(self.request(Method::GET, &path)?).await?;
            Ok(response.into_body())
        };
        within_time("an export", within, asked).await
    }

    /// Imports a database, and overwrites one of the same name. Only the primary can do this.
    /// Returns when the database is there.
    ///
    /// # Errors
    /// LiteFS is not primary, refuses the database, or did not finish in time.
    pub async fn import(
        &self,
        database: &str,
        pieces: Pieces,
        within: Duration,
    ) -> Result<(), ClientError> {
        let path = format!("/import?name={}", percent_encode(database));
        let next = |mut pieces: Pieces| async move {
            pieces.recv().await.map(|piece| (piece.map(Frame::data), pieces))
        };
        let body = StreamBody::new(futures::stream::unfold(pieces, next));
        let asked = async {
            let request = self.request_with(Method::POST, &path, Box::pin(body))?;
            self.whole(request).await
        };
        within_time("an import", within, asked).await.map(|_| ())
    }

    fn request(&self, method: Method, path: &str) -> Result<Request<Full<Bytes>>, ClientError> {
        self.request_with(method, path, Full::default())
    }

    /// A request that seems to come from another LiteFS.
    fn foreign(&self, method: Method, path: &str) -> Result<Request<Full<Bytes>>, ClientError> {
        let mut request = self.request(method, path)?;
        request.headers_mut().insert(ID_HEADER, HeaderValue::from_static(FOREIGN_ID));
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
    async fn whole<B: RequestBody>(&self, request: Request<B>) -> Result<Bytes, ClientError> {
        self.body(self.send(request).await?.into_body()).await
    }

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
        self.ask(&mut self.connect().await?, request).await
    }

    async fn connect<B: RequestBody>(&self) -> Result<SendRequest<B>, ClientError> {
        let stream = self.socket.connect().await.map_err(|error| self.unreachable(&error))?;
        http::handshake(stream).await.map_err(|error| self.unreachable(&error))
    }

    async fn ask<B: RequestBody>(
        &self,
        requests: &mut SendRequest<B>,
        request: Request<B>,
    ) -> Result<Response<Incoming>, ClientError> {
        let what = format!("{} {}", request.method(), request.uri());
        requests.ready().await.map_err(|error| self.unreachable(&error))?;
        let response =
            requests.send_request(request).await.map_err(|error| self.unreachable(&error))?;
        if response.status() == StatusCode::OK {
            return Ok(response);
        }
        let code = response.status().as_u16();
        let said = self.body(response.into_body()).await?;
        let said = String::from_utf8_lossy(&said).trim().to_owned();
        Err(ClientError::Refused { what, code, said })
    }
}

async fn within_time<T>(
    what: &str,
    within: Duration,
    asked: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    let late = |_| ClientError::Late { what: what.to_owned(), within };
    timeout(within, asked).await.map_err(late)?
}

/// An id that no LiteFS has. With it, the daemon can send requests that LiteFS accepts only from
/// others.
const FOREIGN_ID: &str = "00000000006C6670";

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Info {
    #[serde(default)]
    #[serde(rename = "clusterID")]
    cluster_id: String,
    #[serde(default)]
    is_primary: bool,
    #[serde(default)]
    primary: Named,
}

#[derive(Default, Deserialize)]
struct Named {
    #[serde(default)]
    hostname: String,
}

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
fn read(headers: &HeaderMap, info: &[u8], variables: &[u8]) -> Result<LitefsStatus, ClientError> {
    let odd = |what: &str, why: String| ClientError::Odd { what: what.into(), why };
    let info: Info =
        serde_json::from_slice(info).map_err(|error| odd("/info", error.to_string()))?;
    let store: Variables =
        serde_json::from_slice(variables).map_err(|error| odd("/debug/vars", error.to_string()))?;
    let litefs_id = headers.get(ID_HEADER).and_then(|id| id.to_str().ok());
    let litefs_id =
        litefs_id.ok_or_else(|| odd("/info", format!("there is no {ID_HEADER}")))?.to_owned();
    let mut positions = Positions::new();
    for (name, database) in store.store.dbs {
        let at = position(&database.txid, &database.checksum)
            .ok_or_else(|| odd("/debug/vars", format!("{name} has no valid position")))?;
        if at.txid.0 > 0 {
            positions.insert(name, at);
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

/// The gauge `litefs_lag_seconds`.
fn lag(metrics: &str) -> Option<Duration> {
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
        let seen = read(&headers, info, variables).unwrap();
        assert_eq!(seen.attached_to.as_deref(), Some("n2"));
        assert_eq!(
            (seen.litefs_id.as_str(), seen.cluster_id.as_str()),
            ("0123456789ABCDEF", "LFSC1")
        );
        assert_eq!(seen.positions.len(), 1);
        assert_eq!(seen.positions["a.db"].to_string(), "000000000000001f/8000000000000007");
        assert!(read(&HeaderMap::new(), info, variables).is_err());
        assert!(read(&headers, b"<html>", variables).is_err());
        assert!(read(&headers, info, b"{}").is_err());
    }

    #[test]
    fn the_lag_is_found_among_the_metrics() {
        let metrics = "# HELP litefs_lag_seconds Lag\nlitefs_lag_seconds 1.25\nlitefs_db_count 1\n";
        assert_eq!(lag(metrics), Some(Duration::from_millis(1250)));
        assert_eq!(lag("litefs_lag_seconds -0.001\n"), Some(Duration::ZERO));
        assert_eq!(lag(""), None);
    }
}
