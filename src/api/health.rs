//! The health endpoints, for load balancers and monitors. They reveal no data, so anyone may ask.
//!
//! Each handler looks in the node's status for a reason to fail. The *primary* is the leader, and a *replica* is any
//! other node. The cluster is *safe* if it would survive the loss of any one machine, and has a current backup.
//!
//! `GET`, `HEAD` and `OPTIONS` give the same code, 200 or 503. The names are Patroni's (its page "REST API",
//! "Health check endpoints"), as far as they mean something here.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Json;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Redirect};
use schemars::{JsonSchema, SchemaGenerator};
use serde::Serialize;
use serde_json::{Value, json};

use crate::context::{Context, Outcome, Reply};
use crate::field::Text;
use crate::request::{Content, Route, requests};
use crate::ui::is_browser;
use litefs_py_base::engine::{Role, SafetyLevel, Status};
use litefs_py_config::{parse_duration, show_duration};

const PASSED: &str = "The check passed.";
const FAILED: &str = "The check failed.";

/// The other paths of `/primary`, each with its id and its summary.
const ALIASES: [(&str, &str, &str); 3] = [
    ("/master", "master", "The same as /primary, as in older versions of Patroni"),
    ("/leader", "leader", "The same as /primary, as in Patroni"),
    ("/read-write", "read_write", "The same as /primary, as in Patroni"),
];

// The macro generates a struct and a route from each declaration, and its doc comments go into the OpenAPI document:
//     Struct = handler: METHOD "/path", Access { parameters } => AnswerType [status: "meaning"];
// `Public` access needs no token. `=> Health` gives the status 503 that body, in place of an error message.
requests! {
    /// The same as /primary, as in Patroni; a browser is redirected to /ui
    CheckRoot = root: GET "/", Public {} => Health [200: PASSED, 503: FAILED => Health];

    /// Whether this node is the leader and has a quorum
    CheckPrimary = primary: GET "/primary", Public {} => Health [200: PASSED, 503: FAILED => Health];

    /// Whether this node serves reads and is not the leader
    CheckReplica = replica: GET "/replica", Public {
        /// The largest acceptable lag, as a duration. A number without a unit means milliseconds.
        lag: Option<Lag>,
    } => Health [200: PASSED, 503: FAILED => Health];

    /// Whether this node serves reads, in any role
    CheckReadOnly = read_only: GET "/read-only", Public {
        /// The largest acceptable lag, as a duration. A number without a unit means milliseconds.
        lag: Option<Lag>,
    } => Health [200: PASSED, 503: FAILED => Health];

    /// Whether this node's mount is up
    CheckHealth = health: GET "/health", Public {} => Health [200: PASSED, 503: FAILED => Health];

    /// Whether the whole cluster is safe, for monitors
    CheckSafety = safe: GET "/safe", Public {} => Health [200: PASSED, 503: FAILED => Health];

    /// Whether this process works; restart it on 503
    CheckLiveness = liveness: GET "/liveness", Public {} => Health [200: PASSED, 503: FAILED => Health];

    /// Whether this node is ready for requests
    CheckReadiness = readiness: GET "/readiness", Public {
        /// The largest acceptable lag, as a duration. A number without a unit means milliseconds.
        lag: Option<Lag>,
    } => Health [200: PASSED, 503: FAILED => Health];
}

/// The checks under all their paths, each for `GET`, `HEAD` and `OPTIONS`.
pub(crate) fn all_routes() -> Vec<Route> {
    let mut all = routes();
    for primary in routes().into_iter().filter(|route| route.path == "/primary") {
        all.extend(ALIASES.map(|(path, id, summary)| Route {
            path,
            id: id.to_owned(),
            summary,
            ..primary.clone()
        }));
    }
    let without_body = |method: Method, route: &Route| Route {
        id: format!("{}_{}", method.as_str().to_lowercase(), route.id),
        method,
        answers: vec![(200, PASSED, Content::Empty), (503, FAILED, Content::Empty)],
        ..route.clone()
    };
    all.into_iter()
        .flat_map(|get| {
            [without_body(Method::HEAD, &get), without_body(Method::OPTIONS, &get), get]
        })
        .collect()
}

/// The response of a health check.
#[derive(Debug, Serialize, JsonSchema)]
pub struct Health {
    /// `running`, `starting` or `stuck`.
    state: &'static str,
    role: Role,
    #[serde(skip_serializing_if = "Option::is_none")]
    lag_ms: Option<u64>,
    /// Why the code is 503.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<String>,
    /// A warning about a parameter that was probably meant differently.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

/// Builds the response, whose code is 200 without a `reason` to fail, and 503 with one.
fn answer(status: &Status, reason: Option<&str>) -> Reply<Health> {
    answer_with_note(status, reason, None)
}

/// Like [`answer`], with a warning in the body.
fn answer_with_note(status: &Status, reason: Option<&str>, note: Option<String>) -> Reply<Health> {
    let code = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    // `stuck` has a reason if the process has to be restarted, as when its Raft task has stopped.
    let state = match status {
        Status { stuck: Some(_), .. } => "stuck",
        Status { serving: false, .. } => "starting",
        _ => "running",
    };
    let health = Health {
        state,
        role: status.role,
        lag_ms: status.lag_ms,
        reason: reason.map(str::to_owned),
        note,
    };
    Reply::raw((code, Json(health)))
}

fn not_serving(status: &Status) -> Option<&'static str> {
    (!status.serving).then_some("the databases are not being served")
}

