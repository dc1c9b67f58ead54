//! Makes an uploaded file a database of LiteFS.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::BoxFuture;

use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::{Imported, TransferError, Upload, UploadId};
use litefs_py_commit::{Intake, look_through};
use litefs_py_litefs::Litefs;

/// Turns a complete upload into a database of LiteFS.
pub struct LitefsIntake {
    pub litefs: Arc<Litefs>,
    /// Whether imported databases are switched to WAL mode, as the setting `journal: wal` demands.
    pub as_wal: bool,
}

impl Intake for LitefsIntake {
    fn must_be_free(&self, name: &DatabaseName) -> Result<(), TransferError> {
        self.litefs.must_be_free(name)
    }

    fn take_in(
        self: Arc<Self>,
        _id: UploadId,
        upload: Upload,
        data: PathBuf,
    ) -> BoxFuture<'static, Result<Imported, TransferError>> {
        Box::pin(async move {
            let name = upload.database.clone();
            let looked = tokio::task::spawn_blocking(move || look_through(&upload, &data));
            let outside = match looked.await {
                Ok(outside) => outside?,
                Err(_) => {
                    return Err(TransferError::Unavailable("the node is stopping".to_owned()));
                }
            };
            self.litefs.import_database(name, outside, self.as_wal).await
        })
    }
}
