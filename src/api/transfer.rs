//! Imports and exports databases, and gives access to those that were set aside.
//!
//! ```text
//! POST /databases/NAME/import               {"bytes": N, "sha256": "…"}: begin, or continue
//! PUT  /databases/NAME/import/UPLOAD?offset=K   the next piece, at most 8 MiB
//! POST /databases/NAME/import/UPLOAD        all pieces are sent: 200 imported, 202 not finished, ask again
//! DELETE /databases/NAME/import/UPLOAD      removes the pieces sent so far
//! GET  /databases/NAME/export               the file after a barrier, unless ?stale=true; its position in a header
//! GET  /diverged                            what was set aside on this node
//! GET  /diverged/ID/export?database=NAME    a database of it
//! DELETE /diverged/ID                       removes it for good
//! ```
//! bounded-answer: each request carries a piece of bounded size. Only an export is as long as the
//! database: it is cut off when nobody takes it for a while.

use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::{Body, to_bytes};
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::answer::error;
use super::request::{PathParams, QueryParams, Refusal, TimeoutQuery, read_body, read_timeout};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::Engine;
use litefs_py_base::transfer::{
    Export, FilePermissions, PIECE_MAX, TransferError, Upload, UploadId,
};

/// The header with the position of an export.
pub const POSITION: &str = "litefs-position";

/// How long a piece may take to arrive: 8 MiB over a slow line. Tests wait less.
const PIECE_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 60 });

/// How long a client may stall during an export. The database's WAL cannot be reset until the export ends.
const STALL_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 30 });

/// Some bytes of a file.
type Part = io::Result<Bytes>;

/// How many bytes of an export are read at once, and how many such parts ahead of the client.
const PART_BYTES: usize = 256 << 10;
const PARTS_AHEAD: usize = 4;

/// Whether a GET may take longer than others.
pub(super) fn is_long(path: &str) -> bool {
    path.ends_with("/export")
}

#[derive(Debug, Default, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct BeginBody {
    bytes: u64,
    sha256: String,
    /// The database's owner and mode. The default is those of the mount's settings. LiteFS ignores this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    permissions: Option<FilePermissions>,
}

