//! A client of a node's HTTP API. Each request has its own connection, a timeout, and a limit on its answer's
//! size.

use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_TYPE, HOST, HeaderMap, UPGRADE};
use hyper::http::request::Builder;
use hyper::{Method, Request, Response, StatusCode, Uri};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::{TcpStream, UnixStream};

use super::{Exit, Failure};
use litefs_py_api::ByteStream;
use litefs_py_base::ShortPath;
use litefs_py_base::applications::TUNNEL_CLIENT;
use litefs_py_mesh::http;

/// How long connecting may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a request may take that changes nothing: a little longer than the node gives itself.
pub const READ_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a request may take that changes something, or waits for the cluster.
pub const CHANGE_TIMEOUT: Duration = Duration::from_secs(80);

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

impl Address {
    /// From `http://host:port`, or `unix:/path/of/api.sock`.
    pub fn from_url(url: &str) -> Result<Self, Failure> {
        if let Some(path) = url.strip_prefix("unix:").filter(|path| path.starts_with('/')) {
            return Ok(Address::Socket(path.into()));
        }
        let wrong = |why: &str| Failure::new(Exit::Usage, format!("--api {url}: {why}"));
        let uri: Uri =
            url.parse().map_err(|_| wrong("this is not a URL; write http://host:port"))?;
        match uri.scheme_str() {
            Some("http") => {}
            Some("https") => {
                return Err(wrong("a node supports only http://; write http://host:port"));
            }
            _ if url.starts_with('/') => {
                return Err(wrong("this is a path; --config names the node of this machine"));
            }
            _ => return Err(wrong(&format!("http:// is missing; write http://{url}"))),
        }
        let host = uri.host().ok_or_else(|| wrong("a host is missing"))?;
        if !matches!(uri.path(), "" | "/") || uri.query().is_some() {
            return Err(wrong("write it without a path"));
        }
        Ok(Address::Tcp(format!("{host}:{}", uri.port_u16().unwrap_or(8008))))
    }
}

#[derive(Debug, Clone)]
pub struct Client {
    pub address: Address,
    pub token: Option<String>,
}

/// What a node answered.
pub struct Answer {
    pub code: StatusCode,
    pub body: Bytes,
}

