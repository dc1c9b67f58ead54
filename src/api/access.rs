//! Decides whether a request may reach its handler, and manages the temporary tokens of the web page.
//!
//! Each route names the [`Access`] that it needs. Whether that takes a bearer token depends on the listener:
//!
//! - The Unix socket needs none, because only root and the service's group can open it.
//! - A loopback address needs one only for [`Access::Operator`], and for [`Access::Details`] unless the local user
//!   is root, or the user as whom the node runs.
//! - Any other address needs one for everything but [`Access::Public`], and [`Access::Metrics`] if the setting
//!   `api.expose_metrics` is on.
//!
//! A valid token is either the one in the file `api.token_file`, or one of the [`Logins`].

use std::collections::VecDeque;
use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::context::{Context, Outcome, Rejection};
use crate::request::requests;
use crate::viewer::Viewer;
use litefs_py_base::console::Login;
use litefs_py_base::hex;
use litefs_py_base::text::{self, TokenTextError};

/// The longest token, in bytes.
const TOKEN_BYTES_MAX: u64 = 4096;

/// Why the token file cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TokenFileError {
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error("any user can open it; take that away with chmod o-rwx")]
    OpenToOthers,
    #[error("it is longer than {TOKEN_BYTES_MAX} bytes")]
    TooLong,
    #[error(transparent)]
    Content(#[from] TokenTextError),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// The kind of listener on which a request arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListenerKind {
    /// The Unix socket, which only root and the service's group can open.
    Socket,
    /// A listener on a loopback address.
    Loopback,
    /// A listener on any other address.
    Network,
}

impl ListenerKind {
    /// Describes the interface, for the history of switchovers.
    pub fn description(self) -> &'static str {
        match self {
            ListenerKind::Socket => "the Unix socket",
            ListenerKind::Loopback | ListenerKind::Network => "the HTTP API",
        }
    }
}

/// What a request needs access to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// The health checks, and the web page as it is before it has loaded any data. Neither reveals anything.
    Public,
    Metrics,
    /// The node's status, and waiting until the node has caught up with the leader. Neither changes anything. The
    /// handler removes the names of files that its [`Viewer`], the local user who is asking, may not learn.
    Read,
    /// Reports that change nothing, but may name any database or file.
    Details,
    /// Requests that change something, or return the data of a database.
    Operator,
}

/// Decides on access for one listener.
#[derive(Debug, Clone)]
pub(super) struct AccessPolicy {
    pub listener: ListenerKind,
    pub expose_metrics: Arc<AtomicBool>,
    pub token_file: Option<Arc<PathBuf>>,
    pub logins: Arc<Logins>,
}

/// Whether the header `Host` is missing, or is an IP address, a name without a dot, or a name below `.localhost`.
///
/// This defeats DNS rebinding, where a web site points its own domain at a loopback address, so that a visitor's browser
/// sends requests to the node. `Host` then has that domain, and a registered domain always contains a dot.
fn is_for_this_machine(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else { return true };
    let Ok(authority) = axum::http::uri::Authority::try_from(host.as_bytes()) else { return false };
    let name = authority.host().trim_matches(['[', ']']).to_ascii_lowercase();
    let name = name.strip_suffix('.').unwrap_or(&name);
    name.parse::<IpAddr>().is_ok() || matches!(name.rsplit_once('.'), None | Some((_, "localhost")))
}

impl AccessPolicy {
    /// Whether a request is allowed without a token.
    async fn needs_no_token(&self, access: Access, request: &Parts) -> bool {
        let headers = &request.headers;
        // The first arm that fits decides. On loopback, a request with a foreign `Host` reaches the last arm, and so is
        // treated like one from the network.
        match (self.listener, access) {
            (ListenerKind::Socket, _) | (_, Access::Public) => true,
            (ListenerKind::Loopback, Access::Details) if is_for_this_machine(headers) => {
                Viewer::from_request(request).await == Viewer::Privileged
            }
            (ListenerKind::Loopback, _) if is_for_this_machine(headers) => {
                access != Access::Operator
            }
            _ => access == Access::Metrics && self.expose_metrics.load(Ordering::Relaxed),
        }
    }

    /// Returns the error response for a request that lacks this access, or `None` if the request is allowed.
    async fn reason_to_refuse(&self, access: Access, request: &Parts) -> Option<Rejection> {
        let headers = &request.headers;
        if self.needs_no_token(access, request).await
            || bearer(headers).is_some_and(|token| self.logins.is_valid(&token))
        {
            return None;
        }
        let Some(file) = &self.token_file else {
            let why = "api.token_file is not set: ask through the Unix socket, get a token from litefs-py login, or set it";
            return Some(Rejection::new(StatusCode::FORBIDDEN, why));
        };
        let Some(given) = bearer(headers) else {
            return Some(unauthorized("this needs the header \"Authorization: Bearer <token>\""));
        };
        // The file is read for each request, so that the token can be changed without a restart.
        match read_token(file).await {
            Ok(token) if tokens_match(given.as_bytes(), token.as_bytes()) => None,
            Ok(_) => Some(unauthorized("this is not the token")),
            Err(why) => {
                tracing::error!(file = %file.display(), "cannot use the token file: {why}");
                let why = "the node cannot use its token file; its log says why";
                Some(Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, why))
            }
        }
    }

    /// Refuses a request that lacks `access`. Otherwise returns whether the client is an operator: one that would also
    /// get [`Access::Operator`], and so may see secrets in the answer.
    pub async fn admit(&self, access: Access, request: &Parts) -> Outcome<bool> {
        if let Some(refusal) = self.reason_to_refuse(access, request).await {
            return Err(refusal);
        }
        let is_operator = access == Access::Operator
            || self.listener == ListenerKind::Socket
            || (bearer(&request.headers).is_some()
                && self.reason_to_refuse(Access::Operator, request).await.is_none());
        Ok(is_operator)
    }
}

