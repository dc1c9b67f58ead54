//! The part of Consul's HTTP API that LiteFS uses: parses its requests into [`Request`], and formats each [`Reply`].
//!
//! LiteFS elects its primary with Consul. Each process creates a *session*, and tries to acquire a lock on one key with
//! it. That lock is the *lease*: its holder is the primary, and has to renew the session. The others read the key to
//! find the primary. A second key stores the id of the cluster. The daemon plays Consul's part, and `super::server`
//! decides on the requests that this module parses.
//!
//! A key is recognised only by its suffix, because LiteFS builds it from its configuration. `testdata` has recorded
//! requests of LiteFS.

use axum::extract::{DefaultBodyLimit, Path, Query};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Extension, Router};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Deserialize;
use serde_json::json;

/// A request of LiteFS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Request {
    /// LiteFS registers its node. The daemon ignores that.
    Register,
    /// LiteFS reads the id of the cluster.
    ClusterId,
    /// The first primary stores the id that it has generated for the cluster.
    SetClusterId(String),
    /// LiteFS asks which node is primary.
    Primary,
    CreateSession,
    /// LiteFS asks for the lease, in order to become the primary.
    Acquire {
        session: String,
    },
    Renew {
        session: String,
    },
    Release {
        session: String,
    },
    Destroy {
        session: String,
    },
}

/// An answer to LiteFS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// The request was carried out.
    Done,
    /// The lease was not granted, or not released.
    Refused,
    /// The value of a key, or `None` if the key does not exist.
    Value(Option<String>),
    /// The id of a new session.
    Session(String),
    Renewed,
    /// The session no longer exists, so LiteFS stops being primary at once.
    SessionEnded,
    /// The request is unknown.
    NotFound,
    /// The request cannot be served now. LiteFS retries, and stops being primary by itself when its
    /// lease expires.
    Unavailable(String),
}

/// The longest session name or cluster id that is accepted, in bytes.
const TEXT_MAX: usize = 64;

/// The largest request body. LiteFS sends a few hundred bytes.
const BODY_MAX: usize = 16 << 10;

/// The suffix of the key that stores the cluster's id. Any other key is taken for that of the lease.
const CLUSTER_ID_KEY: &str = "/clusterid";

/// What a route returns: the parsed request, or the reply to an invalid one.
type Parsed = Result<Extension<Request>, Reply>;

/// The query of a write to the lease's key. Each value is the id of a session.
#[derive(Deserialize)]
struct LeaseQuery {
    acquire: Option<String>,
    release: Option<String>,
}

/// Returns routes that only parse. The response to a valid request carries its [`Request`] as an extension, for the
/// server's middleware to decide on. Any other response is a refusal, and is sent as it is.
pub fn routes() -> Router {
    let renew = async |Path(session)| {
        Parsed::Ok(Extension(Request::Renew { session: validate_id(session)? }))
    };
    let destroy = async |Path(session)| {
        Parsed::Ok(Extension(Request::Destroy { session: validate_id(session)? }))
    };
    Router::new()
        .route("/v1/catalog/register", put(async || Extension(Request::Register)))
        .route("/v1/session/create", put(async || Extension(Request::CreateSession)))
        .route("/v1/session/renew/{session}", put(renew))
        .route("/v1/session/destroy/{session}", put(destroy))
        .route("/v1/kv/{*key}", get(read_key).put(write_key))
        .fallback(async || Reply::NotFound)
        .layer(DefaultBodyLimit::max(BODY_MAX))
}

async fn read_key(Path(key): Path<String>) -> Extension<Request> {
    Extension(if key.ends_with(CLUSTER_ID_KEY) { Request::ClusterId } else { Request::Primary })
}

async fn write_key(
    Path(key): Path<String>,
    Query(query): Query<LeaseQuery>,
    body: String,
) -> Parsed {
    Ok(Extension(match (query.acquire, query.release) {
        _ if key.ends_with(CLUSTER_ID_KEY) => Request::SetClusterId(validate_id(body)?),
        (Some(session), None) => Request::Acquire { session: validate_id(session)? },
        (None, Some(session)) => Request::Release { session: validate_id(session)? },
        _ => return Err(Reply::NotFound),
    }))
}

/// Accepts only text that is safe to store in the Raft log: short, and made of letters, digits and hyphens.
fn validate_id(text: String) -> Result<String, Reply> {
    let is_valid = (1..=TEXT_MAX).contains(&text.len())
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    if is_valid { Ok(text) } else { Err(Reply::NotFound) }
}

