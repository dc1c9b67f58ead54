//! The tokens that `litefs-py login` creates for the web page. They need no `api.token_file`, and end with this
//! process.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use axum::http::{HeaderMap, header};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::context::Context;
use crate::reply::Outcome;
use crate::request::requests;
use litefs_py_base::console::Login;
use litefs_py_base::{hex, text};

/// How long a temporary token is valid.
const VALIDITY: Duration = Duration::from_hours(12);

/// Beyond this number, a new login invalidates the oldest one.
const LOGINS_MAX: usize = 64;

/// The temporary tokens that `litefs-py login` creates for the web page, newest first. They need no `api.token_file`, and
/// end with this process.
#[derive(Debug, Default)]
pub(super) struct Logins(Mutex<VecDeque<IssuedToken>>);

/// A temporary token, of which only the SHA-256 is kept.
#[derive(Debug)]
struct IssuedToken {
    hash: [u8; 32],
    created: Instant,
}

impl Logins {
    pub fn is_valid(&self, token: &str) -> bool {
        let hash: [u8; 32] = Sha256::digest(token).into();
        self.0.lock().iter().any(|token| token.hash == hash && token.created.elapsed() < VALIDITY)
    }
}

/// Returns the bearer token of a request (RFC 6750, 2.1). The scheme's case does not matter (RFC 9110, 11.1).
pub(super) fn bearer(headers: &HeaderMap) -> Option<String> {
    let (scheme, token) = headers.get(header::AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    // A script may have copied quotes from the token file, which are removed here. Unlike that file, a header has no comments.
    let token = token.trim();
    let is_quoted = token.starts_with(['"', '\'']);
    let token = if is_quoted { text::value(token) } else { token };
    scheme.eq_ignore_ascii_case("bearer").then(|| token.to_owned())
}

requests! {
    /// Create a temporary token for this node
    CreateLogin = create_login: POST "/logins", Change {} => Login [200: "The new token."];

    /// Check the token of this request
    CheckLogin = current_login: GET "/logins/current", Change {} => LoginState [200: "The token is valid."];

    /// Revoke the token of this request, if it is a temporary one
    EndLogin = end_login: DELETE "/logins/current", Change {} => LoginState [200: "A temporary token is no longer valid."];
}

async fn create_login(_: CreateLogin, context: Context) -> Outcome<Login> {
    // The generator of `rand::random` is cryptographically secure (`rand::rngs::ThreadRng`).
    let token = hex(&rand::random::<[u8; 24]>());
    let mut all = context.node.guard.logins.0.lock();
    all.push_front(IssuedToken { hash: Sha256::digest(&token).into(), created: Instant::now() });
    all.truncate(LOGINS_MAX);
    Ok(Login { token, valid_seconds: VALIDITY.as_secs() })
}

/// The token of a request.
#[derive(Serialize, JsonSchema)]
pub struct LoginState {
    /// It stems from `POST /logins`. The token of `api.token_file` cannot be revoked.
    is_temporary: bool,
}

/// Says which kind of token the request has. One without a valid token has been refused already.
async fn current_login(_: CheckLogin, Context { node, head, .. }: Context) -> Outcome<LoginState> {
    let is_temporary =
        bearer(&head.headers).is_some_and(|token| node.guard.logins.is_valid(&token));
    Ok(LoginState { is_temporary })
}

async fn end_login(_: EndLogin, Context { node, head, .. }: Context) -> Outcome<LoginState> {
    let hash: [u8; 32] = Sha256::digest(bearer(&head.headers).unwrap_or_default()).into();
    let mut all = node.guard.logins.0.lock();
    let count = all.len();
    all.retain(|token| token.hash != hash);
    Ok(LoginState { is_temporary: all.len() < count })
}
