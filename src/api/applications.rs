//! Applications that run on one machine at a time: what operators ask for, and what guards use.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Extension, Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use hyper_util::rt::TokioIo;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, copy_bidirectional};
use tokio::sync::OwnedSemaphorePermit;

use super::answer::error;
use super::request::{PathParams, QueryParams, TimeoutQuery, read_body};
use super::viewer::Viewer;
use litefs_py_base::applications::{
    ApplicationAction, ApplicationError, ApplicationLog, ApplicationStatus, CHUNKED_TUNNEL,
    GuardAnswer, GuardReport, LogRequest, SettleRequest, Settled, TUNNEL_CLIENT, check_name,
};
use litefs_py_base::approvals::Approvals;
use litefs_py_base::engine::{BoxedFuture, Engine};
use litefs_py_base::releases::{OperationRequest, OperationStatus, ReleaseHistory};

/// How long a request waits for a change of an application.
const WATCH_TIME: Duration = Duration::from_secs(5);

const LOG_LINES_DEFAULT: usize = 100;
const LOG_LINES_MAX: usize = 1000;

/// Any kind of connection.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// What a guard wants to be connected to.
#[derive(Debug, Clone, Copy)]
pub struct TunnelRequest {
    pub epoch: u64,
    /// The position among the application's ports, from 0.
    pub port: usize,
    pub client: Option<std::net::IpAddr>,
}

/// A connection to an instance on another machine.
pub struct Tunnel {
    pub stream: Box<dyn ByteStream>,
    /// It counts towards the node's limit until this is dropped.
    pub place: OwnedSemaphorePermit,
}

type Outcome<'a, T> = BoxedFuture<'a, Result<T, ApplicationError>>;

/// The crate `node` implements it. Each method returns within a few seconds, or within its `time` (bounded-answer).
pub trait Applications: Send + Sync {
    /// The status, as soon as its index is above `after`, and at the latest after `time`.
    fn watch<'a>(
        &'a self,
        name: &'a str,
        after: u64,
        time: Duration,
    ) -> Outcome<'a, ApplicationStatus>;

    /// Performs the action, and waits until the application has settled. Returns `None` if it was forgotten.
    fn act<'a>(
        &'a self,
        name: &'a str,
        action: ApplicationAction,
        time: Duration,
    ) -> Outcome<'a, Option<ApplicationStatus>>;

    /// It is empty for an application that has had no operation, or does not exist.
    fn history(&self, name: &str) -> ReleaseHistory;

    /// Those that are under way, by the names of their applications.
    fn operations(&self) -> BTreeMap<String, OperationStatus>;

    /// Takes a step of an operation. A pause also waits for the stop.
    fn operate<'a>(
        &'a self,
        name: &'a str,
        request: OperationRequest,
        time: Duration,
    ) -> Outcome<'a, ReleaseHistory>;

    /// Moves all applications and the leadership off a member.
    fn drain<'a>(&'a self, member: &'a str, time: Duration) -> Outcome<'a, Vec<ApplicationStatus>>;

    /// Lets a drained member run applications again.
    fn undrain<'a>(
        &'a self,
        member: &'a str,
        time: Duration,
    ) -> Outcome<'a, Vec<ApplicationStatus>>;

    fn report<'a>(&'a self, name: &'a str, report: GuardReport) -> Outcome<'a, GuardAnswer>;

    fn settle(&self, request: SettleRequest) -> Outcome<'_, Settled>;

    /// The application's log on the machine of a member. By default, that is this machine.
    fn log<'a>(
        &'a self,
        name: &'a str,
        member: Option<&'a str>,
        request: LogRequest,
    ) -> Outcome<'a, ApplicationLog>;

    /// The present approvals, including those that root has handed in on this machine. It needs a quorum.
    fn approvals(&self) -> Outcome<'_, Approvals>;

    /// Connects to the instance, on another machine.
    fn connect<'a>(&'a self, name: &'a str, request: TunnelRequest) -> Outcome<'a, Tunnel>;

    /// Stops the instance and starts it again on its machine, and waits until it is ready.
    fn restart<'a>(&'a self, name: &'a str, time: Duration) -> Outcome<'a, ApplicationStatus>;

    /// Connects to the process that runs a command inside the instance of an epoch, if the ticket is valid.
    fn exec<'a>(
        &'a self,
        name: &'a str,
        epoch: u64,
        ticket: &'a str,
    ) -> Outcome<'a, Box<dyn ByteStream>>;
}

