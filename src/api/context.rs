//! Takes a request from the router to its handler, and defines what a handler gets and returns.
//!
//! [`answer`] checks the request's access, and reads its parameters and its body within limits of size and time. The
//! handler then gets its decoded request and a [`Context`]. It returns an [`Outcome`]: either its answer, perhaps
//! wrapped in a [`Reply`], or a [`Rejection`], which becomes JSON with one line that says what failed and what to do.

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{FromRequestParts, Query, RawPathParams, Request};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use http_body_util::BodyExt;
use schemars::JsonSchema;
use serde::Serialize;
use tokio::time::timeout;

use crate::access::{Access, AccessPolicy};
use crate::events::Streams;
use crate::field::Incoming;
use crate::node::{Applications, Console, Engine};
use crate::request::{Content, Route, TimeLimit};
use crate::viewer::{Redact, Viewer};
use litefs_py_base::transfer::PIECE_MAX;

/// How long a request may take that changes nothing.
const SHORT_TIMEOUT: Duration = Duration::from_secs(10);

/// How long any request may take: the longest timeout that it can name, the time for its body, and a margin.
const LONG_TIMEOUT: Duration = Duration::from_secs(75);

/// The largest body of JSON, in bytes.
pub(crate) const BODY_MAX: usize = 64 << 10;

/// How long a body of JSON may take to arrive. Tests wait less.
pub(crate) const BODY_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 10 });

/// How long a piece of a file may take to arrive: 8 MiB over a slow line.
const PIECE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 60 });

/// The limits for reading and discarding a body that is too long.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
const DISCARD_MAX: usize = 1 << 20;

/// What all requests on one listener share: the node, the rules of access, and the limit on streams of events.
pub(crate) struct ListenerState {
    /// The part of the node that replicates the databases.
    pub engine: Arc<dyn Engine>,
    /// The part that provides events, diagnostics and restores, mainly for the web page.
    pub console: Arc<dyn Console>,
    /// `None` if the node has LiteFS as its engine, and so runs no applications.
    pub applications: Option<Arc<dyn Applications>>,
    pub policy: AccessPolicy,
    pub streams: Streams,
}

/// What a handler gets beside the fields of its request.
pub(crate) struct Context {
    pub node: Arc<ListenerState>,
    pub head: Parts,
    /// Whether the client has a valid token or uses the Unix socket. It could then change anything, and so may see
    /// secrets.
    pub is_operator: bool,
}

impl Context {
    /// The value of a header, or an empty text.
    pub fn header(&self, name: HeaderName) -> &str {
        self.head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    }

    /// Finds out who is asking, which decides the names of databases and files that the answer may contain.
    pub async fn viewer(&self) -> Viewer {
        if self.is_operator { Viewer::Privileged } else { Viewer::from_request(&self.head).await }
    }

    /// Removes from an answer what the client may not learn.
    pub async fn redact<T: Redact>(&self, answer: T) -> Outcome<T> {
        let redacted = self.viewer().await.redact(&self.node.engine, answer).await;
        redacted.ok_or_else(|| Rejection::unavailable("the node is stopping"))
    }
}

/// Answers a request. If that takes longer than its route allows, the answer is 503, so that no request hangs.
pub(crate) async fn answer(node: Arc<ListenerState>, route: &Route, request: Request) -> Response {
    let limit = match route.time_limit {
        TimeLimit::Short => SHORT_TIMEOUT,
        TimeLimit::Long => LONG_TIMEOUT,
    };
    let (mut head, body) = request.into_parts();
    let handle = async {
        let is_operator = node.policy.admit(route.access, &head).await?;
        let parameters = read_parameters(route, &mut head).await?;
        let body = match route.body {
            Content::Empty => Bytes::new(),
            Content::Json(_) => read_body(body, BODY_MAX, BODY_TIMEOUT).await?,
            Content::Other(_) => read_body(body, PIECE_MAX, PIECE_TIMEOUT).await?,
        };
        // The macro `requests!` has generated `handler`, which decodes the fields and calls the route's function.
        (route.handler)(Incoming { parameters, body }, Context { node, head, is_operator }).await
    };
    let late = |_| Err(Rejection::unavailable("the node did not answer in time"));
    let response = timeout(limit, handle).await.unwrap_or_else(late).into_response();
    // A health check answers `OPTIONS` with the status code of `GET`, but without the body.
    if route.method == Method::OPTIONS { response.map(|_| Body::empty()) } else { response }
}

