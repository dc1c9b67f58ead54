//! The health endpoints, for load balancers. They reveal no data, so anyone may ask.
//!
//! `GET`, `HEAD` and `OPTIONS` give the same code, 200 or 503. The names are Patroni's (its page "REST API",
//! "Health check endpoints"), as far as they mean something here.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::answer::error;
use super::request::{QueryParams, Refusal};
use litefs_py_base::config::parse_duration;
use litefs_py_base::engine::{Engine, Role, SafetyLevel, Status};

type Shared = State<Arc<dyn Engine>>;

/// The response of a health check.
#[derive(Debug, Serialize, JsonSchema)]
pub(super) struct Health<'a> {
    /// `running`, `starting` or `stuck`.
    state: &'static str,
    role: Role,
    #[serde(skip_serializing_if = "Option::is_none")]
    lag_ms: Option<u64>,
    /// Why the code is 503.
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<&'a str>,
    /// A warning about a parameter that was probably meant differently.
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
}

/// 200 without a `reason`, else 503.
fn answer(status: &Status, reason: Option<&str>) -> Response {
    noted(status, reason, None)
}

fn noted(status: &Status, reason: Option<&str>, note: Option<String>) -> Response {
    let code = if reason.is_none() { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let state = match status {
        Status { stuck: Some(_), .. } => "stuck",
        Status { serving: false, .. } => "starting",
        _ => "running",
    };
    let health = Health { state, role: status.role, lag_ms: status.lag_ms, reason, note };
    (code, Json(health)).into_response()
}

fn not_serving(status: &Status) -> Option<&'static str> {
    (!status.serving).then_some("the databases are not being served")
}

/// Why clients should not be sent to this node's databases.
fn not_usable(status: &Status) -> Option<&'static str> {
    let is_wrong = status.data_differences.iter().any(|one| one.nodes == [&*status.name]);
    not_serving(status).or(is_wrong.then_some("this node has other data than its log says"))
}

/// 200 on the primary, if it has a quorum.
pub(super) async fn primary(State(engine): Shared) -> Response {
    let status = engine.status();
    let reason = not_usable(&status)
        .or((status.role != Role::Primary).then_some("this node is a replica"))
        .or((!status.quorum.ok).then_some("no quorum answers"));
    answer(&status, reason)
}

#[derive(Debug, Deserialize)]
pub(super) struct LagQuery {
    /// The largest acceptable lag, such as `100ms`. A number without a unit means milliseconds.
    lag: Option<String>,
}

/// A larger `lag` without a unit was probably meant in bytes, as in Patroni: no reader wants data that is so old.
const LAG_PLAUSIBLE_MAX: Duration = Duration::from_mins(1);

/// Whether such a `lag` has been logged already.
static WARNED: AtomicBool = AtomicBool::new(false);

/// How far behind a node may be.
#[derive(Debug, Default)]
struct Allowed {
    lag: Option<Duration>,
    note: Option<String>,
}

impl LagQuery {
    fn read(&self) -> Result<Allowed, Refusal> {
        let Some(text) = self.lag.as_deref() else { return Ok(Allowed::default()) };
        if let Ok(lag) = text.parse().map(Duration::from_millis) {
            let note = (lag > LAG_PLAUSIBLE_MAX).then(|| {
                format!(
                    "lag={text} is {} s here: a number alone is milliseconds, not bytes as in Patroni; \
                     write lag=100ms",
                    lag.as_secs()
                )
            });
            if let Some(note) = &note
                && !WARNED.swap(true, Ordering::Relaxed)
            {
                tracing::warn!("a health check allows an implausibly large lag: {note}");
            }
            return Ok(Allowed { lag: Some(lag), note });
        }
        let lag = parse_duration(text).map_err(|_| {
            let why = if text.to_ascii_uppercase().ends_with('B') {
                "Patroni takes a size, but litefs-py takes a duration, such as lag=100ms"
            } else {
                "write a duration, such as lag=100ms or lag=2s"
            };
            (StatusCode::BAD_REQUEST, format!("lag: {text:?}: {why}"))
        })?;
        Ok(Allowed { lag: Some(lag), note: None })
    }
}

impl Allowed {
    /// Why the node is too far behind.
    fn behind(&self, status: &Status) -> Option<&'static str> {
        match (self.lag?, status.lag_ms) {
            (allowed, Some(lag)) if u128::from(lag) <= allowed.as_millis() => None,
            (_, Some(_)) => Some("this node is further behind than asked for"),
            (_, None) => Some("the lag of this node is unknown, because it knows of no leader"),
        }
    }
}

/// 200 on a replica that serves reads; with `lag`, only if it is at most that far behind.
pub(super) async fn replica(
    State(engine): Shared,
    QueryParams(query): QueryParams<LagQuery>,
) -> Response {
    let allowed = match query.read() {
        Ok(allowed) => allowed,
        Err((code, why)) => return error(code, &why),
    };
    let status = engine.status();
    let reason = not_usable(&status)
        .or((status.role != Role::Replica).then_some("this node is the primary"))
        .or(allowed.behind(&status));
    noted(&status, reason, allowed.note)
}

/// 200 on any node that serves reads; with `lag`, only if it is at most that far behind.
pub(super) async fn read_only(
    State(engine): Shared,
    QueryParams(query): QueryParams<LagQuery>,
) -> Response {
    let allowed = match query.read() {
        Ok(allowed) => allowed,
        Err((code, why)) => return error(code, &why),
    };
    let status = engine.status();
    let reason = not_usable(&status).or(allowed.behind(&status));
    noted(&status, reason, allowed.note)
}

/// 200 on any node whose mount is up.
pub(super) async fn health(State(engine): Shared) -> Response {
    let status = engine.status();
    let reason = status.stuck.as_deref().or(not_serving(&status));
    answer(&status, reason)
}

/// 200 if the whole cluster is known to be safe. The problems are left out, because their texts name data.
pub(super) async fn safe(State(engine): Shared) -> Response {
    let status = engine.status();
    let level = status.safety.level;
    answer(&status, (level != SafetyLevel::Safe).then(|| level.words()))
}

/// 503 if the process should be restarted.
pub(super) async fn liveness(State(engine): Shared) -> Response {
    let status = engine.status();
    answer(&status, status.stuck.as_deref())
}

/// 200 if the node should get work; with `lag`, only if it is at most that far behind.
pub(super) async fn readiness(
    State(engine): Shared,
    QueryParams(query): QueryParams<LagQuery>,
) -> Response {
    let allowed = match query.read() {
        Ok(allowed) => allowed,
        Err((code, why)) => return error(code, &why),
    };
    let status = engine.status();
    let reasons = status.not_ready.join("; ");
    let reason = not_usable(&status)
        .or((!reasons.is_empty()).then_some(&*reasons))
        .or(allowed.behind(&status));
    noted(&status, reason, allowed.note)
}
