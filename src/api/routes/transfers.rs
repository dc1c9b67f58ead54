//! The routes for imports, exports, and databases that were set aside.

use super::parameter::Parameter;
use super::route::{Content, Route};
use crate::access::Access;
use crate::transfer::{self, AtWork, BeginBody};
use litefs_py_base::transfer::{Diverged, Imported, Uploaded};

pub fn routes() -> Vec<Route> {
    let list = Route::get("/diverged", transfer::diverged)
        .named("diverged", "The databases that were set aside on this node")
        .access(Access::Details)
        .answer::<Vec<Diverged>>(200, "The sets of databases.");
    let upload = "/databases/{name}/import/{upload}";
    let offset = Parameter::number("offset", "The offset of the piece in the file.").required();
    let database = "The database to export, if there are several under this id.";
    let stale = "Export what this node has, even without a quorum. By default, the node first waits for all earlier \
                 commits, and answers 503 if it cannot.";
    let exported = "The SQLite file. The header litefs-position has its position.";
    let file = Content::Other("application/vnd.sqlite3");
    let transfers = [
        Route::post("/databases/{name}/import", transfer::begin)
            .named(
                "begin_import",
                "Begin an upload of a database, or resume one with the same content",
            )
            .body::<BeginBody>()
            .answer::<Uploaded>(
                200,
                "The upload. Its field received is the offset of the next piece.",
            ),
        Route::put(upload, transfer::piece)
            .named("import_piece", "Upload the next piece, of at most 8 MiB")
            .parameter(offset)
            .answer::<Uploaded>(200, "The piece was received."),
        Route::post(upload, transfer::finish)
            .named("finish_import", "Check a complete upload, and create the database on all nodes")
            .parameter(Parameter::timeout())
            .answer::<Imported>(200, "The database was imported.")
            .answer::<AtWork>(202, "The import is still running. Repeat the request."),
        Route::delete(upload, transfer::forget)
            .named("forget_import", "Discard an upload")
            .answer::<Uploaded>(200, "The upload was discarded."),
        Route::get("/databases/{name}/export", transfer::export)
            .named("export", "Export a database as an SQLite file, as of one position")
            .parameter(Parameter::timeout())
            .parameter(Parameter::flag("stale", stale))
            .answer_with(200, exported, file),
        Route::get("/diverged/{id}/export", transfer::export_diverged)
            .named("export_diverged", "Export a database that was set aside")
            .parameter(Parameter::text("database", database))
            .answer_with(200, exported, file),
        Route::delete("/diverged/{id}", transfer::drop_diverged)
            .named("drop_diverged", "Permanently delete databases that were set aside")
            .answer::<Diverged>(200, "The databases were deleted."),
    ];
    [list].into_iter().chain(transfers.map(with_transfer_errors)).collect()
}

fn with_transfer_errors(route: Route) -> Route {
    route
        .error(404, "There is no such database or upload.")
        .error(409, "The name is taken; nothing was changed.")
        .error(412, "The piece does not begin where the previous one ended.")
        .error(422, "The upload is not a valid database, or its hash is not the announced one.")
        .error(503, "The request is not possible at the moment. Retry later.")
        .error(507, "The node's disk is full.")
}
