//! Describes imports, exports, and databases that were set aside.

use serde_json::{Value, json};

use super::operation::{Operation, Paths, path_parameters, timeout};
use crate::access::Access;
use crate::answer::ErrorBody;
use crate::transfer::{AtWork, BeginBody};
use litefs_py_base::transfer::{Diverged, Imported, Uploaded};

pub fn describe(paths: &mut Paths) {
    let diverged = paths.schema::<Diverged>();
    let list = json!({"type": "array", "items": diverged});
    add(
        paths,
        "get",
        "/diverged",
        "diverged",
        "The databases that were set aside on this node",
        Access::Read,
        Details {
            successes: vec![(200, "The sets of databases.", Some(list))],
            ..Details::default()
        },
    );
    let begin = paths.schema::<BeginBody>();
    let uploaded = paths.schema::<Uploaded>();
    add(
        paths,
        "post",
        "/databases/{name}/import",
        "begin_import",
        "Begin an upload of a database, or resume one with the same content",
        Access::Change,
        Details {
            body: Some(begin),
            successes: vec![(
                200,
                "The upload. Its field received is the offset of the next piece.",
                Some(uploaded.clone()),
            )],
            ..Details::default()
        },
    );
    let upload = "/databases/{name}/import/{upload}";
    let offset = json!({
        "name": "offset", "in": "query", "required": true,
        "description": "The offset of the piece in the file.",
        "schema": {"type": "integer", "minimum": 0},
    });
    add(
        paths,
        "put",
        upload,
        "import_piece",
        "Upload the next piece, of at most 8 MiB",
        Access::Change,
        Details {
            parameters: vec![offset],
            successes: vec![(200, "The piece was received.", Some(uploaded.clone()))],
            ..Details::default()
        },
    );
    let done = paths.schema::<Imported>();
    let at_work = paths.schema::<AtWork>();
    let summary = "Check a complete upload, and create the database on all nodes";
    add(
        paths,
        "post",
        upload,
        "finish_import",
        summary,
        Access::Change,
        Details {
            parameters: vec![timeout()],
            successes: vec![
                (200, "The database was imported.", Some(done)),
                (202, "The import is still running. Repeat the request.", Some(at_work)),
            ],
            ..Details::default()
        },
    );
    add(
        paths,
        "delete",
        upload,
        "forget_import",
        "Discard an upload",
        Access::Change,
        Details {
            successes: vec![(200, "The upload was discarded.", Some(uploaded))],
            ..Details::default()
        },
    );
    exports(paths);
}

fn exports(paths: &mut Paths) {
    let file = json!({"text": "application/vnd.sqlite3"});
    let exported = |parameters| Details {
        parameters,
        successes: vec![(
            200,
            "The SQLite file. The header litefs-position has its position.",
            Some(file.clone()),
        )],
        ..Details::default()
    };
    let path = "/databases/{name}/export";
    let summary = "Export a database as an SQLite file, as of one position";
    add(paths, "get", path, "export", summary, Access::Change, exported(vec![timeout()]));
    let which = json!({
        "name": "database", "in": "query", "required": false,
        "description": "The database to export, if there are several under this id.",
        "schema": {"type": "string"},
    });
    let path = "/diverged/{id}/export";
    let summary = "Export a database that was set aside";
    add(paths, "get", path, "export_diverged", summary, Access::Change, exported(vec![which]));
    let diverged = paths.schema::<Diverged>();
    let summary = "Permanently delete databases that were set aside";
    add(
        paths,
        "delete",
        "/diverged/{id}",
        "drop_diverged",
        summary,
        Access::Change,
        Details {
            successes: vec![(200, "The databases were deleted.", Some(diverged))],
            ..Details::default()
        },
    );
}

#[derive(Default)]
struct Details {
    parameters: Vec<Value>,
    body: Option<Value>,
    successes: Vec<(u16, &'static str, Option<Value>)>,
}

fn add(
    paths: &mut Paths,
    method: &'static str,
    path: &'static str,
    id: &str,
    summary: &'static str,
    access: Access,
    details: Details,
) {
    let error = paths.schema::<ErrorBody<'static>>();
    let refusals = [
        (404, "There is no such database or upload."),
        (409, "The name is taken; nothing was changed."),
        (412, "The piece does not begin where the previous one ended."),
        (422, "The upload is not a valid database, or its hash is not the announced one."),
        (503, "The request is not possible at the moment. Retry later."),
        (507, "The node's disk is full."),
    ];
    let refused = refusals.map(|(code, why)| (code, why, Some(error.clone())));
    let answers = if path == "/diverged" {
        details.successes
    } else {
        details.successes.into_iter().chain(refused).collect()
    };
    paths.add(Operation {
        path,
        method,
        id: id.to_owned(),
        summary,
        access,
        parameters: path_parameters(path).into_iter().chain(details.parameters).collect(),
        body: details.body,
        answers,
    });
}
