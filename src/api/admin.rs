//! Requests that make the cluster do something: barriers, switchovers, checks, backups.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use schemars::JsonSchema;
use serde::Deserialize;

use super::access::ListenerKind;
use super::answer::error;
use super::request::{QueryParams, TimeoutQuery, read};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::{BackupRefusal, BackupRequest, Engine, Switchover, SwitchoverError};

/// `POST /barrier?timeout=5s`: 200 when all that was committed before is visible here.
pub(super) async fn barrier(
    State(engine): State<Arc<dyn Engine>>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    let timeout = match query.read() {
        Ok(timeout) => timeout,
        Err((code, why)) => return error(code, &why),
    };
    match engine.barrier(timeout).await {
        Ok(passed) => Json(passed).into_response(),
        Err(why) => error(StatusCode::SERVICE_UNAVAILABLE, &why.to_string()),
    }
}

#[derive(Debug, Default, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct SwitchoverBody {
    /// The node that should become the leader. By default, it is the one that is most up to date.
    to: Option<String>,
}

/// `POST /switchover` with `{"to": "n2"}` or nothing: 200 done, 202 under way, 412 refused, 503 impossible now.
pub(super) async fn switchover(
    State(engine): State<Arc<dyn Engine>>,
    Extension(listener): Extension<ListenerKind>,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Response {
    let (timeout, body) = match read::<SwitchoverBody>(&query, body).await {
        Ok(asked) => asked,
        Err((code, why)) => return error(code, &why),
    };
    match engine.switchover(body.to, listener.description(), timeout).await {
        Ok(done @ Switchover::Done { .. }) => Json(done).into_response(),
        Ok(accepted @ Switchover::Accepted { .. }) => {
            (StatusCode::ACCEPTED, Json(accepted)).into_response()
        }
        Err(SwitchoverError::Refused(why)) => error(StatusCode::PRECONDITION_FAILED, &why),
        Err(SwitchoverError::Unavailable(why)) => error(StatusCode::SERVICE_UNAVAILABLE, &why),
    }
}

#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct CheckBody {
    database: DatabaseName,
}

/// `POST /check` with `{"database": "app.db"}`: reads and compares the copies on all nodes.
pub(super) async fn check(
    State(engine): State<Arc<dyn Engine>>,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Response {
    match read::<Option<CheckBody>>(&query, body).await {
        Ok((timeout, Some(body))) => {
            Json(engine.check(body.database, timeout).await).into_response()
        }
        Ok((_, None)) => error(StatusCode::BAD_REQUEST, "the body names no database"),
        Err((code, why)) => error(code, &why),
    }
}

/// `POST /backup`: 200 when every target is up to date, 412 if one fails, 503 if the backup is still running.
pub(super) async fn backup(
    State(engine): State<Arc<dyn Engine>>,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Response {
    let (timeout, body) = match read::<BackupRequest>(&query, body).await {
        Ok(asked) => asked,
        Err((code, why)) => return error(code, &why),
    };
    match engine.back_up(body, timeout).await {
        Ok(targets) => Json(targets).into_response(),
        Err(BackupRefusal::Failed(why)) => error(StatusCode::PRECONDITION_FAILED, &why),
        Err(BackupRefusal::Unavailable(why)) => error(StatusCode::SERVICE_UNAVAILABLE, &why),
    }
}
