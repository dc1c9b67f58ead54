//! Shows and changes the configuration of the running node.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::access::IsOperator;
use super::answer::error;
use super::request::{QueryParams, read_body};
use litefs_py_base::config::{ChangeError, ConfigView};
use litefs_py_base::engine::Engine;

/// `GET /config`: what the file said, what was changed since, and what runs.
pub(super) async fn config(
    State(engine): State<Arc<dyn Engine>>,
    Extension(IsOperator(is_operator)): Extension<IsOperator>,
) -> Json<ConfigView> {
    let mut view = engine.config();
    if !is_operator {
        view.hide_tokens();
    }
    Json(view)
}

#[derive(Debug, Deserialize)]
pub(super) struct Scope {
    /// Whether backup and webhook settings change on all nodes.
    #[serde(default)]
    everywhere: bool,
}

/// `PATCH /config` with `{"log": {"level": "debug"}}`: 200 with the new configuration, 412 if a setting needs a
/// restart, 422 if a key or a value is wrong. Only 200 changes anything.
pub(super) async fn change(
    State(engine): State<Arc<dyn Engine>>,
    QueryParams(scope): QueryParams<Scope>,
    body: Body,
) -> Response {
    let patch = match read_body::<serde_json::Value>(body).await {
        Ok(patch) => patch,
        Err((code, why)) => return error(code, &why),
    };
    let changed = if scope.everywhere {
        engine.change_config_everywhere(patch)
    } else {
        engine.change_config(patch)
    };
    match changed.await {
        Ok(view) => Json(view).into_response(),
        Err(why) => {
            let code = match &why {
                ChangeError::Invalid(_) => StatusCode::UNPROCESSABLE_ENTITY,
                ChangeError::NeedsRestart(_) | ChangeError::UpgradeUnfinished(_) => {
                    StatusCode::PRECONDITION_FAILED
                }
                ChangeError::NoQuorum(_) => StatusCode::SERVICE_UNAVAILABLE,
                ChangeError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
            };
            error(code, &why.to_string())
        }
    }
}
