//! The HTTP requests that import and export databases.
//!
//! An import begins an upload, sends its pieces in order, and then finishes it, so each request has a bounded size. An
//! export is one response as long as the database, and is cut off if the client stalls. Its *position* is the number
//! and the checksum of its last transaction. *Diverged* databases are those that the node has set aside instead of
//! overwriting them, because their transactions are not part of the cluster's history.

use std::io::{self, Read};
use std::time::Duration;

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::Instant;

use crate::context::{Context, Outcome, Rejection, Reply};
use crate::field::Timeout;
use crate::request::{Body, Content, requests};
use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::{
    Diverged, Export, FilePermissions, Imported, TransferError, Upload, UploadId, Uploaded,
};

/// The header with the position of an export.
pub const POSITION: &str = "litefs-position";

/// How long a client may stall during an export. The database's WAL cannot be reset until the export ends.
const STALL_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 2 } else { 30 });

/// Some bytes of a file.
type Part = io::Result<Bytes>;

/// How many bytes of an export are read at once, and how many such parts ahead of the client.
const PART_BYTES: usize = 256 << 10;
const PARTS_AHEAD: usize = 4;

const SQLITE_TYPE: &str = "application/vnd.sqlite3";
const EXPORTED: &str = "The SQLite file. The header litefs-position has its position.";

/// The errors of imports and exports.
const ERRORS: [(u16, &str); 6] = [
    (404, "There is no such database or upload."),
    (409, "The name is taken; nothing was changed."),
    (412, "The piece does not begin where the previous one ended."),
    (422, "The upload is not a valid database, or its hash is not the announced one."),
    (503, "The request is not possible at the moment. Retry later."),
    (507, "The node's disk is full."),
];

// The macro generates a struct and a route from each declaration, and its doc comments go into the OpenAPI document:
//     Struct = handler: METHOD "/path", Access { parameters } => AnswerType [status: "meaning"] + SHARED_STATUSES;
// `Operator` access needs a token or the Unix socket, and `Details` is also open to root on a loopback address.
// `LongTimeLimit` is for a slow `GET`.
requests! {
    /// Begin an upload of a database, or resume one with the same content
    BeginImport = begin_import: POST "/databases/{name}/import", Operator { name: DatabaseName, body: Json<BeginBody> }
        => Uploaded [200: "The upload. Its field received is the offset of the next piece."] + ERRORS;

    /// Upload the next piece, of at most 8 MiB
    ImportPiece = import_piece: PUT "/databases/{name}/import/{upload}", Operator {
        name: DatabaseName,
        upload: UploadId,
        /// The offset of the piece in the file.
        offset: u64,
        body: Bytes,
    } => Uploaded [200: "The piece was received."] + ERRORS;

    /// Check a complete upload, and create the database on all nodes
    FinishImport = finish_import: POST "/databases/{name}/import/{upload}", Operator {
        name: DatabaseName, upload: UploadId, timeout: Timeout,
    } => Imported [
        200: "The database was imported.",
        202: "The import is still running. Repeat the request." => AtWork,
    ] + ERRORS;

    /// Discard an upload
    ForgetImport = forget_import: DELETE "/databases/{name}/import/{upload}", Operator { name: DatabaseName, upload: UploadId }
        => Uploaded [200: "The upload was discarded."] + ERRORS;

    /// Export a database as an SQLite file, as of one position
    ExportDatabase = export: GET "/databases/{name}/export", Operator, LongTimeLimit {
        name: DatabaseName,
        timeout: Timeout,
        /// Export what this node has, even without a quorum. By default, the node first waits for all earlier
        /// commits, and answers 503 if it cannot.
        stale: bool,
    } => SqliteFile [200: EXPORTED] + ERRORS;

    /// The databases that were set aside on this node
    ListDiverged = diverged: GET "/diverged", Details {} => Vec<Diverged> [200: "The sets of databases."];

    /// Export a database that was set aside
    ExportDiverged = export_diverged: GET "/diverged/{id}/export", Operator, LongTimeLimit {
        id: String,
        /// The database to export, if there are several under this id.
        database: Option<DatabaseName>,
    } => SqliteFile [200: EXPORTED] + ERRORS;

    /// Permanently delete databases that were set aside
    DropDiverged = drop_diverged: DELETE "/diverged/{id}", Operator { id: String }
        => Diverged [200: "The databases were deleted."] + ERRORS;
}

// The body that begins an import. It announces the size and the hash of the whole file.
#[derive(Clone, Deserialize, Serialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct BeginBody {
    pub bytes: u64,
    pub sha256: String,
    /// The database's owner and mode. The default is those of the mount's settings. LiteFS ignores this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Option<FilePermissions>,
}

/// An import that is still running.
#[derive(Serialize, JsonSchema)]
struct AtWork {
    state: &'static str,
}

/// The answer with a whole database.
pub struct SqliteFile;

impl Body for SqliteFile {
    const CONTENT: Content = Content::Other(SQLITE_TYPE);
}

async fn begin_import(request: BeginImport, context: Context) -> Outcome<Uploaded> {
    let Json(BeginBody { bytes, sha256, permissions }) = request.body;
    Ok(context
        .node
        .engine
        .begin_upload(Upload { database: request.name, bytes, sha256, permissions })
        .await?)
}

async fn import_piece(request: ImportPiece, context: Context) -> Outcome<Uploaded> {
    Ok(context.node.engine.upload_piece(request.upload, request.offset, request.body).await?)
}

