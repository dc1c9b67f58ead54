//! The reports of all members, the history, test messages, the doctor's findings, and restores from the backup.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::Extension;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use serde::Deserialize;

use super::answer::error;
use super::request::{PathParams, QueryParams, TimeoutQuery, read, read_body};
use litefs_py_base::console::{
    Console, ContentsRequest, Incident, ReportedNode, RestoreNote, RestoreRequest, RestoreStatus,
    TestDelivery,
};

type Shared = Extension<Arc<dyn Console>>;

pub(super) async fn nodes(Extension(console): Shared) -> Json<Vec<ReportedNode>> {
    Json(console.nodes().await)
}

pub(super) async fn incidents(Extension(console): Shared) -> Json<Vec<Incident>> {
    Json(console.incidents())
}

pub(super) async fn note_restore(Extension(console): Shared, body: Body) -> Response {
    match read_body::<Option<RestoreNote>>(body).await {
        Ok(Some(note)) => Json(console.note_restore(note)).into_response(),
        Ok(None) => error(StatusCode::BAD_REQUEST, "the body names no path"),
        Err((code, why)) => error(code, &why),
    }
}

pub(super) async fn test_notify(Extension(console): Shared) -> Json<Vec<TestDelivery>> {
    Json(console.test_notify().await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct StopQuery {
    #[serde(default)]
    wipe: bool,
}

/// `GET /members/n3/can-stop?wipe=true`.
pub(super) async fn can_stop(
    Extension(console): Shared,
    PathParams(name): PathParams<String>,
    QueryParams(query): QueryParams<StopQuery>,
) -> Response {
    match console.can_stop(name.clone(), query.wipe).await {
        Some(check) => Json(check).into_response(),
        None => error(StatusCode::NOT_FOUND, &format!("there is no member named {name:?}")),
    }
}

pub(super) async fn doctor(Extension(console): Shared) -> Response {
    match console.doctor().await {
        Ok(checks) => Json(checks).into_response(),
        Err(why) => error(StatusCode::SERVICE_UNAVAILABLE, &why.to_string()),
    }
}

/// `POST /restore` with `{"database": "app.db", "at": "…"}`: 200 done, 202 under way, 409 another one is, 412 failed.
pub(super) async fn restore(
    Extension(console): Shared,
    QueryParams(query): QueryParams<TimeoutQuery>,
    body: Body,
) -> Response {
    let (timeout, request) = match read::<Option<RestoreRequest>>(&query, body).await {
        Ok((timeout, Some(request))) => (timeout, request),
        Ok((_, None)) => return error(StatusCode::BAD_REQUEST, "the body names no database"),
        Err((code, why)) => return error(code, &why),
    };
    match console.restore(request, timeout).await {
        Ok(RestoreStatus { failure: Some(why), .. }) => {
            error(StatusCode::PRECONDITION_FAILED, &why)
        }
        Ok(status) if status.is_under_way() => (StatusCode::ACCEPTED, Json(status)).into_response(),
        Ok(status) => Json(status).into_response(),
        Err(other) => error(StatusCode::CONFLICT, &other.to_string()),
    }
}

/// `GET /backup/contents?path=shop&at=1h`: 412 if the backup has nothing there, or cannot be read.
pub(super) async fn backup_contents(
    Extension(console): Shared,
    QueryParams(request): QueryParams<ContentsRequest>,
) -> Response {
    match console.backup_contents(request).await {
        Ok(contents) => Json(contents).into_response(),
        Err(why) => error(StatusCode::PRECONDITION_FAILED, &why.to_string()),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DirectoryQuery {
    target: String,
    name: String,
}

/// `GET /backup/directory?target=file:///mnt/backup&name=.catalog`.
pub(super) async fn backup_directory(
    Extension(console): Shared,
    QueryParams(DirectoryQuery { target, name }): QueryParams<DirectoryQuery>,
) -> Response {
    match console.backup_directory(target, name).await {
        Ok(names) => Json(names).into_response(),
        Err(why) => error(StatusCode::PRECONDITION_FAILED, &why.to_string()),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct FileQuery {
    target: String,
    name: String,
    offset: u64,
    bytes: u64,
}

/// `GET /backup/file?target=file:///mnt/backup&name=.catalog/head&offset=0&bytes=4096`.
pub(super) async fn backup_file(
    Extension(console): Shared,
    QueryParams(FileQuery { target, name, offset, bytes }): QueryParams<FileQuery>,
) -> Response {
    match console.backup_file(target, name, offset, bytes).await {
        Ok(Some(piece)) => piece.into_response(),
        Ok(None) => error(StatusCode::GONE, "the backup has no such file"),
        Err(why) => error(StatusCode::PRECONDITION_FAILED, &why.to_string()),
    }
}

pub(super) async fn last_restore(Extension(console): Shared) -> Json<Option<RestoreStatus>> {
    Json(console.last_restore())
}