/// Returns the names and values of the parameters in the path and in the query.
///
/// An unknown query parameter is probably misspelled, so it is refused. There are two exceptions, because browsers and
/// load balancers may add parameters of their own: health checks, and routes that declare no query parameter at all.
async fn read_parameters(route: &Route, head: &mut Parts) -> Outcome<Vec<(String, String)>> {
    let path =
        RawPathParams::from_request_parts(head, &()).await.map_err(Rejection::bad_request)?;
    let mut parameters: Vec<_> =
        path.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let in_query = route.parameters.iter().filter(|parameter| parameter.location == "query");
    let mut known: Vec<_> = in_query.map(|parameter| parameter.name).collect();
    if known.is_empty() {
        return Ok(parameters);
    }
    known.sort_unstable();
    let Query(query) =
        Query::<Vec<(String, String)>>::try_from_uri(&head.uri).map_err(Rejection::bad_request)?;
    if route.access != Access::Public
        && let Some((name, _)) = query.iter().find(|(name, _)| !known.contains(&name.as_str()))
    {
        let why = format!("there is no parameter {name:?}; there are {}", known.join(", "));
        return Err(Rejection::bad_request(why));
    }
    parameters.extend(query);
    Ok(parameters)
}

/// Reads a whole body of at most `bytes_max` bytes, within the time `limit`.
async fn read_body(body: Body, bytes_max: usize, limit: Duration) -> Outcome<Bytes> {
    let too_long = |suffix: &str| {
        Rejection::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            format!("the body is longer than {bytes_max} bytes{suffix}"),
        )
    };
    // If `Content-Length` is above the limit, refuse at once, and discard the body in the background.
    if body.size_hint().lower() > bytes_max as u64 {
        tokio::spawn(timeout(DISCARD_TIMEOUT, discard(body, bytes_max + DISCARD_MAX)));
        return Err(too_long(""));
    }
    match timeout(limit, to_bytes(body, bytes_max)).await {
        Ok(read) => read.map_err(|_| too_long(", or broke off")),
        Err(_) => {
            Err(Rejection::new(StatusCode::REQUEST_TIMEOUT, "the body did not arrive in time"))
        }
    }
}

/// Reads what the client has already sent, up to a limit. If the connection were closed with unread data, the client
/// would get an error before it read the response.
async fn discard(mut body: Body, bytes_max: usize) {
    let mut discarded = 0;
    while let Some(Ok(frame)) = body.frame().await {
        discarded += frame.data_ref().map_or(0, Bytes::len);
        if discarded > bytes_max {
            return;
        }
    }
}

/// The result of a handler.
pub(crate) type Outcome<T> = Result<T, Rejection>;

/// The response to a request whose declared answer is a `T`. A plain `T` becomes JSON with the code 200.
pub(crate) struct Reply<T>(Response, PhantomData<T>);

impl<T> Reply<T> {
    /// A response that the handler has made itself, such as a stream.
    pub fn raw(response: impl IntoResponse) -> Self {
        Self(response.into_response(), PhantomData)
    }

    pub fn into_response(self) -> Response {
        self.0
    }
}

impl<T: Serialize> Reply<T> {
    /// The code is 202 if the work goes on in the background, and otherwise 200.
    pub fn with_progress(is_under_way: bool, answer: T) -> Self {
        Self::raw((if is_under_way { StatusCode::ACCEPTED } else { StatusCode::OK }, Json(answer)))
    }
}

impl<T: Serialize> From<T> for Reply<T> {
    fn from(answer: T) -> Self {
        Self::raw(Json(answer))
    }
}

/// An error response: `{"error": "…"}`.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Error")]
pub(crate) struct ErrorBody {
    /// What failed, on what, and what to do.
    error: String,
}

/// An answer that is not a success: its status code, and what is wrong.
#[derive(Debug)]
pub(crate) struct Rejection(StatusCode, String);

#[expect(clippy::needless_pass_by_value, reason = "they are given to `map_err`")]
impl Rejection {
    pub fn new(code: StatusCode, why: impl ToString) -> Self {
        Self(code, why.to_string())
    }

    pub fn bad_request(why: impl ToString) -> Self {
        Self(StatusCode::BAD_REQUEST, why.to_string())
    }

    /// The request is not possible in the cluster's present state.
    pub fn refused(why: impl ToString) -> Self {
        Self(StatusCode::PRECONDITION_FAILED, why.to_string())
    }

    /// The request may succeed later.
    pub fn unavailable(why: impl ToString) -> Self {
        Self(StatusCode::SERVICE_UNAVAILABLE, why.to_string())
    }
}

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        let Self(code, error) = self;
        let mut response = (code, Json(ErrorBody { error })).into_response();
        if code == StatusCode::UNAUTHORIZED {
            response
                .headers_mut()
                .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response
    }
}
