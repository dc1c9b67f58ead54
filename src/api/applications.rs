//! The HTTP requests about applications, which the cluster runs on one machine and fails over to another.
//!
//! The handlers only validate a request, and pass it to the node's [`Applications`], which does the work. There are
//! three kinds of clients, and the declarations below are grouped by them:
//!
//! - Operators, who look at applications, and move, stop or start them.
//! - The commands `litefs-py app add`, `update` and so on, which change what the cluster runs.
//! - The *guard* (`litefs-py run`), the process that supervises an application on one machine. The application's
//!   processes there are an *instance*.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::http::{HeaderName, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::copy_bidirectional;

use crate::context::{Context, Outcome, Rejection, Reply};
use crate::field::Timeout;
use crate::node::{Applications, ByteStream, Tunnel, TunnelRequest};
use crate::request::{Upgraded, requests};
use litefs_py_base::applications::{
    ApplicationAction, ApplicationError, ApplicationLog, ApplicationStatus, CHUNKED_TUNNEL,
    GuardAnswer, GuardReport, LogRequest, SettleRequest, Settled, TUNNEL_CLIENT, check_name,
};
use litefs_py_base::approvals::Approvals;
use litefs_py_base::releases::{OperationRequest, OperationStatus, ReleaseHistory};

/// How long a request waits for a change of an application.
const WATCH_TIME: Duration = Duration::from_secs(5);

const LOG_LINES_DEFAULT: u64 = 100;
const LOG_LINES_MAX: u64 = 1000;

const UNSUPPORTED: &str = "The node cannot run applications.";
/// An application has *settled* when it is no longer starting or stopping: it runs, is stopped, has failed, or has no
/// machine that could run it.
const STATUS_AFTER_ACTION: &str = "The application's status once it has settled or the timeout has passed, or null if it was forgotten.";
const AFTER_CHANGE: &str = "The applications after the change.";

/// The errors of the requests that name an application.
const BY_NAME: [(u16, &str); 2] =
    [(404, "There is no such application."), (412, "The request is refused. The error says why.")];