pub(super) async fn begin(
    State(engine): State<Arc<dyn Engine>>,
    PathParams(name): PathParams<String>,
    body: Body,
) -> Response {
    let asked = read_body::<BeginBody>(body).await;
    let upload = asked.and_then(|BeginBody { bytes, sha256, permissions }| {
        let database = database(name)?;
        Ok(Upload { database, bytes, sha256, permissions })
    });
    match upload {
        Ok(upload) => answer(engine.begin_upload(upload).await),
        Err((code, why)) => error(code, &why),
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PieceQuery {
    /// The offset of the piece in the file.
    offset: u64,
}

pub(super) async fn piece(
    State(engine): State<Arc<dyn Engine>>,
    PathParams((_, upload)): PathParams<(String, UploadId)>,
    QueryParams(query): QueryParams<PieceQuery>,
    body: Body,
) -> Response {
    match tokio::time::timeout(PIECE_TIMEOUT, to_bytes(body, PIECE_MAX)).await {
        Ok(Ok(piece)) => answer(engine.upload_piece(upload, query.offset, piece).await),
        Ok(Err(_)) => {
            let why = format!("the piece is longer than {PIECE_MAX} bytes, or broke off");
            error(StatusCode::PAYLOAD_TOO_LARGE, &why)
        }
        Err(_) => error(StatusCode::REQUEST_TIMEOUT, "the piece did not arrive in time"),
    }
}

/// An import that is still running.
#[derive(Serialize, JsonSchema)]
pub(super) struct AtWork {
    state: &'static str,
}

pub(super) async fn finish(
    State(engine): State<Arc<dyn Engine>>,
    PathParams((_, upload)): PathParams<(String, UploadId)>,
    QueryParams(query): QueryParams<TimeoutQuery>,
) -> Response {
    let timeout = match query.read() {
        Ok(timeout) => timeout,
        Err((code, why)) => return error(code, &why),
    };
    match engine.finish_upload(upload, timeout).await {
        Ok(Some(imported)) => Json(imported).into_response(),
        Ok(None) => (StatusCode::ACCEPTED, Json(AtWork { state: "importing" })).into_response(),
        Err(why) => refused(&why),
    }
}

pub(super) async fn forget(
    State(engine): State<Arc<dyn Engine>>,
    PathParams((_, upload)): PathParams<(String, UploadId)>,
) -> Response {
    answer(engine.drop_upload(upload).await)
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct ExportQuery {
    timeout: Option<String>,
    /// Whether to skip the barrier.
    #[serde(default)]
    stale: bool,
}

pub(super) async fn export(
    State(engine): State<Arc<dyn Engine>>,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<ExportQuery>,
) -> Response {
    let asked = database(name).and_then(|name| Ok((name, read_timeout(query.timeout.as_deref())?)));
    let (name, timeout) = match asked {
        Ok(asked) => asked,
        Err((code, why)) => return error(code, &why),
    };
    let began = Instant::now();
    if !query.stale
        && let Err(why) = engine.barrier_of(name.clone(), timeout).await
    {
        let why = format!(
            "this node may lack the latest commits of {name}: {why}; ask another node, or export what this one has \
             with --stale (stale=true in the API)"
        );
        return error(StatusCode::SERVICE_UNAVAILABLE, &why);
    }
    match engine.export(name, timeout.saturating_sub(began.elapsed())).await {
        Ok(export) => streamed(export),
        Err(why) => refused(&why),
    }
}

pub(super) async fn diverged(State(engine): State<Arc<dyn Engine>>) -> Response {
    answer(engine.diverged().await)
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DivergedQuery {
    /// The database to export, if there are several under this id.
    database: Option<DatabaseName>,
}

pub(super) async fn export_diverged(
    State(engine): State<Arc<dyn Engine>>,
    PathParams(id): PathParams<String>,
    QueryParams(query): QueryParams<DivergedQuery>,
) -> Response {
    match engine.export_diverged(id, query.database).await {
        Ok(export) => streamed(export),
        Err(why) => refused(&why),
    }
}

pub(super) async fn drop_diverged(
    State(engine): State<Arc<dyn Engine>>,
    PathParams(id): PathParams<String>,
) -> Response {
    answer(engine.drop_diverged(id).await)
}

/// Sends the file as fast as the client takes it. If it cannot be read to its end, the connection breaks before
/// the announced length, so that the client does not take the part for the whole.
fn streamed(export: Export) -> Response {
    let Export { position, bytes, file } = export;
    let (read, ready) = mpsc::channel(PARTS_AHEAD);
    tokio::task::spawn_blocking(move || read_all(file, &read));
    let (give, parts) = mpsc::channel(1);
    tokio::spawn(forward_parts(ready, give));
    let parts = futures::stream::unfold(parts, async |mut parts| {
        parts.recv().await.map(|part| (part, parts))
    });
    let mut response = Response::new(Body::from_stream(parts));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static("application/vnd.sqlite3"));
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(bytes));
    let position = position.map(|position| HeaderValue::from_str(&position.to_string()));
    if let Some(Ok(position)) = position {
        headers.insert(POSITION, position);
    }
    response
}

/// Reads the file on a thread of its own, until its end or until the client is gone. The last part is sent after the file
/// is closed, so an export that the client has whole no longer keeps a checkpoint from running (Rule 21).
fn read_all(mut file: Box<dyn Read + Send>, read: &mpsc::Sender<Part>) {
    let mut last = None;
    loop {
        let mut run = Vec::with_capacity(PART_BYTES);
        let part = match Read::take(&mut *file, PART_BYTES as u64).read_to_end(&mut run) {
            Ok(0) => break,
            Ok(_) => Ok(Bytes::from(run)),
            Err(error) => {
                tracing::error!(%error, "an export cannot be read to its end");
                Err(error)
            }
        };
        let failed = part.is_err();
        if last.replace(part).is_some_and(|part| read.blocking_send(part).is_err()) || failed {
            break;
        }
    }
    drop(file);
    if let Some(part) = last {
        // The client may be gone.
        let _ = read.blocking_send(part);
    }
}

/// Forwards the parts that were read, and gives up when the client stalls.
async fn forward_parts(mut ready: mpsc::Receiver<Part>, give: mpsc::Sender<Part>) {
    while let Some(part) = ready.recv().await {
        if !matches!(tokio::time::timeout(STALL_TIMEOUT, give.send(part)).await, Ok(Ok(()))) {
            return;
        }
    }
}

fn database(name: String) -> Result<DatabaseName, Refusal> {
    DatabaseName::of_path(name).map_err(|why| (StatusCode::BAD_REQUEST, why.to_string()))
}

fn answer<T: Serialize>(result: Result<T, TransferError>) -> Response {
    match result {
        Ok(value) => Json(value).into_response(),
        Err(why) => refused(&why),
    }
}

fn refused(why: &TransferError) -> Response {
    let code = match why {
        TransferError::BadName(_) => StatusCode::BAD_REQUEST,
        TransferError::Missing(_) => StatusCode::NOT_FOUND,
        TransferError::Exists(_) => StatusCode::CONFLICT,
        TransferError::OutOfStep(_) => StatusCode::PRECONDITION_FAILED,
        TransferError::Unfit(_) => StatusCode::UNPROCESSABLE_ENTITY,
        TransferError::NoSpace(_) => StatusCode::INSUFFICIENT_STORAGE,
        TransferError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
    };
    error(code, &why.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fails the test if it is closed after both of its parts were sent.
    struct TwoParts(io::Take<io::Repeat>, mpsc::Sender<Part>);

    impl Read for TwoParts {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            self.0.read(buffer)
        }
    }

    impl Drop for TwoParts {
        fn drop(&mut self) {
            assert_eq!(self.1.capacity(), 1);
        }
    }

    #[test]
    fn an_export_is_closed_before_its_last_part_is_sent() {
        let (read, ready) = mpsc::channel(2);
        let file = TwoParts(io::repeat(7).take(PART_BYTES as u64 + 1), read.clone());
        read_all(Box::new(file), &read);
        assert_eq!(ready.len(), 2);
    }
}
