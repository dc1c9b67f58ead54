//! Writes a backup file to the local disk, from where it is uploaded to the *target*, a bucket or a directory.
//!
//! # Rules
//!
//! - **Files go to the local disk first.** A backup file is written locally, and uploaded after the read transaction
//!   has ended. Without this, a slow target would hold back checkpoints, and the WAL would grow for as long.

use std::fs::File;
use std::io::{self, Seek};

use super::job::UploadContext;
use crate::cluster::{DatabaseVersion, ReadTransaction};
use crate::error::{BackupError, io_at};
use crate::layout::FileName;
use crate::scratch::unnamed_file;
use crate::storage::Target;
use litefs_py_base::Checksum;
use litefs_py_logic::ltx::{Header, LitestreamEncoder, WalSpan, lock_page};
use litefs_py_store::PageSet;

/// An LTX file on the local disk that is ready to be uploaded, and is encrypted already if the target has a key.
pub struct LocalFile {
    /// Its path in the target.
    path: String,
    file: File,
    time_ms: i64,
}

impl LocalFile {
    /// Makes a file for the line in `directory`, with the `changed` pages of a read transaction, or with all for `None`.
    pub fn make(
        context: &UploadContext,
        transaction: &dyn ReadTransaction,
        directory: &str,
        name: FileName,
        changed: Option<&PageSet>,
        time_ms: i64,
    ) -> Result<Self, BackupError> {
        let DatabaseVersion { position, page_size, pages, .. } = transaction.version();
        let header = Header {
            page_size,
            commit: pages,
            min_txid: name.first,
            max_txid: name.last,
            timestamp_ms: time_ms,
            // Litestream restores only files without checksums of the database. So those fields stay 0, and the
            // checksum goes into the node id, which Litestream ignores.
            pre_apply: Checksum(0),
            node_id: position.checksum.0,
            wal: WalSpan::default(),
        };
        let count = changed.map_or(u64::from(pages), |changed| changed.iter().count() as u64);
        let candidates: Box<dyn Iterator<Item = u32>> = match changed {
            Some(changed) => Box::new(changed.iter()),
            None => Box::new(1..=pages),
        };
        // A changed page may have been truncated since, and LTX files never have SQLite's lock page.
        let mut numbers = candidates.filter(|pgno| *pgno <= pages && *pgno != lock_page(page_size));
        let mut next_page = |page: &mut Vec<u8>| {
            numbers.next().map(|pgno| transaction.page(pgno, page).map(|()| pgno)).transpose()
        };
        Self::encode(context, name.path(&context.target, directory), header, count, &mut next_page)
    }

    /// Makes a file with at most `count` pages. `next_page` fills in one page after the other and returns its number,
    /// or `None` at the end.
    pub fn encode(
        context: &UploadContext,
        path: String,
        header: Header,
        count: u64,
        mut next_page: impl FnMut(&mut Vec<u8>) -> Result<Option<u32>, BackupError>,
    ) -> Result<Self, BackupError> {
        let file = unnamed_file(&context.scratch, count * u64::from(header.page_size))?;
        let writing = io_at("writing a file in", &context.scratch);
        let encoding = |error| writing(io::Error::other(error));
        // The pages go through the LTX encoder, and then through the sealer, which encrypts if the target has a key.
        let sealer = context.target.sealer(&path, file).map_err(&writing)?;
        let mut encoder = LitestreamEncoder::new(sealer, header).map_err(encoding)?;
        let mut page = Vec::new();
        while let Some(pgno) = next_page(&mut page)? {
            encoder.page(pgno, &page).map_err(encoding)?;
        }
        let mut file = encoder.finish().map_err(encoding)?.finish().map_err(&writing)?;
        file.rewind().map_err(&writing)?;
        Ok(Self { path, file, time_ms: header.timestamp_ms })
    }

    pub fn send(mut self, target: &Target) -> Result<(), BackupError> {
        target.storage.put(&self.path, &mut self.file, self.time_ms)
    }
}
