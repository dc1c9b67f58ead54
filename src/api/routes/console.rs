//! The web page, the routes that it uses, and the stream of events.

use serde_json::json;

use super::parameter::Parameter;
use super::route::{Content, INFORMATION, Route};
use crate::access::Access;
use crate::logins::LoginState;
use crate::{console, events, logins, ui};
use litefs_py_base::console::{
    BackupContents, Check, EventType, Incident, Login, ReportedNode, RestoreNote, RestoreRequest,
    RestoreStatus, TestDelivery,
};
use litefs_py_base::engine::StopCheck;

pub fn routes() -> Vec<Route> {
    let wipe = "The machine will lose its data, or will not come back.";
    let path = "A database, a file or a directory. The default is the whole mount.";
    let at = "A time such as 2026-11-29T12:00:00Z or 10m, or the name of a restore point. The default is the newest state.";
    let target =
        Parameter::text("target", "The file:// URL of one of the node's targets.").required();
    let name = Parameter::text("name", "A path in that target.").required();
    let piece = "The bytes as they are stored. There are none at the end of the file.";
    let unreadable = "The node has no such target, or cannot read it.";
    vec![
        Route::get("/ui", ui::page)
            .named("ui", "The cluster's web page, which contains no data")
            .access(Access::Health)
            .answer_with(200, INFORMATION, Content::Other("text/html")),
        Route::get("/nodes", console::nodes)
            .named("nodes", "The report of each member about itself")
            .shows::<Vec<ReportedNode>>(),
        Route::get("/incidents", console::incidents)
            .named(
                "incidents",
                "The cluster's problems, failovers, releases and restores, oldest first",
            )
            .shows::<Vec<Incident>>(),
        Route::post("/incidents/restores", console::note_restore)
            .named("note_restore", "Add a restore to the history, as litefs-py restore does")
            .body::<RestoreNote>()
            .answer::<Incident>(200, "The new incident."),
        Route::post("/notify/test", console::test_notify)
            .named("test_notify", "Have every node send a test message to each receiver")
            .answer::<Vec<TestDelivery>>(200, "The outcomes, which may be failures."),
        Route::get("/doctor", console::doctor)
            .named("doctor", "What litefs-py doctor finds on this machine")
            .shows::<Vec<Check>>(),
        Route::get("/members/{name}/can-stop", console::can_stop)
            .named("can_stop", "Whether the cluster can do without a member now")
            .access(Access::Details)
            .parameter(Parameter::flag("wipe", wipe))
            .answer::<StopCheck>(200, "The answer, which may be no.")
            .error(404, "There is no such member."),
        Route::get("/restore", console::last_restore)
            .named("last_restore", "The last restore that this node began")
            .shows::<Option<RestoreStatus>>(),
        Route::post("/restore", console::restore)
            .named(
                "restore",
                "Restore a database, a file or a directory from the backup into the cluster",
            )
            .parameter(Parameter::timeout())
            .body::<RestoreRequest>()
            .answer::<RestoreStatus>(200, "The restore is complete.")
            .answer::<RestoreStatus>(
                202,
                "The restore is still running. GET /restore reports its outcome.",
            )
            .error(409, "This node runs another restore.")
            .error(412, "The restore has failed."),
        Route::get("/backup/contents", console::backup_contents)
            .named("backup_contents", "List what a path held at some time")
            .parameter(Parameter::text("path", path))
            .parameter(Parameter::text("at", at))
            .parameter(Parameter::text("state", "Like `at`, but a time without a zone is in UTC."))
            .answer::<BackupContents>(200, "The contents of the path.")
            .error(412, "The backup has nothing there, or cannot be read."),
        Route::get("/backup/directory", console::backup_directory)
            .named("backup_directory", "For litefs-py restore: list a directory of a backup target")
            .parameter(target)
            .parameter(name)
            .answer::<Vec<String>>(200, "The sorted names.")
            .error(412, unreadable),
        Route::get("/backup/file", console::backup_file)
            .named(
                "backup_file",
                "For litefs-py restore: read a piece of a file of a backup target",
            )
            .parameter(target)
            .parameter(name)
            .parameter(Parameter::number("offset", "Where the piece begins.").required())
            .parameter(Parameter::number("bytes", "How long it may be.").required())
            .answer_with(200, piece, Content::Other("application/octet-stream"))
            .error(410, "The backup has no such file.")
            .error(412, unreadable),
        Route::post("/logins", logins::create)
            .named("create_login", "Create a temporary token for this node")
            .answer::<Login>(200, "The new token."),
        Route::get("/logins/current", logins::current)
            .named("current_login", "Check the token of this request")
            .answer::<LoginState>(200, "The token is valid."),
        Route::delete("/logins/current", logins::end)
            .named("end_login", "Revoke the token of this request, if it is a temporary one")
            .answer::<LoginState>(200, "A temporary token is no longer valid."),
        event_stream(),
    ]
}

fn event_stream() -> Route {
    let databases = "Send only the events of these databases. * matches any characters.";
    let types = "Send only events of these types. A state event is always sent, and incident events only if they are named.";
    let after = "The id of the last event that the client has. If exactly one database is selected, it may also be a position.";
    let meaning = "Server-sent events. The data of each is an Event.";
    Route::get("/events", events::events)
        .named(
            "events",
            "Follow transactions, leaders, members, applications, incidents and this node's health",
        )
        .access(Access::Read)
        .parameter(Parameter::new(
            "database",
            databases,
            |_| json!({"type": "array", "items": {"type": "string"}}),
        ))
        .parameter(Parameter::new("type", types, |schemas| {
            schemas.subschema_for::<Vec<EventType>>().to_value()
        }))
        .parameter(Parameter::text("after", after))
        .parameter(Parameter::text("Last-Event-ID", "Overrides the parameter after.").in_header())
        .answer_with(200, meaning, Content::Other("text/event-stream"))
}
