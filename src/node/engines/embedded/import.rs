//! Makes a database of an upload, together with its entry in the tree.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;

use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::{FilePermissions, Imported, TransferError, Upload, UploadId};
use litefs_py_commit::{AllDatabases, Intake};
use litefs_py_files::{Files, Permissions};

/// Turns a complete upload into a database. If the upload names permissions, it first creates the database's entry in the
/// tree with them.
pub(super) struct TreeIntake {
    pub databases: Arc<AllDatabases>,
    pub files: Arc<Files>,
}

impl Intake for TreeIntake {
    fn must_be_free(&self, name: &DatabaseName) -> Result<(), TransferError> {
        self.databases.must_be_free(name)
    }

    fn take_in(
        self: Arc<Self>,
        id: UploadId,
        upload: Upload,
        data: PathBuf,
    ) -> BoxFuture<'static, Result<Imported, TransferError>> {
        Box::pin(async move {
            let entries = &self.files.database_entries;
            let name = upload.database.clone();
            let mut new_entry = None;
            if let Some(FilePermissions { mode, uid, gid }) = upload.permissions {
                let permissions = Permissions { mode: libc::S_IFREG | mode & 0o666, uid, gid };
                new_entry = entries.prepare_import(&name, permissions).await.map_err(|error| {
                    TransferError::Unavailable(format!("cannot create {name}: {error}"))
                })?;
            }
            let imported = Arc::clone(&self.databases).take_in(id, upload, data).await;
            // An import that is only unavailable may still be committed, and needs its entry then.
            if !matches!(imported, Ok(_) | Err(TransferError::Unavailable(_)))
                && let Some(entry) = new_entry
                && let Err(error) = entries.abandon_import(&name, entry).await
            {
                tracing::warn!(database = %name, %error, "a failed import has left an empty file");
            }
            imported
        })
    }
}