/// Why clients should not be sent to this node's databases, or `None` if they may be.
fn not_usable(status: &Status) -> Option<&'static str> {
    // A difference usually names two nodes whose data disagree. If it names this node alone, the node's files disagree
    // with its own Raft log.
    let contradicts_log =
        status.data_differences.iter().any(|difference| difference.nodes == [&*status.name]);
    not_serving(status).or(contradicts_log.then_some("this node has other data than its log says"))
}

/// A larger `lag` without a unit was probably meant in bytes, as in Patroni: no reader wants data that is so old.
const LAG_PLAUSIBLE_MAX: Duration = Duration::from_mins(1);

/// Whether such a `lag` has been logged already.
static WARNED: AtomicBool = AtomicBool::new(false);

/// The parameter `lag`, which says how far behind its leader a node may be.
#[derive(Debug, Clone)]
pub struct Lag {
    allowed: Duration,
    /// A warning that the text was probably meant differently.
    note: Option<String>,
}

impl Text for Lag {
    fn parse(text: &str) -> Result<Self, String> {
        if let Ok(allowed) = text.parse().map(Duration::from_millis) {
            let note = (allowed > LAG_PLAUSIBLE_MAX).then(|| {
                format!(
                    "lag={text} is {} s here: a number alone is milliseconds, not bytes as in Patroni; \
                     write lag=100ms",
                    allowed.as_secs()
                )
            });
            if let Some(note) = &note
                && !WARNED.swap(true, Ordering::Relaxed)
            {
                tracing::warn!("a health check allows an implausibly large lag: {note}");
            }
            return Ok(Self { allowed, note });
        }
        let allowed = parse_duration(text).map_err(|_| {
            let why = if text.to_ascii_uppercase().ends_with('B') {
                "Patroni takes a size, but litefs-py takes a duration, such as lag=100ms"
            } else {
                "write a duration, such as lag=100ms or lag=2s"
            };
            format!("{text:?}: {why}")
        })?;
        Ok(Self { allowed, note: None })
    }

    fn show(&self) -> String {
        show_duration(self.allowed)
    }

    fn schema(_: &mut SchemaGenerator) -> Value {
        json!({"type": "string", "pattern": "^[0-9]+( ?(us|ms|s|m|h))?$", "examples": ["100ms", "2s"]})
    }
}

/// Like [`answer`], and the check also fails if the node is further behind than `lag`.
fn answer_within(lag: Option<Lag>, status: &Status, reason: Option<&str>) -> Reply<Health> {
    let Some(Lag { allowed, note }) = lag else { return answer(status, reason) };
    let behind = match status.lag_ms {
        Some(lag_ms) if u128::from(lag_ms) <= allowed.as_millis() => None,
        Some(_) => Some("this node is further behind than asked for"),
        None => Some("the lag of this node is unknown, because it knows of no leader"),
    };
    answer_with_note(status, reason.or(behind), note)
}

async fn root(_: CheckRoot, context: Context) -> Outcome<Reply<Health>> {
    let mut response = if context.head.method == Method::GET && is_browser(&context) {
        Redirect::to("/ui").into_response()
    } else {
        primary(CheckPrimary {}, context).await?.into_response()
    };
    response.headers_mut().insert(header::VARY, HeaderValue::from_static("accept, user-agent"));
    Ok(Reply::raw(response))
}

async fn primary(_: CheckPrimary, context: Context) -> Outcome<Reply<Health>> {
    let status = context.node.engine.status();
    let reason = not_usable(&status)
        .or((status.role != Role::Primary).then_some("this node is a replica"))
        .or((!status.quorum.ok).then_some("no quorum answers"));
    Ok(answer(&status, reason))
}

async fn replica(request: CheckReplica, context: Context) -> Outcome<Reply<Health>> {
    let status = context.node.engine.status();
    let reason = not_usable(&status)
        .or((status.role != Role::Replica).then_some("this node is the primary"));
    Ok(answer_within(request.lag, &status, reason))
}

async fn read_only(request: CheckReadOnly, context: Context) -> Outcome<Reply<Health>> {
    let status = context.node.engine.status();
    Ok(answer_within(request.lag, &status, not_usable(&status)))
}

async fn health(_: CheckHealth, context: Context) -> Outcome<Reply<Health>> {
    let status = context.node.engine.status();
    Ok(answer(&status, status.stuck.as_deref().or(not_serving(&status))))
}

/// Answers only with the level of safety. The problems are left out, because anyone may ask, and their messages can name
/// databases and files.
async fn safe(_: CheckSafety, context: Context) -> Outcome<Reply<Health>> {
    let status = context.node.engine.status();
    let level = status.safety.level;
    Ok(answer(&status, (level != SafetyLevel::Safe).then(|| level.label())))
}

async fn liveness(_: CheckLiveness, context: Context) -> Outcome<Reply<Health>> {
    let status = context.node.engine.status();
    Ok(answer(&status, status.stuck.as_deref()))
}

async fn readiness(request: CheckReadiness, context: Context) -> Outcome<Reply<Health>> {
    let status = context.node.engine.status();
    let reasons = status.not_ready.join("; ");
    let reason = not_usable(&status).or((!reasons.is_empty()).then_some(&*reasons));
    Ok(answer_within(request.lag, &status, reason))
}
