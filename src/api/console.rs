//! The HTTP requests behind the web page and the diagnostic commands: the reports of all members, the history of
//! incidents, test notifications, the findings of `litefs-py doctor`, and restores from the backup.
//!
//! The handlers pass the request to the node's [`Console`](crate::Console), and choose the status code:
//! [`Rejection::refused`] is 412.
//!
//! A *target* is a bucket or a directory that holds the backup. If only the node may read such a directory,
//! `litefs-py restore` reads it through the last two requests.

use axum::Json;
use axum::http::StatusCode;

use crate::context::{Context, Outcome, Rejection, Reply};
use crate::field::Timeout;
use crate::request::{Body, Content, USUAL_MEANING, requests};
use litefs_py_base::console::{
    BackupContents, Check, ContentsRequest, Incident, ReportedNode, RestoreNote, RestoreRequest,
    RestoreStatus, TestDelivery,
};
use litefs_py_base::engine::StopCheck;

const UNREADABLE: &str = "The node has no such target, or cannot read it.";

// The macro generates a struct and a route from each declaration, and its doc comments go into the OpenAPI document:
//     Struct = handler: METHOD "/path", Access { parameters } => AnswerType [status: "meaning"];
// `Operator` access is for changes and for reading the backup, and needs a token or the Unix socket. `Details` is for
// reports that may name any file, and is also open to root on a loopback address. `LongTimeLimit` is for a slow `GET`.
requests! {
    /// The report of each member about itself
    ListNodes = nodes: GET "/nodes", Details {} => Vec<ReportedNode> [200: USUAL_MEANING];

    /// The cluster's problems, failovers, releases and restores, oldest first
    ListIncidents = incidents: GET "/incidents", Details {} => Vec<Incident> [200: USUAL_MEANING];

    /// Add a restore to the history, as litefs-py restore does
    NoteRestore = note_restore: POST "/incidents/restores", Operator { body: Json<RestoreNote> }
        => Incident [200: "The new incident."];

    /// Have every node send a test message to each receiver
    TestNotify = test_notify: POST "/notify/test", Operator {}
        => Vec<TestDelivery> [200: "The outcomes, which may be failures."];

    /// What litefs-py doctor finds on this machine
    RunDoctor = doctor: GET "/doctor", Details {} => Vec<Check> [200: USUAL_MEANING];

    /// Whether the cluster can do without a member now
    CanStop = can_stop: GET "/members/{name}/can-stop", Details {
        name: String,
        /// The machine will lose its data, or will not come back.
        wipe: bool,
    } => StopCheck [200: "The answer, which may be no.", 404: "There is no such member."];

    /// The last restore that this node began
    GetLastRestore = last_restore: GET "/restore", Details {} => Option<RestoreStatus> [200: USUAL_MEANING];

    /// Restore a database, a file or a directory from the backup into the cluster
    Restore = restore: POST "/restore", Operator { timeout: Timeout, body: Json<RestoreRequest> } => RestoreStatus [
        200: "The restore is complete.",
        202: "The restore is still running. GET /restore reports its outcome.",
        409: "This node runs another restore.",
        412: "The restore has failed.",
    ];

    /// List what a path held at some time
    ListBackupContents = backup_contents: GET "/backup/contents", Operator, LongTimeLimit {
        /// A database, a file or a directory. The default is the whole mount.
        path: Option<String>,
        /// A time such as 2026-11-29T12:00:00Z or 10m, or the name of a restore point. The default is the newest state.
        at: Option<String>,
        /// Like `at`, but a time without a zone is in UTC.
        state: Option<String>,
    } => BackupContents [200: "The contents of the path.", 412: "The backup has nothing there, or cannot be read."];

    /// For litefs-py restore: list a directory of a backup target
    ListBackupDirectory = backup_directory: GET "/backup/directory", Operator {
        /// The file:// URL of one of the node's targets.
        target: String,
        /// A path in that target.
        name: String,
    } => Vec<String> [200: "The sorted names.", 412: UNREADABLE];

    /// For litefs-py restore: read a piece of a file of a backup target
    ReadBackupFile = backup_file: GET "/backup/file", Operator {
        /// The file:// URL of one of the node's targets.
        target: String,
        /// A path in that target.
        name: String,
        /// Where the piece begins.
        offset: u64,
        /// How long it may be.
        bytes: u64,
    } => FilePiece [
        200: "The bytes as they are stored. There are none at the end of the file.",
        410: "The backup has no such file.",
        412: UNREADABLE,
    ];
}

/// The answer with some bytes of a file.
pub struct FilePiece;

impl Body for FilePiece {
    const CONTENT: Content = Content::Other("application/octet-stream");
}

async fn nodes(_: ListNodes, context: Context) -> Outcome<Vec<ReportedNode>> {
    Ok(context.node.console.nodes().await)
}

async fn incidents(_: ListIncidents, context: Context) -> Outcome<Vec<Incident>> {
    Ok(context.node.console.incidents())
}

async fn note_restore(request: NoteRestore, context: Context) -> Outcome<Incident> {
    Ok(context.node.console.note_restore(request.body.0))
}

async fn test_notify(_: TestNotify, context: Context) -> Outcome<Vec<TestDelivery>> {
    Ok(context.node.console.test_notify().await)
}

async fn doctor(_: RunDoctor, context: Context) -> Outcome<Vec<Check>> {
    context.node.console.doctor().await.map_err(Rejection::unavailable)
}

async fn can_stop(CanStop { name, wipe }: CanStop, context: Context) -> Outcome<StopCheck> {
    let unknown =
        Rejection::new(StatusCode::NOT_FOUND, format!("there is no member named {name:?}"));
    context.node.console.can_stop(name, wipe).await.ok_or(unknown)
}

async fn last_restore(_: GetLastRestore, context: Context) -> Outcome<Option<RestoreStatus>> {
    Ok(context.node.console.last_restore())
}

async fn restore(request: Restore, context: Context) -> Outcome<Reply<RestoreStatus>> {
    match context.node.console.restore(request.body.0, request.timeout.0).await {
        Ok(RestoreStatus { failure: Some(why), .. }) => Err(Rejection::refused(why)),
        // The code is 202 if the timeout has passed and the restore goes on, and otherwise 200.
        Ok(status) => Ok(Reply::with_progress(status.is_under_way(), status)),
        Err(other_restore) => Err(Rejection::new(StatusCode::CONFLICT, other_restore)),
    }
}

async fn backup_contents(request: ListBackupContents, context: Context) -> Outcome<BackupContents> {
    let ListBackupContents { path, at, state } = request;
    context
        .node
        .console
        .backup_contents(ContentsRequest { path, at, state })
        .await
        .map_err(Rejection::refused)
}

async fn backup_directory(request: ListBackupDirectory, context: Context) -> Outcome<Vec<String>> {
    context
        .node
        .console
        .backup_directory(request.target, request.name)
        .await
        .map_err(Rejection::refused)
}

async fn backup_file(request: ReadBackupFile, context: Context) -> Outcome<Reply<FilePiece>> {
    let ReadBackupFile { target, name, offset, bytes } = request;
    let piece = context
        .node
        .console
        .backup_file(target, name, offset, bytes)
        .await
        .map_err(Rejection::refused)?;
    piece
        .map(Reply::raw)
        .ok_or_else(|| Rejection::new(StatusCode::GONE, "the backup has no such file"))
}