// The macro generates a struct and a route from each declaration, and its doc comments go into the OpenAPI document:
//     Struct = handler: METHOD "/path", Access { parameters } => AnswerType [status: "meaning"] + SHARED_STATUSES;
// `Read` access is enough to see the status. `Operator` needs a token or the Unix socket. It is for changes, and for
// answers that may contain secrets.
requests! {
    // Requests of operators.

    /// The applications, and where they run
    ListApplications = applications: GET "/applications", Read {} => Vec<ApplicationStatus> [200: "The applications."];

    /// One application
    GetApplication = application: GET "/applications/{name}", Read {
        name: String,
        /// Wait for up to 5 s until the application's index is above this value.
        after: Option<u64>,
    } => ApplicationStatus [200: "The application's status."] + BY_NAME;

    /// The releases of an application, whose commands may hold secrets
    GetReleaseHistory = application_history: GET "/applications/{name}/history", Operator { name: String }
        => ReleaseHistory [200: "The releases. There are none for an unknown application.", 412: UNSUPPORTED];

    /// The log of an application and its guard on one machine
    GetApplicationLog = application_log: GET "/applications/{name}/log", Operator {
        name: String,
        /// The node on that machine. By default, it is the one that answers.
        node: Option<String>,
        /// The cursor of an earlier answer. Without it, the last lines are sent.
        after: Option<String>,
        /// The first_cursor of an earlier answer, to read backwards.
        before: Option<String>,
        /// At most this many lines, from 1 to 1000. The default is 100.
        lines: Option<u64>,
    } => ApplicationLog [200: "The lines."] + BY_NAME;

    /// Move an application to another machine
    MoveApplication = move_application: POST "/applications/{name}/move", Operator {
        name: String, timeout: Timeout, body: Json<MoveBody>,
    } => Option<ApplicationStatus> [200: STATUS_AFTER_ACTION] + BY_NAME;

    /// Stop an application on all machines
    StopApplication = stop_application: POST "/applications/{name}/stop", Operator { name: String, timeout: Timeout }
        => Option<ApplicationStatus> [200: STATUS_AFTER_ACTION] + BY_NAME;

    /// Start a stopped or failed application
    StartApplication = start_application: POST "/applications/{name}/start", Operator {
        name: String, timeout: Timeout, body: Json<StartBody>,
    } => Option<ApplicationStatus> [200: STATUS_AFTER_ACTION] + BY_NAME;

    /// Restart each instance of an application on its machine
    RestartApplication = restart_application: POST "/applications/{name}/restart", Operator { name: String, timeout: Timeout }
        => Option<ApplicationStatus> [200: STATUS_AFTER_ACTION] + BY_NAME;

    /// Forget an application, and keep its files
    ForgetApplication = forget_application: DELETE "/applications/{name}", Operator { name: String, timeout: Timeout }
        => Option<ApplicationStatus> [200: STATUS_AFTER_ACTION] + BY_NAME;

    /// Move all applications and the leadership off a member
    Drain = drain: POST "/members/{name}/drain", Operator { name: String, timeout: Timeout }
        => Vec<ApplicationStatus> [200: AFTER_CHANGE] + BY_NAME;

    /// Let a member run applications again
    Undrain = undrain: DELETE "/members/{name}/drain", Operator { name: String, timeout: Timeout }
        => Vec<ApplicationStatus> [200: AFTER_CHANGE] + BY_NAME;

    // Requests of the commands that change an application.
    //
    // An *approval* is the Raft log's record of the one definition (the stored description of an application) that all
    // machines may run. Only root may change it. A client proves to be root with a *ticket*: it creates a file with a
    // secret name in the node's data directory, and sends that name. An *operation* is an addition, update, rollback or
    // restore in progress. Each of its steps is logged, and its result is a *release* in the application's history.

    /// For litefs-py app: the definitions that root has approved, by application
    ListApprovals = approvals: GET "/approvals", Operator {} => Approvals [200: "The approvals.", 412: UNSUPPORTED];

    /// For litefs-py app remove: end the approval of an application, which all machines then remove
    WithdrawApproval = withdraw_approval: DELETE "/approvals/{name}", Operator {
        name: String,
        /// The revision of the present approval.
        revision: u64,
        /// The secret of a ticket that root has put into the node's data directory.
        ticket: String,
    } => Approvals [200: "The approvals after the change."] + BY_NAME;

    /// The additions, updates, rollbacks and restores that are under way, by application
    ListOperations = operations: GET "/operations", Operator {}
        => BTreeMap<String, OperationStatus> [200: "The operations.", 412: UNSUPPORTED];

    /// For litefs-py app and restore: take one step of an operation
    Operate = operate_on_application: POST "/applications/{name}/operation", Operator {
        name: String, timeout: Timeout, body: Json<OperationRequest>,
    } => ReleaseHistory [200: "The history after the step."] + BY_NAME;

    // Requests of guards, and of `litefs-py app exec`.
    //
    // The leader lets a guard run an instance for as long as it renews a lease. Each such permission has a number, its
    // *epoch*, which also identifies the instance. An application may commit without waiting for a quorum. Its guard
    // then holds the application's responses back from the clients, and sends `SettleChanges` to learn when they are
    // safe.

    /// For litefs-py run: report on this machine's instance, and renew its lease
    ReportInstance = report_application: POST "/applications/{name}/reports", Operator { name: String, body: Json<GuardReport> }
        => GuardAnswer [200: "The leader's answer."] + BY_NAME;

    /// For litefs-py run: wait until a quorum has the changes before an answer
    SettleChanges = settle_application: POST "/applications/{name}/syncs", Operator { name: String, body: Json<SettleRequest> }
        => Settled [200: "A quorum has them."] + BY_NAME;

    /// For litefs-py run: wait until this node shows all that is committed in an application's directory
    AwaitCommits = await_application_commits: POST "/applications/{name}/barrier", Operator { name: String }
        => () [200: "The node shows it."] + BY_NAME;

    /// For litefs-py run: with Upgrade: litefs-py-chunks, turn this connection into one to the instance
    ConnectToInstance = connect_to_application: POST "/applications/{name}/connections", Operator {
        name: String,
        /// The epoch of the instance.
        epoch: u64,
        /// The position among its ports, from 0.
        port: Option<u64>,
    } => Upgraded [101: "The instance has accepted the connection."] + BY_NAME;

    /// For litefs-py app exec: with Upgrade: tcp, turn this connection into one to a new command
    ExecInInstance = exec_in_application: POST "/applications/{name}/commands", Operator {
        name: String,
        /// The epoch of the instance.
        epoch: u64,
        /// The secret of a ticket that root has put into the node's data directory.
        ticket: String,
    } => Upgraded [101: "The instance waits for the command."] + BY_NAME;
}

