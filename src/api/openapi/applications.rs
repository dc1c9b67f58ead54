//! Describes the operations on applications.

use serde_json::{Value, json};

use super::operation::{Operation, Paths, path_parameters, timeout};
use crate::access::Access;
use crate::answer::ErrorBody;
use crate::applications::{MoveBody, StartBody};
use litefs_py_base::applications::{ApplicationLog, ApplicationStatus, GuardAnswer, GuardReport};
use litefs_py_base::approvals::Approvals;

/// Adds an operation that can be refused, or name something unknown.
fn add(paths: &mut Paths, mut operation: Operation) {
    let error = paths.schema::<ErrorBody<'static>>();
    operation.parameters.extend(path_parameters(operation.path));
    operation.answers.extend([
        (404, "There is no such application.", Some(error.clone())),
        (412, "The request is refused. The error says why.", Some(error)),
    ]);
    paths.add(operation);
}

fn number(name: &str, description: &str, required: bool) -> Value {
    json!({"name": name, "in": "query", "required": required, "description": description, "schema": {"type": "integer", "minimum": 0}})
}

pub fn describe(paths: &mut Paths) {
    let all = paths.schema::<Vec<ApplicationStatus>>();
    let one = paths.schema::<ApplicationStatus>();
    paths.add(Operation {
        path: "/applications",
        method: "get",
        id: "applications".to_owned(),
        summary: "The applications, and where they run",
        access: Access::Read,
        parameters: Vec::new(),
        body: None,
        answers: vec![(200, "The applications.", Some(all))],
    });
    let operation = Operation {
        path: "/applications/{name}",
        method: "get",
        id: "application".to_owned(),
        summary: "One application",
        access: Access::Read,
        parameters: vec![number(
            "after",
            "Wait for up to 5 s until the application's index is above this value.",
            false,
        )],
        body: None,
        answers: vec![(200, "The application's status.", Some(one))],
    };
    add(paths, operation);
    actions(paths);
    log(paths);
    for_guards(paths);
}

fn log(paths: &mut Paths) {
    let text = |name: &str, description: &str| json!({"name": name, "in": "query", "required": false, "description": description, "schema": {"type": "string"}});
    let operation = Operation {
        path: "/applications/{name}/log",
        method: "get",
        id: "application_log".to_owned(),
        summary: "The log of an application and its guard on one machine",
        access: Access::Change,
        parameters: vec![
            text("node", "The node on that machine. By default, it is the one that answers."),
            text("after", "The cursor of an earlier answer. Without it, the last lines are sent."),
            number("lines", "At most this many lines, from 1 to 1000. The default is 100.", false),
        ],
        body: None,
        answers: vec![(200, "The lines.", Some(paths.schema::<ApplicationLog>()))],
    };
    add(paths, operation);
}

fn actions(paths: &mut Paths) {
    let to = Some(paths.schema::<MoveBody>());
    let start = Some(paths.schema::<StartBody>());
    let one = (
        "The application's status once it has settled or the timeout has passed, or null if it was forgotten.",
        paths.schema::<Option<ApplicationStatus>>(),
    );
    let all = ("The applications after the change.", paths.schema::<Vec<ApplicationStatus>>());
    for (path, method, id, summary, body, (meaning, answer)) in [
        (
            "/applications/{name}/move",
            "post",
            "move_application",
            "Move an application to another machine",
            to,
            &one,
        ),
        (
            "/applications/{name}/stop",
            "post",
            "stop_application",
            "Stop an application on all machines",
            None,
            &one,
        ),
        (
            "/applications/{name}/start",
            "post",
            "start_application",
            "Start a stopped or failed application",
            start,
            &one,
        ),
        (
            "/applications/{name}",
            "delete",
            "forget_application",
            "Forget an application, and keep its files",
            None,
            &one,
        ),
        (
            "/members/{name}/drain",
            "post",
            "drain",
            "Move all applications and the leadership off a member",
            None,
            &all,
        ),
        (
            "/members/{name}/drain",
            "delete",
            "undrain",
            "Let a member run applications again",
            None,
            &all,
        ),
    ] {
        let id = id.to_owned();
        let answers = vec![(200, *meaning, Some(answer.clone()))];
        let access = Access::Change;
        let parameters = vec![timeout()];
        add(paths, Operation { path, method, id, summary, access, parameters, body, answers });
    }
}

fn for_guards(paths: &mut Paths) {
    let approvals = paths.schema::<Approvals>();
    let error = paths.schema::<ErrorBody<'static>>();
    paths.add(Operation {
        path: "/approvals",
        method: "get",
        id: "approvals".to_owned(),
        summary: "For litefs-py app: the definitions that root has approved, by application",
        access: Access::Change,
        parameters: Vec::new(),
        body: None,
        answers: vec![
            (200, "The approvals.", Some(approvals)),
            (412, "The node cannot run applications.", Some(error)),
        ],
    });
    let report = paths.schema::<GuardReport>();
    let answer = paths.schema::<GuardAnswer>();
    let operation = Operation {
        path: "/applications/{name}/reports",
        method: "post",
        id: "report_application".to_owned(),
        summary: "For litefs-py run: report on this machine's instance, and renew its lease",
        access: Access::Change,
        parameters: Vec::new(),
        body: Some(report),
        answers: vec![(200, "The leader's answer.", Some(answer))],
    };
    add(paths, operation);
    let operation = Operation {
        path: "/applications/{name}/connections",
        method: "post",
        id: "connect_to_application".to_owned(),
        summary: "For litefs-py run: with Upgrade: tcp, turn this connection into one to the instance",
        access: Access::Change,
        parameters: vec![
            number("epoch", "The epoch of the instance.", true),
            number("port", "The position among its ports, from 0.", false),
        ],
        body: None,
        answers: vec![(101, "The instance has accepted the connection.", None)],
    };
    add(paths, operation);
}
