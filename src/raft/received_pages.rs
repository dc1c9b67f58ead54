//! A complete database from another node, in a file of pages.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use rustix::fs::{CWD, RenameFlags};

use crate::transfer_progress::TransferProgress;
use litefs_py_store::PageFile;

/// The name of an incomplete file is `<incarnation>.partial`.
pub const PARTIAL: &str = ".partial";
/// The name of a complete file ends with this.
pub const RECEIVED: &str = ".received";

/// A complete database from another node, in a file that can be moved into the database's place. If the file is still there
/// when this is dropped, the next attempt continues with it.
pub struct ReceivedPages {
    file: PageFile,
    /// The transfer counts as running until the database is in its place.
    _progress: Arc<TransferProgress>,
}

impl ReceivedPages {
    pub fn new(file: PageFile, progress: Arc<TransferProgress>) -> Self {
        Self { file, _progress: progress }
    }

    pub fn file(&self) -> &PageFile {
        &self.file
    }
}

impl Drop for ReceivedPages {
    fn drop(&mut self) {
        if self.file.path.exists() {
            keep_for_next_attempt(&self.file.path);
        }
    }
}

/// Renames a complete file to an incomplete one, unless the next attempt has already begun its own.
pub fn keep_for_next_attempt(received: &Path) {
    let stem = received.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let incarnation = stem.split('.').next().unwrap_or_default();
    let partial = received.with_file_name(format!("{incarnation}{PARTIAL}"));
    if rustix::fs::renameat_with(CWD, received, CWD, &partial, RenameFlags::NOREPLACE).is_err() {
        let _ = fs::remove_file(received);
    }
}
