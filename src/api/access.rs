//! Decides whether a request may reach its handler, and manages the temporary tokens of the web page.
//!
//! Each route names the [`Access`] that it needs. Whether that takes a bearer token depends on the listener:
//!
//! - The Unix socket needs none, because only root and the service's group can open it.
//! - A loopback address needs none for requests that change nothing. For [`Access::Details`], the local user also has to be
//!   root or the node's own.
//! - Any other address needs one for everything but the health checks and the empty page, and the metrics if they are
//!   exposed.
//!
//! A valid token is either the one in the file `api.token_file`, or one of the [`Logins`].

use std::io::Read;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::request::Parts;
use axum::http::{HeaderMap, StatusCode, header};
use sha2::{Digest, Sha256};

use super::logins::{Logins, bearer};
use super::reply::{Outcome, Rejection};
use super::viewer::Viewer;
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
    /// Whether this node is healthy, and the empty page. That reveals no data.
    Health,
    Metrics,
    /// The node's state, and barriers, which change nothing. The handler withholds the names that its [`Viewer`] may not learn.
    Read,
    /// Reports that change nothing, but may name any database or file.
    Details,
    /// Requests that change something, or return the data of a database.
    Change,
}

/// Decides on access for one listener.
#[derive(Debug, Clone)]
pub(super) struct Guard {
    pub listener: ListenerKind,
    pub expose_metrics: Arc<AtomicBool>,
    pub token_file: Option<Arc<PathBuf>>,
    pub logins: Arc<Logins>,
}

/// Whether the header `Host` names this machine, or an IP address. A page of another site whose name was pointed at a
/// loopback address (DNS rebinding) names that site, and nobody can register a name without a dot.
fn is_for_this_machine(headers: &HeaderMap) -> bool {
    let Some(host) = headers.get(header::HOST) else { return true };
    let Ok(authority) = axum::http::uri::Authority::try_from(host.as_bytes()) else { return false };
    let name = authority.host().trim_matches(['[', ']']).to_ascii_lowercase();
    let name = name.strip_suffix('.').unwrap_or(&name);
    name.parse::<IpAddr>().is_ok() || matches!(name.rsplit_once('.'), None | Some((_, "localhost")))
}

impl Guard {
    /// Whether a request is allowed without a token.
    async fn is_open(&self, access: Access, request: &Parts) -> bool {
        let headers = &request.headers;
        match (self.listener, access) {
            (ListenerKind::Socket, _) | (_, Access::Health) => true,
            (ListenerKind::Loopback, Access::Details) if is_for_this_machine(headers) => {
                Viewer::of_request(request).await == Viewer::Privileged
            }
            (ListenerKind::Loopback, _) if is_for_this_machine(headers) => access != Access::Change,
            _ => access == Access::Metrics && self.expose_metrics.load(Ordering::Relaxed),
        }
    }

    /// Returns the error response for a request that lacks this access, or `None` if the request is allowed.
    async fn refuse(&self, access: Access, request: &Parts) -> Option<Rejection> {
        let headers = &request.headers;
        if self.is_open(access, request).await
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

    /// Refuses a request that lacks this access. Otherwise returns whether the client could also change something, and so may
    /// see secrets.
    pub async fn admit(&self, access: Access, request: &Parts) -> Outcome<bool> {
        if let Some(refusal) = self.refuse(access, request).await {
            return Err(refusal);
        }
        Ok(access == Access::Change
            || self.listener == ListenerKind::Socket
            || (bearer(&request.headers).is_some()
                && self.refuse(Access::Change, request).await.is_none()))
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
