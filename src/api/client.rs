//! The client of a node's HTTP API, which the commands and the applications' supervisors use.
//!
//! A request is a struct that implements [`Request`], and so knows its method, its path and the type of its answer.
//! Each one gets its own connection, over the Unix socket or TCP, and has a timeout and a limit on its answer's size.
//! Any status code but a success becomes [`ClientError::Refused`].

use std::io;
use std::marker::PhantomData;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, HeaderMap, UPGRADE};
use hyper::http::request::Builder;
use hyper::{Method, Response, StatusCode};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::{TcpStream, UnixStream};

use crate::field::Outgoing;
use crate::node::ByteStream;
use crate::request::{Request, TimeLimit, Upgraded};
use crate::transfer::SqliteFile;
use litefs_py_base::ShortPath;
use litefs_py_base::applications::TUNNEL_CLIENT;
use litefs_py_mesh::http;

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a request may take that changes nothing. The node gives up after 10 s, and its error should arrive first.
pub const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a request may take that changes something, or waits for the cluster.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(80);

/// Where a node's API is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Address {
    Socket(PathBuf),
    /// `host:port`.
    Tcp(String),
}

impl std::fmt::Display for Address {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Address::Socket(path) => write!(f, "{}", path.display()),
            Address::Tcp(authority) => write!(f, "http://{authority}"),
        }
    }
}

/// Why a request has no successful answer.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("cannot reach the node at {address}: {source}")]
    Unreachable { address: Address, source: io::Error },
    #[error("the node at {address} did not answer within {time:?}")]
    Timeout { address: Address, time: Duration },
    #[error("the node at {address} broke off: {why}")]
    Broken { address: Address, why: String },
    #[error("the token has characters that HTTP does not allow")]
    InvalidToken,
    #[error("the answer from {address} is not that of a litefs-py node: {source}")]
    Unexpected { address: Address, source: serde_json::Error },
    /// The node has answered with an error.
    #[error("the node at {address} says: {message}")]
    Refused { address: Address, code: StatusCode, message: String },
}

/// Sends the [requests](crate::requests) to one node.
#[derive(Debug, Clone)]
pub struct Client {
    pub address: Address,
    /// The bearer token, if the address needs one.
    pub token: Option<String>,
}

/// A successful answer whose body has not been decoded.
pub struct Received<T> {
    pub code: StatusCode,
    pub body: Bytes,
    address: Address,
    /// The type to which [`Self::decode`] decodes the body.
    answer: PhantomData<T>,
}

impl<T: DeserializeOwned> Received<T> {
    /// Decodes the body as JSON.
    pub fn decode(self) -> Result<T, ClientError> {
        serde_json::from_slice(&self.body)
            .map_err(|source| ClientError::Unexpected { address: self.address, source })
    }
}

impl Client {
    /// A client of the Unix socket at this path.
    pub fn for_socket(path: PathBuf) -> Self {
        Self { address: Address::Socket(path), token: None }
    }

    /// Sends a request, and decodes its answer.
    pub async fn send<R: Request<Answer: DeserializeOwned>>(
        &self,
        request: &R,
    ) -> Result<R::Answer, ClientError> {
        self.receive(request).await?.decode()
    }

    /// Like [`Self::send`], for an answer that is not JSON, or whose status code matters.
    pub async fn receive<R: Request>(
        &self,
        request: &R,
    ) -> Result<Received<R::Answer>, ClientError> {
        let time = match R::TIME_LIMIT {
            TimeLimit::Short => READ_TIMEOUT,
            TimeLimit::Long => CHANGE_TIMEOUT,
        };
        self.receive_within(request, time).await
    }

    /// Like [`Self::receive`], with another timeout than the request's own.
    pub async fn receive_within<R: Request>(
        &self,
        request: &R,
        time: Duration,
    ) -> Result<Received<R::Answer>, ClientError> {
        let (code, body) = self.exchange(R::METHOD, request.encode(), time).await?;
        Ok(Received { code, body, address: self.address.clone(), answer: PhantomData })
    }

