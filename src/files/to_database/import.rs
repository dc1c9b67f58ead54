//! Copies the *parts* of a database (its main file, WAL and journal) out of the tree of ordinary files, recovers them
//! as SQLite would after a crash, and imports the result as a replicated database.

use std::cell::Cell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::parts::{PARTS, Parts, versions_of};
use super::rejection::{Rejection, UNEVEN_END};
use super::{Outcome, ToDatabase};
use crate::error::{FileError, Result};
use crate::space::check_room;
use crate::tables::{HOLE, PIECE_BYTES};
use crate::tree_copy::write_out;
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::WorkStage;
use litefs_py_store::{SqliteFile, SqliteFileError, beside, read_schema, roll_back_hot_journal};

/// A journal that names a super-journal ends with this (`writeSuperJournal`, pager.c).
const JOURNAL_MAGIC: [u8; 8] = [0xd9, 0xd5, 0x05, 0xf9, 0x20, 0xa1, 0x63, 0xd7];

impl ToDatabase {
    /// Imports the parts as a database, or returns why they are not one. Blocks the calling thread.
    pub(super) fn import(&self, name: &DatabaseName, parts: &Parts) -> Result<Outcome> {
        // The content needs room four times: for the scratch copy, for the transaction that imports it, for the pages
        // of that transaction while they are checked, and for the database.
        check_room(
            &self.context.tree.scratch(),
            4 * parts.iter().flatten().map(|entry| entry.size).sum::<u64>(),
        )?;
        let directory = self.context.tree.scratch().join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir(&directory)?;
        // An error is returned only after the directory has been removed.
        let imported = match self.copy_and_recover(name, parts, &directory.join("database")) {
            Ok(Ok(file)) => self
                .context
                .tree
                .databases
                .file_conversion()
                .import_file(name, &file)
                .map(|()| Outcome::IsDatabase)
                .map_err(FileError::from),
            Ok(Err(rejection)) => {
                self.last_rejection.note(versions_of(parts), &rejection.0);
                Ok(Outcome::StaysOrdinary(rejection))
            }
            Err(error) => Err(error),
        };
        fs::remove_dir_all(&directory)?;
        imported
    }

    /// Copies the parts to `path`, and recovers them into one file, as SQLite would after a crash. The outer error is a
    /// failure of this attempt, and the inner one says why the parts are no database.
    fn copy_and_recover(
        &self,
        name: &DatabaseName,
        parts: &Parts,
        path: &Path,
    ) -> Result<std::result::Result<SqliteFile, Rejection>> {
        // `job` reports the progress of the copy. The `-shm` is left out, because it is only an index of the WAL.
        let job = self.context.tree.databases.shared().long_work.begin(name);
        for (suffix, entry) in PARTS.iter().zip(parts).filter(|(suffix, _)| **suffix != "-shm") {
            let Some(entry) = entry else { continue };
            // The hold keeps the content from being deleted early if another node replaces it during the copy.
            let _hold = self.context.tree.holds.take();
            let pieces =
                self.context.tree.read(|tables| match tables.entries().get(entry.id)? {
                    Some(current) if current.version == entry.version => {
                        tables.entries().pieces(entry.id)
                    }
                    // The part has changed since the inspection.
                    _ => Err(FileError::Errno(libc::EAGAIN)),
                })?;
            let file = File::create_new(beside(path, suffix))?;
            let total_bytes = pieces.iter().filter(|id| **id != HOLE).count() as u64 * PIECE_BYTES;
            let copied_bytes = Cell::new(0);
            write_out(&file, entry.size, &pieces, |id| {
                job.report(WorkStage::Reading, copied_bytes.get(), total_bytes)?;
                copied_bytes.set(copied_bytes.get() + PIECE_BYTES);
                self.context.tree.fetch_piece(id)
            })?;
            // A journal can end with the path of a super-journal. The daemon's SQLite would open and delete whatever
            // file that path names (`pager_delsuper`).
            let mut last_bytes = [0; 8];
            file.read_at(&mut last_bytes, entry.size.saturating_sub(8))?;
            if *suffix == "-journal" && last_bytes == JOURNAL_MAGIC {
                return Ok(Err(Rejection("its journal names a super-journal".to_owned())));
            }
        }
        // Roll the journal back, merge the WAL into the main file, and check that SQLite can read the schema.
        let recover = || {
            roll_back_hot_journal(path)?;
            let file = SqliteFile::open(path)?;
            if !file.ends_with_last_page()? {
                let why = UNEVEN_END.to_owned();
                return Err(SqliteFileError::Damaged { path: path.to_owned(), why });
            }
            let file = file.absorb_wal()?;
            read_schema(path).map(|()| file)
        };
        Ok(match recover() {
            Ok(file) => Ok(file),
            Err(SqliteFileError::Io { source, .. }) => return Err(source.into()),
            Err(SqliteFileError::NotADatabase { source, .. }) => Err(Rejection(source.to_string())),
            Err(SqliteFileError::Damaged { why, .. }) => {
                Err(Rejection(format!("it is damaged or encrypted: {why}")))
            }
            Err(error) => Err(Rejection(error.to_string())),
        })
    }
}