// The body of `POST /applications/{name}/move`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct MoveBody {
    /// The node to move it to. Without one, the cluster chooses.
    pub to: Option<String>,
}

// The body of `POST /applications/{name}/start`.
#[derive(Clone, Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct StartBody {
    /// Allows a version that is older than the last one that ran.
    pub reset_version: bool,
}

impl From<ApplicationError> for Rejection {
    fn from(failure: ApplicationError) -> Self {
        match failure {
            ApplicationError::Unknown(_) => Self::new(StatusCode::NOT_FOUND, failure),
            ApplicationError::Refused(_) => Self::refused(failure),
            ApplicationError::Unavailable(_) => Self::unavailable(failure),
        }
    }
}

impl Context {
    /// Returns the node's service for applications, which it lacks with LiteFS as its engine.
    fn applications(&self) -> Outcome<&dyn Applications> {
        self.node
            .applications
            .as_deref()
            .ok_or_else(|| Rejection::refused("applications need the embedded engine"))
    }
}

/// The result of a handler that waits until the application is no longer starting or stopping. `None` means that the
/// cluster has forgotten the application, that is, removed it from its state.
type StatusAfterAction = Outcome<Option<ApplicationStatus>>;

async fn applications(_: ListApplications, context: Context) -> Outcome<Vec<ApplicationStatus>> {
    context.redact(context.node.engine.status().applications).await
}

async fn application(request: GetApplication, context: Context) -> Outcome<ApplicationStatus> {
    let status = context
        .applications()?
        .watch(&request.name, request.after.unwrap_or(0), WATCH_TIME)
        .await?;
    context.redact(status).await
}

async fn application_history(
    request: GetReleaseHistory,
    context: Context,
) -> Outcome<ReleaseHistory> {
    Ok(context.applications()?.history(&request.name))
}

async fn application_log(request: GetApplicationLog, context: Context) -> Outcome<ApplicationLog> {
    let GetApplicationLog { name, node, after, before, lines } = request;
    let lines = lines.unwrap_or(LOG_LINES_DEFAULT);
    if !(1..=LOG_LINES_MAX).contains(&lines) {
        return Err(Rejection::bad_request(format!(
            "lines has to be between 1 and {LOG_LINES_MAX}"
        )));
    }
    if after.is_some() && before.is_some() {
        return Err(Rejection::bad_request("give either after or before"));
    }
    let request = LogRequest { after, before, lines: lines as usize };
    Ok(context.applications()?.log(&name, node.as_deref(), request).await?)
}

async fn move_application(request: MoveApplication, context: Context) -> StatusAfterAction {
    let action = ApplicationAction::Move { to: request.body.0.to };
    Ok(context.applications()?.apply_action(&request.name, action, request.timeout.0).await?)
}

async fn stop_application(request: StopApplication, context: Context) -> StatusAfterAction {
    Ok(context
        .applications()?
        .apply_action(&request.name, ApplicationAction::Stop, request.timeout.0)
        .await?)
}

async fn start_application(request: StartApplication, context: Context) -> StatusAfterAction {
    let action = ApplicationAction::Start { reset_version: request.body.reset_version };
    Ok(context.applications()?.apply_action(&request.name, action, request.timeout.0).await?)
}

async fn restart_application(request: RestartApplication, context: Context) -> StatusAfterAction {
    Ok(Some(context.applications()?.restart(&request.name, request.timeout.0).await?))
}