fn unauthorized(why: &str) -> Rejection {
    Rejection::new(StatusCode::UNAUTHORIZED, why)
}

/// Reads the token from a file.
///
/// # Errors
/// It cannot be read, holds no token, is too long, or any user may read it.
pub(super) async fn read_token(file: &Path) -> Result<String, TokenFileError> {
    let file = file.to_owned();
    tokio::task::spawn_blocking(move || read_token_now(&file)).await?
}

/// Like [`read_token`], but blocking.
pub fn read_token_now(file: &Path) -> Result<String, TokenFileError> {
    use std::os::unix::fs::MetadataExt;

    let file = std::fs::File::open(file)?;
    if file.metadata()?.mode() & 0o007 != 0 {
        return Err(TokenFileError::OpenToOthers);
    }
    let mut bytes = Vec::new();
    file.take(TOKEN_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > TOKEN_BYTES_MAX {
        return Err(TokenFileError::TooLong);
    }
    Ok(text::token(&bytes)?)
}

/// Compares two tokens in constant time, by comparing all bytes of their digests.
fn tokens_match(a: &[u8], b: &[u8]) -> bool {
    let a = Sha256::digest(a);
    let b = Sha256::digest(b);
    std::hint::black_box(a.iter().zip(b.iter()).fold(0, |all, (a, b)| all | (a ^ b))) == 0
}

/// How long a temporary token is valid.
const VALIDITY: Duration = Duration::from_hours(12);

/// Beyond this number, a new login invalidates the oldest one.
const LOGINS_MAX: usize = 64;

/// The temporary tokens that `litefs-py login` creates for the web page, newest first. They need no `api.token_file`,
/// and end with this process.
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
    // A script may have copied the token from its file together with the quotes. `text::value` removes those, but also
    // cuts off a `#` comment, which a header cannot have. So it is applied only to a quoted token.
    let token = token.trim();
    let is_quoted = token.starts_with(['"', '\'']);
    let token = if is_quoted { text::value(token) } else { token };
    scheme.eq_ignore_ascii_case("bearer").then(|| token.to_owned())
}

// The macro generates a struct and a route from each declaration, and its doc comments go into the OpenAPI document:
//     Struct = handler: METHOD "/path", Access { parameters } => AnswerType [status: "meaning"];
requests! {
    /// Create a temporary token for this node
    CreateLogin = create_login: POST "/logins", Operator {} => Login [200: "The new token."];

    /// Check the token of this request
    CheckLogin = current_login: GET "/logins/current", Operator {} => LoginState [200: "The token is valid."];

    /// Revoke the token of this request, if it is a temporary one
    EndLogin = end_login: DELETE "/logins/current", Operator {} => LoginState [200: "A temporary token is no longer valid."];
}

async fn create_login(_: CreateLogin, context: Context) -> Outcome<Login> {
    // The generator of `rand::random` is cryptographically secure (`rand::rngs::ThreadRng`).
    let token = hex(&rand::random::<[u8; 24]>());
    let mut logins = context.node.policy.logins.0.lock();
    logins.push_front(IssuedToken { hash: Sha256::digest(&token).into(), created: Instant::now() });
    logins.truncate(LOGINS_MAX);
    Ok(Login { token, valid_seconds: VALIDITY.as_secs() })
}

/// The token of a request.
#[derive(Serialize, JsonSchema)]
pub struct LoginState {
    /// It stems from `POST /logins`. The token of `api.token_file` cannot be revoked.
    is_temporary: bool,
}

/// Says which kind of token the request has. On the Unix socket, it may have none.
async fn current_login(_: CheckLogin, Context { node, head, .. }: Context) -> Outcome<LoginState> {
    let is_temporary =
        bearer(&head.headers).is_some_and(|token| node.policy.logins.is_valid(&token));
    Ok(LoginState { is_temporary })
}

async fn end_login(_: EndLogin, Context { node, head, .. }: Context) -> Outcome<LoginState> {
    let hash: [u8; 32] = Sha256::digest(bearer(&head.headers).unwrap_or_default()).into();
    let mut logins = node.policy.logins.0.lock();
    let count_before = logins.len();
    logins.retain(|token| token.hash != hash);
    Ok(LoginState { is_temporary: logins.len() < count_before })
}