async fn finish_import(request: FinishImport, context: Context) -> Outcome<Reply<Imported>> {
    Ok(match context.node.engine.finish_upload(request.upload, request.timeout.0).await? {
        Some(imported) => imported.into(),
        None => Reply::raw((StatusCode::ACCEPTED, Json(AtWork { state: "importing" }))),
    })
}

async fn forget_import(request: ForgetImport, context: Context) -> Outcome<Uploaded> {
    Ok(context.node.engine.drop_upload(request.upload).await?)
}

async fn export(
    request: ExportDatabase,
    Context { node, .. }: Context,
) -> Outcome<Reply<SqliteFile>> {
    let ExportDatabase { name, timeout: Timeout(timeout), stale } = request;
    let began = Instant::now();
    // Unless stale data will do, first wait until this node has applied all commits of the database.
    if !stale && let Err(why) = node.engine.barrier_of(name.clone(), timeout).await {
        return Err(Rejection::unavailable(format!(
            "this node may lack the latest commits of {name}: {why}; ask another node, or export what this one has \
             with --stale (stale=true in the API)"
        )));
    }
    Ok(streamed(node.engine.export(name, timeout.saturating_sub(began.elapsed())).await?))
}

async fn diverged(_: ListDiverged, context: Context) -> Outcome<Vec<Diverged>> {
    Ok(context.node.engine.diverged().await?)
}

async fn export_diverged(request: ExportDiverged, context: Context) -> Outcome<Reply<SqliteFile>> {
    Ok(streamed(context.node.engine.export_diverged(request.id, request.database).await?))
}

async fn drop_diverged(request: DropDiverged, context: Context) -> Outcome<Diverged> {
    Ok(context.node.engine.drop_diverged(request.id).await?)
}

/// Sends the file as fast as the client takes it. If it cannot be read to its end, the connection breaks before
/// the announced length, so that the client does not take the part for the whole.
///
/// The parts go through two channels: from the blocking [`read_all`] to [`forward_parts`], and from there to the
/// response's body. The task in the middle exists to apply [`STALL_TIMEOUT`], which a blocking send cannot do.
fn streamed(export: Export) -> Reply<SqliteFile> {
    let Export { position, bytes, file } = export;
    let (to_forwarder, from_reader) = mpsc::channel(PARTS_AHEAD);
    tokio::task::spawn_blocking(move || read_all(file, &to_forwarder));
    let (to_body, parts) = mpsc::channel(1);
    tokio::spawn(forward_parts(from_reader, to_body));
    let parts = futures::stream::unfold(parts, async |mut parts| {
        parts.recv().await.map(|part| (part, parts))
    });
    let mut response = Response::new(axum::body::Body::from_stream(parts));
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(SQLITE_TYPE));
    headers.insert(header::CONTENT_LENGTH, HeaderValue::from(bytes));
    let position = position.map(|position| HeaderValue::from_str(&position.to_string()));
    if let Some(Ok(position)) = position {
        headers.insert(POSITION, position);
    }
    Reply::raw(response)
}

/// Reads the file and sends its parts, until its end, an error, or until the client is gone. This blocks.
///
/// While the export is open, an application's checkpoints of the database fail. That must be over once the client has
/// the whole file. So each part is held back until the next one has been read, and the last is sent after the close.
fn read_all(mut file: Box<dyn Read + Send>, to_forwarder: &mpsc::Sender<Part>) {
    let mut held_back = None;
    loop {
        let mut buffer = Vec::with_capacity(PART_BYTES);
        let part = match Read::take(&mut *file, PART_BYTES as u64).read_to_end(&mut buffer) {
            Ok(0) => break,
            Ok(_) => Ok(Bytes::from(buffer)),
            Err(error) => {
                tracing::error!(%error, "an export cannot be read to its end");
                Err(error)
            }
        };
        let has_read_failed = part.is_err();
        let is_client_gone = match held_back.replace(part) {
            Some(previous) => to_forwarder.blocking_send(previous).is_err(),
            None => false,
        };
        if is_client_gone || has_read_failed {
            break;
        }
    }
    drop(file);
    if let Some(part) = held_back {
        // The client may be gone.
        let _ = to_forwarder.blocking_send(part);
    }
}

/// Forwards the parts that were read, until the client stalls or leaves. Returning drops `from_reader`, which makes
/// [`read_all`] close the file.
async fn forward_parts(mut from_reader: mpsc::Receiver<Part>, to_body: mpsc::Sender<Part>) {
    while let Some(part) = from_reader.recv().await {
        if !matches!(tokio::time::timeout(STALL_TIMEOUT, to_body.send(part)).await, Ok(Ok(()))) {
            return;
        }
    }
}

impl From<TransferError> for Rejection {
    fn from(why: TransferError) -> Self {
        let code = match why {
            TransferError::BadName(_) => StatusCode::BAD_REQUEST,
            TransferError::Missing(_) => StatusCode::NOT_FOUND,
            TransferError::Exists(_) => StatusCode::CONFLICT,
            TransferError::OutOfStep(_) => StatusCode::PRECONDITION_FAILED,
            TransferError::Unfit(_) => StatusCode::UNPROCESSABLE_ENTITY,
            TransferError::NoSpace(_) => StatusCode::INSUFFICIENT_STORAGE,
            TransferError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(code, why)
    }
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
