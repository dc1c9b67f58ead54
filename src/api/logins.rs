//! The tokens that `litefs-py login` creates for the web page. They need no `api.token_file`, and end with this
//! process.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::Extension;
use axum::http::{HeaderMap, header};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use sha2::{Digest, Sha256};

use litefs_py_base::console::Login;
use litefs_py_base::{hex, text};

const VALIDITY: Duration = Duration::from_hours(12);

/// Beyond this number, a new login invalidates the oldest one.
const LOGINS_MAX: usize = 64;

/// The hash of each token, and when it was made.
#[derive(Debug, Default)]
pub(super) struct Logins(Mutex<VecDeque<([u8; 32], Instant)>>);

impl Logins {
    pub fn is_valid(&self, token: &str) -> bool {
        let hash: [u8; 32] = Sha256::digest(token).into();
        self.0.lock().iter().any(|(known, made)| *known == hash && made.elapsed() < VALIDITY)
    }
}

/// RFC 6750, 2.1; the scheme's case does not matter (RFC 9110, 11.1).
pub(super) fn bearer(headers: &HeaderMap) -> Option<String> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    // A script may have copied quotes from the token file, which are removed here. A header has no comments.
    let token = token.trim();
    let is_quoted = token.starts_with(['"', '\'']);
    let token = if is_quoted { text::value(token) } else { token };
    scheme.eq_ignore_ascii_case("bearer").then(|| token.to_owned())
}

/// `POST /logins`.
pub(super) async fn create(Extension(logins): Extension<Arc<Logins>>) -> Json<Login> {
    // The generator of `rand::random` is cryptographically secure (`rand::rngs::ThreadRng`).
    let token = hex(&rand::random::<[u8; 24]>());
    let mut all = logins.0.lock();
    all.push_front((Sha256::digest(&token).into(), Instant::now()));
    all.truncate(LOGINS_MAX);
    Json(Login { token, valid_seconds: VALIDITY.as_secs() })
}

/// The token of a request.
#[derive(Serialize, JsonSchema)]
pub(super) struct LoginState {
    /// It stems from `POST /logins`. The token of `api.token_file` cannot be revoked.
    is_temporary: bool,
}

/// `GET /logins/current`. The guard has refused a request without a valid token.
pub(super) async fn current(
    Extension(logins): Extension<Arc<Logins>>,
    headers: HeaderMap,
) -> Json<LoginState> {
    Json(LoginState { is_temporary: bearer(&headers).is_some_and(|token| logins.is_valid(&token)) })
}

/// `DELETE /logins/current`.
pub(super) async fn end(
    Extension(logins): Extension<Arc<Logins>>,
    headers: HeaderMap,
) -> Json<LoginState> {
    let hash: [u8; 32] = Sha256::digest(bearer(&headers).unwrap_or_default()).into();
    let mut all = logins.0.lock();
    let count = all.len();
    all.retain(|(known, _)| *known != hash);
    Json(LoginState { is_temporary: all.len() < count })
}
