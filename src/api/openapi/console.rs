//! Describes the web page, the routes that it uses, and the stream of events.

use serde_json::{Value, json};

use super::operation::{Operation, Paths, path_parameters, timeout};
use crate::access::Access;
use crate::answer::ErrorBody;
use litefs_py_base::console::{
    BackupContents, Check, Event, EventType, Login, ReportedNode, RestoreRequest, RestoreStatus,
};
use litefs_py_base::engine::StopCheck;

pub fn describe(paths: &mut Paths) {
    let nodes = paths.schema::<Vec<ReportedNode>>();
    let checks = paths.schema::<Vec<Check>>();
    let last = paths.schema::<Option<RestoreStatus>>();
    let page = json!({"text": "text/html"});
    for (path, id, summary, access, schema) in [
        ("/ui", "ui", "The cluster's web page, which contains no data", Access::Health, page),
        ("/nodes", "nodes", "The report of each member about itself", Access::Read, nodes),
        ("/doctor", "doctor", "What litefs-py doctor finds on this machine", Access::Read, checks),
        ("/restore", "last_restore", "The last restore that this node began", Access::Read, last),
    ] {
        paths.add(Operation {
            path,
            method: "get",
            id: id.to_owned(),
            summary,
            access,
            parameters: Vec::new(),
            body: None,
            answers: vec![(200, "The requested information.", Some(schema))],
        });
    }
    can_stop(paths);
    restore(paths);
    backup_contents(paths);
    logins(paths);
    events(paths);
}

fn can_stop(paths: &mut Paths) {
    let check = paths.schema::<StopCheck>();
    let error = paths.schema::<ErrorBody<'static>>();
    let path = "/members/{name}/can-stop";
    let mut parameters = path_parameters(path);
    parameters.push(json!({
        "name": "wipe", "in": "query", "required": false,
        "description": "The machine will lose its data, or will not come back.",
        "schema": {"type": "boolean", "default": false},
    }));
    paths.add(Operation {
        path,
        method: "get",
        id: "can_stop".to_owned(),
        summary: "Whether the cluster can do without a member now",
        access: Access::Read,
        parameters,
        body: None,
        answers: vec![
            (200, "The answer, which may be no.", Some(check)),
            (404, "There is no such member.", Some(error)),
        ],
    });
}

fn restore(paths: &mut Paths) {
    let request = paths.schema::<RestoreRequest>();
    let status = paths.schema::<RestoreStatus>();
    let error = paths.schema::<ErrorBody<'static>>();
    paths.add(Operation {
        path: "/restore",
        method: "post",
        id: "restore".to_owned(),
        summary: "Restore a database, a file or a directory from the backup into the cluster",
        access: Access::Change,
        parameters: vec![timeout()],
        body: Some(request),
        answers: vec![
            (200, "The restore is complete.", Some(status.clone())),
            (202, "The restore is still running. GET /restore reports its outcome.", Some(status)),
            (409, "This node runs another restore.", Some(error.clone())),
            (412, "The restore has failed.", Some(error)),
        ],
    });
}

fn backup_contents(paths: &mut Paths) {
    let contents = paths.schema::<BackupContents>();
    let error = paths.schema::<ErrorBody<'static>>();
    let parameter = |name: &str, description: &str| json!({"name": name, "in": "query", "required": false, "description": description, "schema": {"type": "string"}});
    paths.add(Operation {
        path: "/backup/contents",
        method: "get",
        id: "backup_contents".to_owned(),
        summary: "List what a path held at some time",
        access: Access::Change,
        parameters: vec![
            parameter("path", "A database, a file or a directory. The default is the whole mount."),
            parameter(
                "at",
                "A time such as 2026-11-29T12:00:00Z or 10m. The default is the newest state.",
            ),
        ],
        body: None,
        answers: vec![
            (200, "The contents of the path.", Some(contents)),
            (412, "The backup has nothing there, or cannot be read.", Some(error)),
        ],
    });
}

fn logins(paths: &mut Paths) {
    let login = paths.schema::<Login>();
    paths.add(Operation {
        path: "/logins",
        method: "post",
        id: "create_login".to_owned(),
        summary: "Create a temporary token for this node",
        access: Access::Change,
        parameters: Vec::new(),
        body: None,
        answers: vec![(200, "The new token.", Some(login))],
    });
}

fn events(paths: &mut Paths) {
    // OpenAPI 3.1 cannot give the items of a stream a schema. This puts it among the components.
    paths.schema::<Event>();
    let parameter = |name: &str, place: &str, description: &str, schema: Value| json!({"name": name, "in": place, "required": false, "description": description, "schema": schema});
    let text = json!({"type": "string"});
    let event_type = paths.schema::<EventType>();
    let list = |items: &Value| json!({"type": "array", "items": items});
    let after = "The id of the last event that the client has. If exactly one database is selected, it may also be a position.";
    let parameters = vec![
        parameter(
            "database",
            "query",
            "Send only the events of these databases. * matches any characters.",
            list(&text),
        ),
        parameter(
            "type",
            "query",
            "Send only events of these types. A state event is always sent.",
            list(&event_type),
        ),
        parameter("after", "query", after, text.clone()),
        parameter("Last-Event-ID", "header", "Overrides the parameter after.", text),
    ];
    let stream = json!({"text": "text/event-stream"});
    paths.add(Operation {
        path: "/events",
        method: "get",
        id: "events".to_owned(),
        summary: "Follow transactions, leaders, members, applications and this node's health",
        access: Access::Read,
        parameters,
        body: None,
        answers: vec![(200, "Server-sent events. The data of each is an Event.", Some(stream))],
    });
}
