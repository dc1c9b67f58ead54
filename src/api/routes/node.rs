//! The routes that show the node's state, and those that administer it.

use serde_json::json;

use super::parameter::Parameter;
use super::route::{Content, INFORMATION, Route};
use crate::access::Access;
use crate::admin::{self, CheckBody, SwitchoverBody};
use crate::{config, metrics, status};
use litefs_py_base::config::ConfigView;
use litefs_py_base::engine::{
    BackupRequest, BackupStatus, BarrierPassed, CheckedDatabase, DatabaseStatus, Status, Switchover,
};
use litefs_py_base::history::LeaderChange;

pub fn routes() -> Vec<Route> {
    reading().into_iter().chain(changing()).collect()
}

fn reading() -> Vec<Route> {
    let tree =
        "Also list .litefs-files, the database that stores the directories and ordinary files.";
    vec![
        Route::get("/cluster", status::cluster)
            .named("cluster", "This node, and the cluster as it sees it")
            .shows::<Status>()
            .access(Access::Read),
        Route::get("/databases", status::databases)
            .named("databases", "The databases, as this node has applied them")
            .parameter(Parameter::flag("tree", tree))
            .parameter(Parameter::text("name", "List only the database with this name."))
            .shows::<Vec<DatabaseStatus>>()
            .access(Access::Read)
            .error(503, "The node's disk hangs."),
        Route::get("/history", status::history)
            .named("history", "The changes of leader with their causes, oldest first")
            .shows::<Vec<LeaderChange>>()
            .access(Access::Read),
        Route::get("/config", config::config)
            .named("config", "The running configuration, and where its values come from")
            .shows::<ConfigView>()
            .access(Access::Read),
        Route::get("/metrics", metrics::metrics)
            .named("metrics", "Metrics for Prometheus, in OpenMetrics if the client accepts it")
            .access(Access::Metrics)
            .answer_with(200, INFORMATION, Content::Other("text/plain")),
        Route::post("/barrier", admin::barrier)
            .named(
                "barrier",
                "Wait until this node shows everything that was committed before the request",
            )
            .access(Access::Read)
            .parameter(Parameter::timeout())
            .answer::<BarrierPassed>(200, "A read on this node is now linearizable.")
            .error(503, "The timeout has passed, or there is no leader."),
    ]
}

fn changing() -> Vec<Route> {
    let everywhere = "Change backup.*, webhooks, notify and heartbeat on all nodes, also on those that are down or join later.";
    let merge_patch = Content::Json(|_| {
        json!({
            "type": "object",
            "description": "A JSON merge patch of the configuration. The value null undoes an earlier change.",
            "examples": [{"log": {"level": "debug"}}],
        })
    });
    vec![
        Route::post("/switchover", admin::switchover)
            .named(
                "switchover",
                "Hand the leadership over to the named node, or to the most up-to-date one",
            )
            .parameter(Parameter::timeout())
            .body::<SwitchoverBody>()
            .answer::<Switchover>(200, "The node is the leader now.")
            .answer::<Switchover>(
                202,
                "The node was asked to take over, but had not done so within the timeout.",
            )
            .error(412, "There is no such member, or it is already the leader.")
            .error(503, "There is no leader or no quorum."),
        Route::post("/check", admin::check)
            .named("check", "Compare a database on all nodes, byte by byte, while it is in use")
            .parameter(Parameter::timeout())
            .body::<CheckBody>()
            .answer::<CheckedDatabase>(200, "The result for each node."),
        Route::post("/backup", admin::backup)
            .named("backup", "Wait until every backup target has everything that is committed")
            .parameter(Parameter::timeout())
            .body::<BackupRequest>()
            .answer::<Vec<BackupStatus>>(200, "The targets are up to date.")
            .error(412, "There is no target, or one fails.")
            .error(503, "The backup is still under way, or there is no leader."),
        Route::patch("/config", config::change)
            .named(
                "change_config",
                "Change settings while the node runs; either all changes apply or none",
            )
            .parameter(Parameter::flag("everywhere", everywhere))
            .body_with(merge_patch)
            .answer::<ConfigView>(200, "The new configuration.")
            .error(
                412,
                "A setting needs a restart, or an upgrade is unfinished; nothing was changed.",
            )
            .error(503, "A change on all nodes has found no quorum.")
            .error(422, "A key is unknown, or a value is wrong; nothing was changed."),
    ]
}
