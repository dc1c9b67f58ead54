//! Shows the cluster, its databases and its leaders, as this node sees them.

use axum::http::StatusCode;

use crate::context::{Context, Outcome, Rejection};
use crate::request::{USUAL_MEANING, requests};
use litefs_py_base::engine::{DatabaseStatus, Status};
use litefs_py_base::history::LeaderChange;

requests! {
    /// This node, and the cluster as it sees it
    GetStatus = cluster: GET "/cluster", Read {} => Status [200: USUAL_MEANING];

    /// The databases, as this node has applied them
    ListDatabases = databases: GET "/databases", Read {
        /// Also list .litefs-files, the database that stores the directories and ordinary files.
        tree: bool,
        /// List only the database with this name.
        name: Option<String>,
    } => Vec<DatabaseStatus> [200: USUAL_MEANING, 503: "The node's disk hangs."];

    /// The changes of leader with their causes, oldest first
    ListLeaderChanges = history: GET "/history", Read {} => Vec<LeaderChange> [200: USUAL_MEANING];
}

async fn cluster(_: GetStatus, context: Context) -> Outcome<Status> {
    context.redact(context.node.engine.status()).await
}

async fn databases(request: ListDatabases, context: Context) -> Outcome<Vec<DatabaseStatus>> {
    let viewer = context.viewer().await.known()?;
    // Listing thousands of databases would block this thread for longer than Raft can wait.
    let listed = tokio::task::spawn_blocking(move || {
        let engine = &*context.node.engine;
        let mut databases = engine.databases().map_err(Rejection::unavailable)?;
        databases.retain(|database| request.tree || !database.name.is_tree());
        databases.retain(|it| request.name.as_ref().is_none_or(|name| name == it.name.as_str()));
        let mut may_learn = viewer.path_filter(engine);
        databases.retain(|database| may_learn(database.name.as_str()));
        Ok(databases)
    });
    listed.await.map_err(|why| Rejection::new(StatusCode::INTERNAL_SERVER_ERROR, why))?
}

async fn history(_: ListLeaderChanges, context: Context) -> Outcome<Vec<LeaderChange>> {
    Ok(context.node.engine.history())
}
