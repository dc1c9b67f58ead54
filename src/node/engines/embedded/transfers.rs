//! Imports and exports databases for the HTTP API, with the embedded engine.
//!
//! An import arrives in pieces, which [`litefs_py_commit::Uploads`] collects in a file. A database also needs a place
//! in the *tree*, the internal database that stores the mount's directories and ordinary files. The content of large
//! files is in *blocks* beside the tree. *Diverged* databases are those that the node has set aside, because their
//! transactions are not part of the cluster's history.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::engine::EmbeddedEngine;
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::BoxedFuture;
use litefs_py_base::transfer::{
    Diverged, Export, FilePermissions, Imported, TransferError, Transfers, Upload, UploadId,
    Uploaded,
};
use litefs_py_commit::{AllDatabases, UploadImporter};
use litefs_py_files::{Files, Permissions};

impl Transfers for EmbeddedEngine {
    fn begin_upload(&self, upload: Upload) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        let uploads = Arc::clone(&self.uploads);
        let files = self.files.clone();
        Box::pin(blocking(move || {
            check_place(files.as_deref(), &upload.database).and_then(|()| uploads.begin(&upload))
        }))
    }

    fn upload_piece(
        &self,
        id: UploadId,
        offset: u64,
        piece: Bytes,
    ) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        let uploads = Arc::clone(&self.uploads);
        Box::pin(blocking(move || uploads.write_piece(&id, offset, &piece)))
    }

    /// Imports the complete upload. Once that is done, this also waits until programs on this node can open the new
    /// database by its path, so that a client can use it at once.
    fn finish_upload(
        &self,
        id: UploadId,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Option<Imported>, TransferError>> {
        Box::pin(async move {
            let imported = self.uploads.finish(id, timeout).await?;
            if let (Some(files), Some(done)) = (self.files.clone(), &imported) {
                let name = done.database.clone();
                // Create the directories in the database's path. If this fails, the leader does it within seconds.
                let moved_files = Arc::clone(&files);
                let moved_name = name.clone();
                let _ = tokio::task::spawn_blocking(move || {
                    moved_files.database_entries.make_directory_of(&moved_name)
                })
                .await;
                // The kernel may have cached the path as missing.
                files.cache.until_name_is_seen(name.as_str().as_bytes()).await;
            }
            Ok(imported)
        })
    }

    fn drop_upload(&self, id: UploadId) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        let uploads = Arc::clone(&self.uploads);
        Box::pin(blocking(move || uploads.forget(&id)))
    }

    fn export(
        &self,
        database: DatabaseName,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Export, TransferError>> {
        if database.is_tree()
            && let Some(files) = &self.files
        {
            // The exported tree refers to blocks. They must not be deleted as unused before the client has read them too.
            files.retention.hold_for_export();
        }
        let databases = Arc::clone(&self.context.databases);
        let uploads = Arc::clone(&self.uploads);
        Box::pin(blocking(move || databases.export(&database, uploads.directory(), timeout)))
    }

    fn diverged(&self) -> BoxedFuture<'_, Result<Vec<Diverged>, TransferError>> {
        let databases = Arc::clone(&self.context.databases);
        Box::pin(blocking(move || databases.diverged_data().list()))
    }

    fn export_diverged(
        &self,
        id: String,
        database: Option<DatabaseName>,
    ) -> BoxedFuture<'_, Result<Export, TransferError>> {
        let databases = Arc::clone(&self.context.databases);
        Box::pin(blocking(move || databases.diverged_data().export(&id, database.as_ref())))
    }

    /// Deletes diverged data, after rescuing those of its blocks that the cluster's files still use.
    fn drop_diverged(&self, id: String) -> BoxedFuture<'_, Result<Diverged, TransferError>> {
        let databases = Arc::clone(&self.context.databases);
        Box::pin(async move {
            if let Some(files) = &self.files {
                files.retention.adopt_blocks(id.clone()).await.map_err(|error| {
                    TransferError::Unavailable(format!(
                        "{id} may have the last copy of a large file, and was not deleted: {error}"
                    ))
                })?;
            }
            blocking(move || databases.diverged_data().remove(&id)).await
        })
    }
}

/// Fails if a file or a directory keeps the mount from showing a database of this name.
fn check_place(files: Option<&Files>, name: &DatabaseName) -> Result<(), TransferError> {
    match files.map(|files| files.database_entries.is_import_blocked(name)) {
        Some(Ok(true)) => Err(TransferError::Exists(format!(
            "a file or a directory is in the way of {name}; choose another name, or remove that"
        ))),
        Some(Err(error)) => Err(TransferError::Unavailable(error.to_string())),
        _ => Ok(()),
    }
}

/// Runs work that waits for the disk, on a thread that may block.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TransferError> + Send + 'static,
) -> Result<T, TransferError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.unwrap_or_else(|_| {
        Err(TransferError::Unavailable("the transfer failed; the node's log says why".into()))
    })
}

/// Turns a complete upload into a database. If the upload names permissions, it first creates the database's entry in
/// the tree with them.
pub(super) struct TreeAwareImporter {
    pub databases: Arc<AllDatabases>,
    pub files: Arc<Files>,
}

impl UploadImporter for TreeAwareImporter {
    /// Fails if a database of this name exists.
    fn must_be_free(&self, name: &DatabaseName) -> Result<(), TransferError> {
        self.databases.must_be_free(name)
    }

    fn import_upload(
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
            let imported = Arc::clone(&self.databases).import_upload(id, upload, data).await;
            // After a definite failure, the new entry is removed again. With `Unavailable` the outcome is open: the import
            // may still be committed, and then needs its entry.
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