    /// Downloads a database, and passes each piece to `on_piece` as it arrives. Returns the headers. The timeout
    /// applies to each piece, and not to the whole.
    pub async fn download<R: Request<Answer = SqliteFile>, E: From<ClientError>>(
        &self,
        request: &R,
        mut on_piece: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<HeaderMap, E> {
        let response =
            self.send_and_check_status(Builder::new().method(R::METHOD), request.encode());
        let (head, mut body) = self.within(CHANGE_TIMEOUT, response).await?.into_parts();
        while let Some(frame) =
            self.within(CHANGE_TIMEOUT, async { Ok(body.frame().await) }).await?
        {
            if let Ok(bytes) = frame.map_err(|error| self.broken(&error))?.into_data() {
                on_piece(&bytes)?;
            }
        }
        Ok(head.headers)
    }

    /// Asks the node to switch a new connection to `protocol`, and returns that connection. `forwarded_for` is the
    /// address of the client whose traffic it will carry.
    pub async fn upgrade<R: Request<Answer = Upgraded>>(
        &self,
        request: &R,
        protocol: &str,
        forwarded_for: Option<IpAddr>,
    ) -> Result<impl ByteStream + use<R>, ClientError> {
        let mut head = Builder::new()
            .method(R::METHOD)
            .header(CONNECTION, "upgrade")
            .header(UPGRADE, protocol);
        if let Some(ip) = forwarded_for {
            head = head.header(TUNNEL_CLIENT, ip.to_string());
        }
        let response =
            self.within(READ_TIMEOUT, self.send_and_check_status(head, request.encode())).await?;
        Ok(TokioIo::new(hyper::upgrade::on(response).await.map_err(|error| self.broken(&error))?))
    }

    /// Sends a request and reads the whole answer, within `time`.
    async fn exchange(
        &self,
        method: Method,
        request: Outgoing,
        time: Duration,
    ) -> Result<(StatusCode, Bytes), ClientError> {
        let exchange = async {
            let response =
                self.send_and_check_status(Builder::new().method(method), request).await?;
            Ok((response.status(), self.whole_body(response).await?))
        };
        self.within(time, exchange).await
    }

    /// Runs `work`, and fails with [`ClientError::Timeout`] if it takes longer than `time`.
    async fn within<T>(
        &self,
        time: Duration,
        work: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        let late = |_| Err(ClientError::Timeout { address: self.address.clone(), time });
        tokio::time::timeout(time, work).await.unwrap_or_else(late)
    }

    async fn whole_body(&self, response: Response<Incoming>) -> Result<Bytes, ClientError> {
        http::read_body(response.into_body()).await.map_err(|error| self.broken(&error))
    }

    /// Connects, sends a request, and returns a successful response whose body is still unread. Any other response
    /// becomes [`ClientError::Refused`]. `head` has the method and any extra headers.
    async fn send_and_check_status(
        &self,
        head: Builder,
        request: Outgoing,
    ) -> Result<Response<Incoming>, ClientError> {
        let mut sender =
            http::handshake(self.connect().await?).await.map_err(|error| self.broken(&error))?;
        let host = match &self.address {
            Address::Socket(_) => "localhost",
            Address::Tcp(authority) => authority,
        };
        let mut head = head.uri(request.target).header(HOST, host);
        if let Some(token) = &self.token {
            head = head.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if let Some((_, media_type)) = &request.body {
            head = head.header(CONTENT_TYPE, *media_type);
        }
        let body = Full::new(request.body.map_or_default(|(bytes, _)| bytes));
        // The builder fails for an invalid header or path. The token is the part that users supply without any encoding.
        let request = head.body(body).map_err(|_| ClientError::InvalidToken)?;
        let response = sender.send_request(request).await.map_err(|error| self.broken(&error))?;
        let code = response.status();
        if code.is_success() || code == StatusCode::SWITCHING_PROTOCOLS {
            return Ok(response);
        }
        // The body of a failed health check has the field `reason` instead of `error`.
        let json: Value =
            serde_json::from_slice(&self.whole_body(response).await?).unwrap_or_default();
        let message = json["error"]
            .as_str()
            .or(json["reason"].as_str())
            .map_or(code.to_string(), str::to_owned);
        Err(ClientError::Refused { address: self.address.clone(), code, message })
    }

    fn broken(&self, error: &dyn std::fmt::Display) -> ClientError {
        ClientError::Broken { address: self.address.clone(), why: error.to_string() }
    }

    /// Checks that something accepts a connection at the address.
    pub async fn reachable(&self) -> Result<(), ClientError> {
        self.connect().await.map(drop)
    }

    async fn connect(&self) -> Result<Box<dyn ByteStream>, ClientError> {
        let connecting = async {
            let stream: Box<dyn ByteStream> = match &self.address {
                Address::Socket(path) => {
                    // `ShortPath` leads to the same socket, by a path that fits into the 108 bytes of `sun_path`.
                    Box::new(UnixStream::connect(ShortPath::for_socket(path)?.as_path()).await?)
                }
                Address::Tcp(authority) => Box::new(TcpStream::connect(authority).await?),
            };
            Ok(stream)
        };
        let late = |_| Err(io::Error::new(io::ErrorKind::TimedOut, "no answer"));
        let connected =
            tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(late);
        connected
            .map_err(|source| ClientError::Unreachable { address: self.address.clone(), source })
    }
}