impl Client {
    /// Gets a resource, in JSON.
    pub async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.ask(Method::GET, path, None, READ_TIMEOUT).await?.read(&self.address)
    }

    /// Asks the node to do something.
    pub async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&serde_json::Value>,
    ) -> Result<T, Failure> {
        self.change(Method::POST, path, body).await
    }

    /// Asks for a change, with any HTTP method.
    pub async fn change<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&serde_json::Value>,
    ) -> Result<T, Failure> {
        let body = body.map(ToString::to_string);
        self.ask(method, path, body, CHANGE_TIMEOUT).await?.read(&self.address)
    }

    /// Removes a resource.
    pub async fn delete<T: DeserializeOwned>(&self, path: &str) -> Result<T, Failure> {
        self.change(Method::DELETE, path, None).await
    }

    /// Sends bytes.
    pub async fn put<T: DeserializeOwned>(&self, path: &str, bytes: Bytes) -> Result<T, Failure> {
        let exchange = self.exchange(Method::PUT, path, Some((bytes, "application/octet-stream")));
        self.within(CHANGE_TIMEOUT, exchange).await?.read(&self.address)
    }

    /// Downloads something long, and passes each piece to `take` as it arrives. Returns the headers.
    pub async fn download(
        &self,
        path: &str,
        mut take: impl FnMut(&[u8]) -> Result<(), Failure>,
    ) -> Result<HeaderMap, Failure> {
        let response =
            self.within(CHANGE_TIMEOUT, self.send(self.request(Method::GET, path), None)).await?;
        if !response.status().is_success() {
            let answer = self.within(READ_TIMEOUT, self.whole(response)).await?;
            return Err(answer.refusal(&self.address));
        }
        let (head, mut body) = response.into_parts();
        while let Some(frame) =
            self.within(CHANGE_TIMEOUT, async { Ok(body.frame().await) }).await?
        {
            if let Ok(bytes) = frame.map_err(|error| self.broken(&error))?.into_data() {
                take(&bytes)?;
            }
        }
        Ok(head.headers)
    }

    /// Asks the node to turn a new connection into this protocol.
    pub async fn upgrade(
        &self,
        path: &str,
        protocol: &str,
        forwarded_for: Option<IpAddr>,
    ) -> Result<impl ByteStream + use<>, Failure> {
        let request = self
            .request(Method::POST, path)
            .header(CONNECTION, "upgrade")
            .header(UPGRADE, protocol);
        let request = forwarded_for
            .iter()
            .fold(request, |request, ip| request.header(TUNNEL_CLIENT, ip.to_string()));
        let response = self.within(READ_TIMEOUT, self.send(request, None)).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(self
                .within(READ_TIMEOUT, self.whole(response))
                .await?
                .refusal(&self.address));
        }
        let stream = hyper::upgrade::on(response).await.map_err(|error| self.broken(&error))?;
        Ok(TokioIo::new(stream))
    }

    /// Sends a request and returns the answer, whatever its status code.
    pub async fn ask(
        &self,
        method: Method,
        path: &str,
        body: Option<String>,
        time: Duration,
    ) -> Result<Answer, Failure> {
        let body = body.map(|body| (Bytes::from(body), "application/json"));
        self.within(time, self.exchange(method, path, body)).await
    }

    async fn within<T>(
        &self,
        time: Duration,
        exchange: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::time::timeout(time, exchange).await.unwrap_or_else(|_| {
            let why = format!("the node at {} did not answer within {time:?}", self.address);
            Err(Failure::new(Exit::TryAgain, why))
        })
    }

    async fn exchange(
        &self,
        method: Method,
        path: &str,
        body: Option<(Bytes, &'static str)>,
    ) -> Result<Answer, Failure> {
        let response = self.send(self.request(method, path), body).await?;
        self.whole(response).await
    }

    async fn whole(&self, response: Response<Incoming>) -> Result<Answer, Failure> {
        let code = response.status();
        let body = http::read_body(response.into_body()).await;
        Ok(Answer { code, body: body.map_err(|error| self.broken(&error))? })
    }

    fn request(&self, method: Method, path: &str) -> Builder {
        let host = match &self.address {
            Address::Socket(_) => "localhost",
            Address::Tcp(authority) => authority,
        };
        Request::builder().method(method).uri(path).header(HOST, host)
    }

    /// Connects and sends a request. The connection stays open until the answer is read.
    async fn send(
        &self,
        mut request: Builder,
        body: Option<(Bytes, &'static str)>,
    ) -> Result<Response<Incoming>, Failure> {
        let stream = self.connect().await?;
        let mut sender = http::handshake(stream).await.map_err(|error| self.broken(&error))?;
        if let Some(token) = &self.token {
            request = request.header(AUTHORIZATION, format!("Bearer {token}"));
        }
        if let Some((_, kind)) = &body {
            request = request.header(CONTENT_TYPE, *kind);
        }
        let body = Full::new(body.map_or_default(|(bytes, _)| bytes));
        let request = request.body(body).map_err(|_| {
            Failure::new(
                Exit::Usage,
                "the token, or a name, has characters that HTTP does not allow",
            )
        })?;
        sender.send_request(request).await.map_err(|error| self.broken(&error))
    }

    fn broken(&self, error: &dyn std::fmt::Display) -> Failure {
        let why = format!("the node at {} broke off: {error}", self.address);
        Failure::new(Exit::Unavailable, why)
    }

    /// Whether something accepts a connection there.
    pub async fn reachable(&self) -> Result<(), Failure> {
        self.connect().await.map(drop)
    }

    async fn connect(&self) -> Result<Box<dyn ByteStream>, Failure> {
        let connecting = async {
            let stream: Box<dyn ByteStream> = match &self.address {
                Address::Socket(path) => {
                    Box::new(UnixStream::connect(ShortPath::of(path)?.as_path()).await?)
                }
                Address::Tcp(authority) => Box::new(TcpStream::connect(authority).await?),
            };
            Ok(stream)
        };
        match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
            Ok(Ok(stream)) => Ok(stream),
            Ok(Err(error)) => Err(self.unreachable(&error)),
            Err(_) => Err(self.unreachable(&io::Error::new(io::ErrorKind::TimedOut, "no answer"))),
        }
    }

    fn unreachable(&self, error: &io::Error) -> Failure {
        let (exit, hint) = match error.kind() {
            io::ErrorKind::PermissionDenied => (
                Exit::NoPermission,
                "run this as root, or as a member of the socket's group (api.socket_group)",
            ),
            _ => (Exit::Unavailable, "is it running there? (--config, --dir or --api say where)"),
        };
        Failure::new(exit, format!("cannot reach the node at {}: {error}; {hint}", self.address))
    }
}

impl Answer {
    /// The body, in JSON. An error of the node becomes a failure with the node's own message.
    pub fn read<T: DeserializeOwned>(&self, address: &Address) -> Result<T, Failure> {
        if self.code.is_success() {
            return serde_json::from_slice(&self.body).map_err(|error| {
                let why =
                    format!("the answer from {address} is not that of a litefs-py node: {error}");
                Failure::new(Exit::Software, why)
            });
        }
        Err(self.refusal(address))
    }

    /// The failure that belongs to an error of the node.
    pub fn refusal(&self, address: &Address) -> Failure {
        let exit = match self.code {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => Exit::NoPermission,
            StatusCode::SERVICE_UNAVAILABLE => Exit::TryAgain,
            StatusCode::BAD_REQUEST => Exit::Usage,
            StatusCode::PRECONDITION_FAILED => Exit::Unavailable,
            StatusCode::NOT_FOUND => Exit::NoInput,
            StatusCode::CONFLICT => Exit::CannotCreate,
            StatusCode::UNPROCESSABLE_ENTITY => Exit::Data,
            StatusCode::INSUFFICIENT_STORAGE => Exit::Io,
            _ => Exit::Software,
        };
        Failure::new(exit, format!("the node at {address} says: {}", self.message()))
    }

    /// The node's message, from `{"error": …}` or a health endpoint's `{"reason": …}`.
    pub fn message(&self) -> String {
        let json: Option<serde_json::Value> = serde_json::from_slice(&self.body).ok();
        let words = json.as_ref().and_then(|json| {
            json.get("error").or_else(|| json.get("reason")).and_then(serde_json::Value::as_str)
        });
        words.map_or_else(|| self.code.to_string(), str::to_owned)
    }
}
