//! Shows the cluster, its databases and its leaders, as this node sees them.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::answer::error;
use super::request::QueryParams;
use super::viewer::Viewer;
use litefs_py_base::engine::Engine;
use litefs_py_base::history::LeaderChange;

pub(super) async fn cluster(State(engine): State<Arc<dyn Engine>>, viewer: Viewer) -> Response {
    viewer.json(&engine, engine.status()).await
}

#[derive(Deserialize)]
pub(super) struct DatabasesQuery {
    /// Whether the tree of files is listed, too.
    #[serde(default)]
    tree: bool,
    /// The only database that is wanted.
    name: Option<String>,
}

pub(super) async fn databases(
    State(engine): State<Arc<dyn Engine>>,
    QueryParams(query): QueryParams<DatabasesQuery>,
    viewer: Viewer,
) -> Response {
    if let Some(refusal) = viewer.refusal_if_unknown() {
        return refusal;
    }
    // Listing thousands of databases would block this thread for longer than Raft can wait.
    let listed = tokio::task::spawn_blocking(move || match engine.databases() {
        Ok(mut databases) => {
            databases.retain(|database| query.tree || !database.name.is_tree());
            databases.retain(|it| query.name.as_ref().is_none_or(|name| name == it.name.as_str()));
            let mut may_learn = viewer.sight(&*engine);
            databases.retain(|database| may_learn(database.name.as_str()));
            Json(databases).into_response()
        }
        Err(why) => error(StatusCode::SERVICE_UNAVAILABLE, &why.0),
    });
    listed.await.unwrap_or_else(|why| error(StatusCode::INTERNAL_SERVER_ERROR, &why.to_string()))
}

pub(super) async fn history(State(engine): State<Arc<dyn Engine>>) -> Json<Vec<LeaderChange>> {
    Json(engine.history())
}