/// `None`: the node has LiteFS as its engine.
type Service = Extension<Option<Arc<dyn Applications>>>;

/// An answer that is not a success: its status code, and what is wrong.
pub(super) struct Rejection(StatusCode, String);

impl IntoResponse for Rejection {
    fn into_response(self) -> Response {
        error(self.0, &self.1)
    }
}

impl From<(StatusCode, String)> for Rejection {
    fn from((code, why): (StatusCode, String)) -> Self {
        Self(code, why)
    }
}

impl From<ApplicationError> for Rejection {
    fn from(failure: ApplicationError) -> Self {
        let code = match failure {
            ApplicationError::Unknown(_) => StatusCode::NOT_FOUND,
            ApplicationError::Refused(_) => StatusCode::PRECONDITION_FAILED,
            ApplicationError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self(code, failure.to_string())
    }
}

type Answer<T> = Result<Json<T>, Rejection>;

fn supported(Extension(service): Service) -> Result<Arc<dyn Applications>, ApplicationError> {
    let why = "applications need the embedded engine";
    service.ok_or_else(|| ApplicationError::Refused(why.to_owned()))
}

pub(super) async fn list(State(engine): State<Arc<dyn Engine>>, viewer: Viewer) -> Response {
    viewer.json(&engine, engine.status().applications).await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct WatchQuery {
    #[serde(default)]
    after: u64,
}

pub(super) async fn watch(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<WatchQuery>,
    State(engine): State<Arc<dyn Engine>>,
    viewer: Viewer,
) -> Result<Response, Rejection> {
    let status = supported(service)?.watch(&name, query.after, WATCH_TIME).await?;
    Ok(viewer.json(&engine, status).await)
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct MoveBody {
    /// The node to move it to. Without one, the cluster chooses.
    to: Option<String>,
}

#[derive(Default, Serialize, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub(super) struct StartBody {
    /// Allows a version that is older than the last one that ran.
    reset_version: bool,
}

async fn act(
    service: Service,
    name: &str,
    action: ApplicationAction,
    query: &TimeoutQuery,
) -> Answer<Option<ApplicationStatus>> {
    let time = query.read()?;
    Ok(Json(supported(service)?.act(name, action, time).await?))
}

pub(super) async fn move_to(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Answer<Option<ApplicationStatus>> {
    let MoveBody { to } = read_body(body).await?;
    act(service, &name, ApplicationAction::Move { to }, &query).await
}

pub(super) async fn start(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Answer<Option<ApplicationStatus>> {
    let StartBody { reset_version } = read_body(body).await?;
    act(service, &name, ApplicationAction::Start { reset_version }, &query).await
}

pub(super) async fn stop(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Answer<Option<ApplicationStatus>> {
    act(service, &name, ApplicationAction::Stop, &query).await
}

pub(super) async fn restart(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Answer<ApplicationStatus> {
    let time = query.read()?;
    Ok(Json(supported(service)?.restart(&name, time).await?))
}

pub(super) async fn forget(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Answer<Option<ApplicationStatus>> {
    act(service, &name, ApplicationAction::Forget, &query).await
}

pub(super) async fn history(
    service: Service,
    PathParams(name): PathParams<String>,
) -> Answer<ReleaseHistory> {
    Ok(Json(supported(service)?.history(&name)))
}

pub(super) async fn operations(service: Service) -> Answer<BTreeMap<String, OperationStatus>> {
    Ok(Json(supported(service)?.operations()))
}

pub(super) async fn operate(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Answer<ReleaseHistory> {
    let bad = |why: &str| Rejection(StatusCode::BAD_REQUEST, why.to_owned());
    let request = read_body::<Option<OperationRequest>>(body)
        .await?
        .ok_or_else(|| bad("the body is missing"))?;
    check_name(&name).and_then(|()| request.action.check()).map_err(bad)?;
    Ok(Json(supported(service)?.operate(&name, request, query.read()?).await?))
}

pub(super) async fn drain(
    service: Service,
    PathParams(member): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Answer<Vec<ApplicationStatus>> {
    let time = query.read()?;
    Ok(Json(supported(service)?.drain(&member, time).await?))
}

pub(super) async fn undrain(
    service: Service,
    PathParams(member): PathParams<String>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Answer<Vec<ApplicationStatus>> {
    let time = query.read()?;
    Ok(Json(supported(service)?.undrain(&member, time).await?))
}

pub(super) async fn report(
    service: Service,
    PathParams(name): PathParams<String>,
    body: Body,
) -> Answer<GuardAnswer> {
    let bad = |why: &str| Rejection(StatusCode::BAD_REQUEST, why.to_owned());
    let report =
        read_body::<Option<GuardReport>>(body).await?.ok_or_else(|| bad("the body is missing"))?;
    report.check(&name).map_err(bad)?;
    Ok(Json(supported(service)?.report(&name, report).await?))
}

pub(super) async fn settle(service: Service, body: Body) -> Answer<Settled> {
    let missing = || Rejection(StatusCode::BAD_REQUEST, "the body is missing".to_owned());
    let request = read_body::<Option<SettleRequest>>(body).await?.ok_or_else(missing)?;
    Ok(Json(supported(service)?.settle(request).await?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LogQuery {
    node: Option<String>,
    after: Option<String>,
    before: Option<String>,
    lines: Option<usize>,
}

pub(super) async fn log(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(LogQuery { node, after, before, lines }): QueryParams<LogQuery>,
) -> Answer<ApplicationLog> {
    let lines = lines.unwrap_or(LOG_LINES_DEFAULT);
    if !(1..=LOG_LINES_MAX).contains(&lines) {
        let why = format!("lines has to be between 1 and {LOG_LINES_MAX}");
        return Err(Rejection(StatusCode::BAD_REQUEST, why));
    }
    if after.is_some() && before.is_some() {
        return Err(Rejection(StatusCode::BAD_REQUEST, "give either after or before".to_owned()));
    }
    let request = LogRequest { after, before, lines };
    Ok(Json(supported(service)?.log(&name, node.as_deref(), request).await?))
}

pub(super) async fn approvals(service: Service) -> Answer<Approvals> {
    Ok(Json(supported(service)?.approvals().await?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ConnectQuery {
    epoch: u64,
    #[serde(default)]
    port: usize,
}

/// Turns the connection into a tunnel to the instance, by an HTTP upgrade (RFC 9110, 7.8).
pub(super) async fn connect(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<ConnectQuery>,
    request: Request,
) -> Result<Response, Rejection> {
    let offered = request.headers().get(header::UPGRADE).and_then(|all| all.to_str().ok());
    if !offered.is_some_and(|all| all.split(',').any(|one| one.trim() == CHUNKED_TUNNEL)) {
        let why = format!("this needs the header \"Upgrade: {CHUNKED_TUNNEL}\"");
        return Err(Rejection(StatusCode::BAD_REQUEST, why));
    }
    let client = request.headers().get(TUNNEL_CLIENT).and_then(|it| it.to_str().ok()?.parse().ok());
    let wanted = TunnelRequest { epoch: query.epoch, port: query.port, client };
    let Tunnel { stream, place } = supported(service)?.connect(&name, wanted).await?;
    Ok(upgrade(request, CHUNKED_TUNNEL, stream, place))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExecQuery {
    epoch: u64,
    ticket: String,
}

pub(super) async fn exec(
    service: Service,
    PathParams(name): PathParams<String>,
    QueryParams(ExecQuery { epoch, ticket }): QueryParams<ExecQuery>,
    request: Request,
) -> Result<Response, Rejection> {
    let stream = supported(service)?.exec(&name, epoch, &ticket).await?;
    Ok(upgrade(request, "tcp", stream, ()))
}

/// Joins the request's connection to `stream`. `kept` is dropped when they have ended.
fn upgrade(
    request: Request,
    protocol: &'static str,
    mut stream: Box<dyn ByteStream>,
    kept: impl Send + 'static,
) -> Response {
    tokio::spawn(async move {
        if let Ok(client) = hyper::upgrade::on(request).await {
            // An error needs no report, because both sides see their connection end.
            let _ = copy_bidirectional(&mut TokioIo::new(client), &mut stream).await;
        }
        drop(kept);
    });
    let headers = [(header::CONNECTION, "upgrade"), (header::UPGRADE, protocol)];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}