async fn forget_application(request: ForgetApplication, context: Context) -> StatusAfterAction {
    Ok(context
        .applications()?
        .apply_action(&request.name, ApplicationAction::Forget, request.timeout.0)
        .await?)
}

async fn drain(request: Drain, context: Context) -> Outcome<Vec<ApplicationStatus>> {
    Ok(context.applications()?.drain(&request.name, request.timeout.0).await?)
}

async fn undrain(request: Undrain, context: Context) -> Outcome<Vec<ApplicationStatus>> {
    Ok(context.applications()?.undrain(&request.name, request.timeout.0).await?)
}

async fn approvals(_: ListApprovals, context: Context) -> Outcome<Approvals> {
    Ok(context.applications()?.approvals().await?)
}

async fn withdraw_approval(request: WithdrawApproval, context: Context) -> Outcome<Approvals> {
    Ok(context
        .applications()?
        .withdraw_approval(request.name, request.revision, request.ticket)
        .await?)
}

async fn operations(
    _: ListOperations,
    context: Context,
) -> Outcome<BTreeMap<String, OperationStatus>> {
    Ok(context.applications()?.operations())
}

async fn operate_on_application(request: Operate, context: Context) -> Outcome<ReleaseHistory> {
    let Operate { name, timeout, body: Json(step) } = request;
    check_name(&name).and_then(|()| step.action.check()).map_err(Rejection::bad_request)?;
    Ok(context.applications()?.record_operation_step(&name, step, timeout.0).await?)
}

async fn report_application(request: ReportInstance, context: Context) -> Outcome<GuardAnswer> {
    request.body.check(&request.name).map_err(Rejection::bad_request)?;
    Ok(context.applications()?.take_guard_report(&request.name, request.body.0).await?)
}

async fn settle_application(request: SettleChanges, context: Context) -> Outcome<Settled> {
    Ok(context.applications()?.await_quorum(request.body.0).await?)
}

async fn await_application_commits(request: AwaitCommits, context: Context) -> Outcome<()> {
    Ok(context.applications()?.barrier(&request.name).await?)
}

/// Turns the connection into a tunnel, through which a guard forwards one client to the instance on another machine.
async fn connect_to_application(
    request: ConnectToInstance,
    context: Context,
) -> Outcome<Reply<Upgraded>> {
    if !context.header(header::UPGRADE).split(',').any(|protocol| protocol.trim() == CHUNKED_TUNNEL)
    {
        return Err(Rejection::bad_request(format!(
            "this needs the header \"Upgrade: {CHUNKED_TUNNEL}\""
        )));
    }
    // The IP address of the forwarded client, from `X-Forwarded-For`.
    let client = context.header(HeaderName::from_static(TUNNEL_CLIENT)).parse().ok();
    let wanted =
        TunnelRequest { epoch: request.epoch, port: request.port.unwrap_or(0) as usize, client };
    let Tunnel { stream, permit } = context.applications()?.connect(&request.name, wanted).await?;
    Ok(upgrade(context, CHUNKED_TUNNEL, stream, permit))
}

async fn exec_in_application(
    request: ExecInInstance,
    context: Context,
) -> Outcome<Reply<Upgraded>> {
    let stream =
        context.applications()?.exec(&request.name, request.epoch, &request.ticket).await?;
    Ok(upgrade(context, "tcp", stream, ()))
}

/// Answers 101, and then copies bytes between the request's connection and `stream`. `permit` is held until the copying
/// ends, so that a tunnel counts toward the node's limit for that long. It is `()` where there is no limit.
fn upgrade(
    mut context: Context,
    protocol: &'static str,
    mut stream: Box<dyn ByteStream>,
    permit: impl Send + 'static,
) -> Reply<Upgraded> {
    let upgraded = context.head.extensions.remove::<OnUpgrade>();
    tokio::spawn(async move {
        if let Some(upgraded) = upgraded
            && let Ok(client) = upgraded.await
        {
            // An error needs no report, because both sides see their connection end.
            let _ = copy_bidirectional(&mut TokioIo::new(client), &mut stream).await;
        }
        drop(permit);
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, protocol)];
    Reply::raw((StatusCode::SWITCHING_PROTOCOLS, headers))
}
