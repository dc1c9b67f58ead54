//! What a handler returns: an answer, or an error in JSON with one line that says what failed and what to do.

use std::marker::PhantomData;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Serialize;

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
