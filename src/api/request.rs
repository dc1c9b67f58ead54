//! What requests have in common: a timeout in the query, and a JSON body of bounded size and time.

use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::{FromRequestParts, Path, Query};
use axum::http::StatusCode;
use axum::http::request::Parts;
use axum::response::Response;
use bytes::Bytes;
use http_body_util::BodyExt;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::answer::error;
use litefs_py_base::config::parse_duration;

/// The timeout of a request that does not name one.
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(10);

/// The longest timeout that a request may name.
const TIMEOUT_MAX: Duration = Duration::from_mins(1);

/// The largest body of a request, in bytes.
const BODY_MAX: usize = 64 << 10;

/// How long a body may take to arrive. Tests wait less.
pub(super) const BODY_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 10 });

/// The limits for reading and discarding a body that is too long.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(1);
const DISCARD_MAX: usize = 1 << 20;

/// Why a request is refused: the status code, and what is wrong.
pub(super) type Refusal = (StatusCode, String);

fn bad_request(why: String) -> Refusal {
    (StatusCode::BAD_REQUEST, why)
}

/// The query of a request. If it cannot be read, the answer is an error in JSON.
pub(super) struct QueryParams<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for QueryParams<T> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let query = Query::<T>::from_request_parts(parts, state).await;
        let Query(query) = query.map_err(|why| error(StatusCode::BAD_REQUEST, &why.body_text()))?;
        Ok(Self(query))
    }
}

/// The parameters in a request's path. If they cannot be read, the answer is an error in JSON.
pub(super) struct PathParams<T>(pub T);

impl<T: DeserializeOwned + Send, S: Send + Sync> FromRequestParts<S> for PathParams<T> {
    type Rejection = Response;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Response> {
        let path = Path::<T>::from_request_parts(parts, state).await;
        let Path(path) = path.map_err(|why| error(StatusCode::BAD_REQUEST, &why.body_text()))?;
        Ok(Self(path))
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TimeoutQuery {
    /// A duration such as `5s`, at most a minute.
    timeout: Option<String>,
}

impl TimeoutQuery {
    pub(super) fn read(&self) -> Result<Duration, Refusal> {
        read_timeout(self.timeout.as_deref())
    }
}

/// Reads the parameter `timeout` of a query.
pub(super) fn read_timeout(text: Option<&str>) -> Result<Duration, Refusal> {
    match text.map(parse_duration) {
        None => Ok(TIMEOUT_DEFAULT),
        Some(Ok(timeout)) if timeout <= TIMEOUT_MAX => Ok(timeout),
        Some(Ok(_)) => Err(bad_request("timeout: at most 60s".to_owned())),
        Some(Err(why)) => Err(bad_request(format!("timeout: {why}"))),
    }
}

/// The timeout and the body of a request.
pub(super) async fn read<T: Default + DeserializeOwned>(
    query: &TimeoutQuery,
    body: Body,
) -> Result<(Duration, T), Refusal> {
    Ok((query.read()?, read_body(body).await?))
}

/// Reads a body of JSON; without one, it is the default.
pub(super) async fn read_body<T: Default + DeserializeOwned>(body: Body) -> Result<T, Refusal> {
    // If its announced length is too long already, the answer does not wait for it.
    if body.size_hint().lower() > BODY_MAX as u64 {
        tokio::spawn(tokio::time::timeout(DISCARD_TIMEOUT, discard(body)));
        let why = format!("the body is longer than {BODY_MAX} bytes");
        return Err((StatusCode::PAYLOAD_TOO_LARGE, why));
    }
    let bytes = match tokio::time::timeout(BODY_TIMEOUT, to_bytes(body, BODY_MAX)).await {
        Ok(Ok(bytes)) => bytes,
        Ok(Err(_)) => {
            let why = format!("the body is longer than {BODY_MAX} bytes, or broke off");
            return Err((StatusCode::PAYLOAD_TOO_LARGE, why));
        }
        Err(_) => {
            let why = "the body did not arrive in time".to_owned();
            return Err((StatusCode::REQUEST_TIMEOUT, why));
        }
    };
    if bytes.iter().all(u8::is_ascii_whitespace) {
        return Ok(T::default());
    }
    serde_json::from_slice(&bytes).map_err(|why| bad_request(format!("the body: {why}")))
}

/// Reads what the client has already sent, up to a limit. If the connection were closed with unread data, the client
/// would get an error before it read the response.
async fn discard(mut body: Body) {
    let mut discarded = 0;
    while let Some(Ok(frame)) = body.frame().await {
        discarded += frame.data_ref().map_or(0, Bytes::len);
        if discarded > DISCARD_MAX {
            return;
        }
    }
}
