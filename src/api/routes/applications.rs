//! The routes for applications.

use std::collections::BTreeMap;

use super::parameter::Parameter;
use super::route::{Content, Route};
use crate::access::Access;
use crate::applications::{self, MoveBody, StartBody};
use litefs_py_base::applications::{
    ApplicationLog, ApplicationStatus, GuardAnswer, GuardReport, SettleRequest, Settled,
};
use litefs_py_base::approvals::Approvals;
use litefs_py_base::releases::{OperationRequest, OperationStatus, ReleaseHistory};

pub fn routes() -> Vec<Route> {
    let lists = [
        Route::get("/applications", applications::list)
            .named("applications", "The applications, and where they run")
            .access(Access::Read)
            .answer::<Vec<ApplicationStatus>>(200, "The applications."),
        Route::get("/approvals", applications::approvals)
            .named(
                "approvals",
                "For litefs-py app: the definitions that root has approved, by application",
            )
            .answer::<Approvals>(200, "The approvals.")
            .error(412, "The node cannot run applications."),
        Route::get("/operations", applications::operations)
            .named(
                "operations",
                "The additions, updates, rollbacks and restores that are under way, by application",
            )
            .answer::<BTreeMap<String, OperationStatus>>(200, "The operations.")
            .error(412, "The node cannot run applications."),
        Route::get("/applications/{name}/history", applications::history)
            .named(
                "application_history",
                "The releases of an application, whose commands may hold secrets",
            )
            .answer::<ReleaseHistory>(
                200,
                "The releases. There are none for an unknown application.",
            )
            .error(412, "The node cannot run applications."),
    ];
    let by_name = [reading(), actions(), for_guards()].into_iter().flatten().map(|route| {
        route
            .error(404, "There is no such application.")
            .error(412, "The request is refused. The error says why.")
    });
    lists.into_iter().chain(by_name).collect()
}

fn reading() -> Vec<Route> {
    let index = "Wait for up to 5 s until the application's index is above this value.";
    let node = "The node on that machine. By default, it is the one that answers.";
    let cursor = "The cursor of an earlier answer. Without it, the last lines are sent.";
    let lines = "At most this many lines, from 1 to 1000. The default is 100.";
    vec![
        Route::get("/applications/{name}", applications::watch)
            .named("application", "One application")
            .access(Access::Read)
            .parameter(Parameter::number("after", index))
            .answer::<ApplicationStatus>(200, "The application's status."),
        Route::get("/applications/{name}/log", applications::log)
            .named("application_log", "The log of an application and its guard on one machine")
            .parameter(Parameter::text("node", node))
            .parameter(Parameter::text("after", cursor))
            .parameter(Parameter::text(
                "before",
                "The first_cursor of an earlier answer, to read backwards.",
            ))
            .parameter(Parameter::number("lines", lines))
            .answer::<ApplicationLog>(200, "The lines."),
    ]
}

fn actions() -> Vec<Route> {
    let settled = "The application's status once it has settled or the timeout has passed, or null if it was forgotten.";
    let on_application = [
        Route::post("/applications/{name}/move", applications::move_to)
            .named("move_application", "Move an application to another machine")
            .body::<MoveBody>(),
        Route::post("/applications/{name}/stop", applications::stop)
            .named("stop_application", "Stop an application on all machines"),
        Route::post("/applications/{name}/start", applications::start)
            .named("start_application", "Start a stopped or failed application")
            .body::<StartBody>(),
        Route::post("/applications/{name}/restart", applications::restart)
            .named("restart_application", "Restart an application on its active machine"),
        Route::delete("/applications/{name}", applications::forget)
            .named("forget_application", "Forget an application, and keep its files"),
    ]
    .map(|route| route.answer::<Option<ApplicationStatus>>(200, settled));
    let on_member = [
        Route::post("/members/{name}/drain", applications::drain)
            .named("drain", "Move all applications and the leadership off a member"),
        Route::delete("/members/{name}/drain", applications::undrain)
            .named("undrain", "Let a member run applications again"),
    ]
    .map(|route| route.answer::<Vec<ApplicationStatus>>(200, "The applications after the change."));
    let all = on_application.into_iter().chain(on_member);
    all.map(|route| route.parameter(Parameter::timeout())).collect()
}

fn for_guards() -> Vec<Route> {
    vec![
        Route::post("/applications/{name}/operation", applications::operate)
            .named("operate_on_application", "For litefs-py app and restore: take one step of an operation")
            .parameter(Parameter::timeout())
            .body::<OperationRequest>()
            .answer::<ReleaseHistory>(200, "The history after the step."),
        Route::post("/applications/{name}/reports", applications::report)
            .named("report_application", "For litefs-py run: report on this machine's instance, and renew its lease")
            .body::<GuardReport>()
            .answer::<GuardAnswer>(200, "The leader's answer."),
        Route::post("/applications/{name}/syncs", applications::settle)
            .named("settle_application", "For litefs-py run: wait until a quorum has the changes before an answer")
            .body::<SettleRequest>()
            .answer::<Settled>(200, "A quorum has them."),
        Route::post("/applications/{name}/connections", applications::connect)
            .named("connect_to_application", "For litefs-py run: with Upgrade: litefs-py-chunks, turn this connection into one to the instance")
            .parameter(Parameter::number("epoch", "The epoch of the instance.").required())
            .parameter(Parameter::number("port", "The position among its ports, from 0."))
            .answer_with(101, "The instance has accepted the connection.", Content::Empty),
        Route::post("/applications/{name}/commands", applications::exec)
            .named("exec_in_application", "For litefs-py app exec: with Upgrade: tcp, turn this connection into one to a new command")
            .parameter(Parameter::number("epoch", "The epoch of the instance.").required())
            .parameter(Parameter::text("ticket", "The secret of a ticket that root has put into the node's data directory.").required())
            .answer_with(101, "The instance waits for the command.", Content::Empty),
    ]
}