impl Reply {
    /// Returns the HTTP status and body that Consul would send. Consul's client library looks at nothing else.
    fn status_and_body(self) -> (StatusCode, String) {
        match self {
            Reply::Done => (StatusCode::OK, "true".into()),
            Reply::Refused => (StatusCode::OK, "false".into()),
            Reply::Value(Some(value)) => {
                (StatusCode::OK, json!([{"Value": BASE64_STANDARD.encode(value)}]).to_string())
            }
            Reply::Value(None) => (StatusCode::NOT_FOUND, String::new()),
            Reply::Session(id) => (StatusCode::OK, json!({"ID": id}).to_string()),
            Reply::Renewed => (StatusCode::OK, "[{}]".into()),
            Reply::SessionEnded => (StatusCode::NOT_FOUND, "the session has ended".into()),
            Reply::NotFound => {
                (StatusCode::NOT_FOUND, "litefs-py answers only what LiteFS asks of Consul".into())
            }
            Reply::Unavailable(why) => (StatusCode::INTERNAL_SERVER_ERROR, why),
        }
    }
}

impl IntoResponse for Reply {
    fn into_response(self) -> Response {
        self.status_and_body().into_response()
    }
}

/// Formats the value of the lease's key, which tells a replica the primary's name and the socket that leads to it.
pub fn primary(hostname: &str, socket: &str) -> String {
    let url = format!("http://{socket}");
    json!({"hostname": hostname, "advertise-url": url}).to_string()
}

#[cfg(test)]
mod tests {
    use hyper::service::Service;
    use hyper_util::service::TowerToHyperService;

    use super::*;

    /// The requests of LiteFS 0.5.14 during one lease: method, path, query, body, and the expected result.
    const RECORDED: &str = include_str!("testdata/exchanges.txt");

    async fn read(method: &str, url: &str, body: &str) -> Option<Request> {
        let request = hyper::Request::builder().method(method).uri(url).body(body.to_owned());
        let response = TowerToHyperService::new(routes()).call(request.unwrap()).await;
        response.unwrap().extensions_mut().remove()
    }

    #[tokio::test]
    async fn recorded_requests_of_litefs_are_parsed() {
        let mut asked = 0;
        for line in RECORDED.lines().filter(|line| !line.starts_with('#') && !line.is_empty()) {
            let (request, meant) = line.split_once(" => ").unwrap();
            let mut parts = request.splitn(3, ' ');
            let method = parts.next().unwrap();
            let url = parts.next().unwrap();
            let body = parts.next().unwrap_or_default();
            assert_eq!(format!("{:?}", read(method, url, body).await.unwrap()), meant, "{line}");
            asked += 1;
        }
        assert!(asked >= 10, "{asked}");
    }

    #[test]
    fn answers_are_written_as_consul_writes_them() {
        let value = primary("n1", "node-1.sock");
        assert_eq!(value, r#"{"advertise-url":"http://node-1.sock","hostname":"n1"}"#);
        let kept = Reply::Value(Some("LFSC".into()));
        assert_eq!(kept.status_and_body(), (StatusCode::OK, r#"[{"Value":"TEZTQw=="}]"#.into()));
        assert_eq!(
            Reply::Session("x".into()).status_and_body(),
            (StatusCode::OK, r#"{"ID":"x"}"#.into())
        );
        assert_eq!(Reply::Refused.status_and_body(), (StatusCode::OK, "false".into()));
        assert_eq!(Reply::Renewed.status_and_body(), (StatusCode::OK, "[{}]".into()));
        assert_eq!(Reply::SessionEnded.status_and_body().0, 404);
        assert_eq!(Reply::Value(None).status_and_body().0, 404);
        assert_eq!(Reply::Unavailable(String::new()).status_and_body().0, 500);
    }

    /// No request can put long or unprintable text into the log.
    #[tokio::test]
    async fn malformed_requests_are_refused() {
        let long = "a".repeat(TEXT_MAX + 1);
        for (method, url, body) in [
            ("GET", "/", ""),
            ("PUT", "/v1/kv/a/primary", ""),
            ("PUT", "/v1/kv/a/primary?acquire=a&release=b", ""),
            ("PUT", "/v1/kv/a/primary?acquire=%0a", ""),
            ("PUT", &format!("/v1/kv/a/primary?acquire={long}"), ""),
            ("PUT", &format!("/v1/kv/a/primary?release={long}"), ""),
            ("PUT", "/v1/kv/a/clusterid", ""),
            ("PUT", "/v1/kv/a/clusterid", &long),
            ("PUT", "/v1/session/renew/", ""),
            ("PUT", "/v1/session/renew/a/b", ""),
            ("PUT", &format!("/v1/session/renew/{long}"), ""),
            ("PUT", &format!("/v1/session/destroy/{long}"), ""),
            ("DELETE", "/v1/kv/a/primary", ""),
        ] {
            assert_eq!(read(method, url, body).await, None, "{url}");
        }
    }
}
