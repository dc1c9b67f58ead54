//! The requests that make the cluster do something: barriers, switchovers, checks of a database, and backups.

use axum::Json;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::context::{Context, Outcome, Rejection, Reply};
use crate::field::Timeout;
use crate::request::requests;
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::{
    BackupRefusal, BackupRequest, BackupStatus, BarrierPassed, CheckedDatabase, Switchover,
    SwitchoverError,
};

requests! {
    /// Wait until this node shows everything that was committed before the request
    Barrier = barrier: POST "/barrier", Read { timeout: Timeout } => BarrierPassed [
        200: "A read on this node is now linearizable.",
        503: "The timeout has passed, or there is no leader.",
    ];

    /// Hand the leadership over to the named node, or to the most up-to-date one
    SwitchOver = switchover: POST "/switchover", Operator { timeout: Timeout, body: Json<SwitchoverBody> } => Switchover [
        200: "The node is the leader now.",
        202: "The node was asked to take over, but had not done so within the timeout.",
        412: "There is no such member, or it is already the leader.",
        503: "There is no leader or no quorum.",
    ];

    /// Compare a database on all nodes, byte by byte, while it is in use
    CheckDatabase = check: POST "/check", Operator { timeout: Timeout, body: Json<CheckBody> }
        => CheckedDatabase [200: "The result for each node."];

    /// Wait until every backup target has everything that is committed
    BackUp = backup: POST "/backup", Operator { timeout: Timeout, body: Json<BackupRequest> } => Vec<BackupStatus> [
        200: "The targets are up to date.",
        412: "There is no target, or one fails.",
        503: "The backup is still under way, or there is no leader.",
    ];
}

// The body of `POST /switchover`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SwitchoverBody {
    /// The node that should become the leader. By default, it is the one that is most up to date.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub to: Option<String>,
}

// The body of `POST /check`.
#[derive(Clone, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct CheckBody {
    pub database: DatabaseName,
}

async fn barrier(request: Barrier, context: Context) -> Outcome<BarrierPassed> {
    context.node.engine.barrier(request.timeout.0).await.map_err(Rejection::unavailable)
}

async fn switchover(
    request: SwitchOver,
    Context { node, .. }: Context,
) -> Outcome<Reply<Switchover>> {
    let asked = node.policy.listener.description();
    match node.engine.switchover(request.body.0.to, asked, request.timeout.0).await {
        Ok(answer) => {
            Ok(Reply::with_progress(matches!(answer, Switchover::Accepted { .. }), answer))
        }
        Err(SwitchoverError::Refused(why)) => Err(Rejection::refused(why)),
        Err(SwitchoverError::Unavailable(why)) => Err(Rejection::unavailable(why)),
    }
}

async fn check(request: CheckDatabase, context: Context) -> Outcome<CheckedDatabase> {
    Ok(context.node.engine.check(request.body.0.database, request.timeout.0).await)
}

async fn backup(request: BackUp, context: Context) -> Outcome<Vec<BackupStatus>> {
    context.node.engine.back_up(request.body.0, request.timeout.0).await.map_err(|refusal| {
        match refusal {
            BackupRefusal::Failed(why) => Rejection::refused(why),
            BackupRefusal::Unavailable(why) => Rejection::unavailable(why),
        }
    })
}
