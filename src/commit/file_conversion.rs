//! The database side of turning an ordinary file of the mount into a replicated database, and back.
//!
//! The mount stores SQLite databases and ordinary files differently, but a path may change its kind. A file that was
//! copied in becomes a database when SQLite first locks it, and a database becomes a file to be renamed or overwritten.
//! The crate `files` drives such a conversion. It calls [`FileConversion`] to check that nobody in the cluster uses the
//! old form, and to create or delete the database. All calls block.

use std::sync::{Arc, OnceLock};

use futures::executor::block_on;

use super::catalog::Catalog;
use super::consensus::rpc::Usage;
use super::file_api::DatabaseFiles;
use super::member_survey::MemberSurvey;
use super::own_proposals::OwnProposals;
use super::transfer::import::{Import, ImportedFrom, prepare_file};
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, Incarnation, Position};
use litefs_py_logic::cluster::{Command, Verdict};
use litefs_py_store::SqliteFile;

/// The programs on this node that may have a database open while it becomes an ordinary file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum IgnoredPrograms {
    Nobody,
    /// This process, if the database is in WAL mode, and the process is the only one with connections and does not write.
    Process(u32),
    /// Programs that have the main file open without using SQLite on it.
    PlainHandles,
    /// All programs, because the file takes over their handles and locks.
    Anybody,
}

/// Says whether a program on this node writes an ordinary file of this path.
pub(crate) type IsWritten = Box<dyn Fn(&DatabaseName) -> bool + Send + Sync>;

/// The steps of a conversion between an ordinary file and a database.
pub struct FileConversion {
    /// This node's databases, by name. Its `shared()` has the settings and the Raft group.
    catalog: Arc<Catalog>,
    is_written_as_file: OnceLock<IsWritten>,
}

impl FileConversion {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Self { catalog, is_written_as_file: OnceLock::new() }
    }

    /// Sets the function that says whether a path is written as an ordinary file. Only the first call counts.
    pub fn set_written_file_check(&self, is_written: IsWritten) {
        let _ = self.is_written_as_file.set(is_written);
    }

    /// How the programs on this node use the path.
    pub(super) fn usage_here(&self, name: &DatabaseName) -> Usage {
        Usage {
            is_open: self.catalog.find(name).is_some_and(|database| database.has_open_handles()),
            is_written_as_file: self
                .is_written_as_file
                .get()
                .is_some_and(|is_written| is_written(name)),
        }
    }

    /// Returns the name of a node that uses this path in a way that `is_relevant` accepts, or `None` if there is none.
    /// The local programs in `ignored` do not count. Nor does an unreachable node. That is safe, because the log refuses
    /// that node's commits once the database is deleted.
    pub fn node_using(
        &self,
        name: &DatabaseName,
        is_relevant: fn(Usage) -> bool,
        ignored: IgnoredPrograms,
    ) -> Result<Option<String>, TransferError> {
        let shared = self.catalog.shared();
        // If the local users of a database at this path are all ignored, no local use of the path counts.
        let is_local_use_ignored = self.catalog.find(name).is_some_and(|database| match ignored {
            IgnoredPrograms::Nobody => false,
            IgnoredPrograms::Process(pid) => {
                database.is_wal() && database.state().is_used_only_by_idle_process(pid)
            }
            IgnoredPrograms::PlainHandles => !database.is_used_by_sqlite(),
            IgnoredPrograms::Anybody => true,
        });
        if !is_local_use_ignored && is_relevant(self.usage_here(name)) {
            return Ok(Some(shared.name_or_id(shared.group.own_id())));
        }
        MemberSurvey::new(shared).user_elsewhere(name, is_relevant)
    }

    /// Makes a database of a file that the caller has checked. Its bytes stay as they are, and so does its journal
    /// mode.
    pub fn import_file(&self, name: &DatabaseName, file: &SqliteFile) -> Result<(), TransferError> {
        let shared = self.catalog.shared();
        let import_id = format!("{:016x}", rand::random::<u64>());
        // The file is encoded as the database's first transaction, which is then committed through the Raft log.
        let prepared = prepare_file(shared, name, file, &import_id, ImportedFrom::Mount)?;
        let catalog = Arc::clone(&self.catalog);
        let name = name.clone();
        shared.wait_for(
            async move { Import::new(&catalog, &name).commit(prepared).await.map(drop) },
        )?
    }

    /// Deletes a database on all nodes, and returns whether it did. The log refuses the deletion if the database has
    /// had a commit since the position `base` (transaction number and checksum), so that no transaction is lost. It
    /// also refuses if the name belongs to another `incarnation`, that is, to a database that was deleted and created
    /// again.
    pub fn delete_if_unchanged(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        base: Position,
    ) -> Result<bool, TransferError> {
        let shared = self.catalog.shared();
        let make_command = |id| Command::DeleteAt { id, database: name.clone(), incarnation, base };
        // If programs have the database open, its wal-index is invalidated after the deletion. By then the database is gone,
        // so the daemon takes its descriptors now.
        let files_to_invalidate = self
            .catalog
            .find(name)
            .filter(|database| database.has_open_handles())
            .and_then(|database| database.store().files().ok());
        // With write-behind, a COMMIT returns before the log has it. The log needs all such commits before it compares
        // the position. So write-behind is suspended until this function ends, and the earlier commits are sent first.
        let _suspension = self.catalog.find(name).map(|database| database.suspend_pending());
        let timeout = shared.settings.current().unlink_timeout;
        block_on(shared.commit_pending(name.as_str().as_bytes(), timeout))?;
        let verdict = OwnProposals::new(shared).verdict_on(make_command, timeout)?;
        let is_deleted = matches!(verdict, Verdict::Accepted { .. });
        // A program that still has the database open gets no lock any more. SQLite takes every refused lock for "busy",
        // and would retry for minutes. With an invalidated wal-index, the program gets an error at once.
        if is_deleted
            && let Some(files) = files_to_invalidate
            && let Err(error) = files.invalidate_index()
        {
            tracing::debug!(database = %name, %error, "cannot close the wal-index of a deleted database");
        }
        Ok(is_deleted)
    }

    /// Removes a database to which nothing was committed, if all programs that have it open are `ignored`. Unlike in
    /// [`Self::node_using`], no single process is ignored. Returns whether the database was removed.
    pub fn discard_empty(&self, name: &DatabaseName, ignored: IgnoredPrograms) -> bool {
        let is_deleted = self.catalog.find(name).is_some_and(|database| {
            let is_local_use_ignored = match ignored {
                IgnoredPrograms::Nobody | IgnoredPrograms::Process(_) => {
                    !database.has_open_handles()
                }
                IgnoredPrograms::PlainHandles => !database.is_used_by_sqlite(),
                IgnoredPrograms::Anybody => true,
            };
            is_local_use_ignored && database.state().delete_if_only_here()
        });
        if is_deleted {
            self.catalog.remove(name);
        }
        is_deleted
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::file_api::{Access, FileKind, Handle};
    use crate::testing::TestNode;

    #[test]
    fn an_empty_database_is_discarded_only_if_nobody_needs_it() {
        let (node, committed) = TestNode::with_database();
        let files = node.databases.file_conversion();
        assert!(!files.discard_empty(&committed.name, IgnoredPrograms::Nobody));
        let empty = node.create("empty.db");
        empty.open(FileKind::Database, Handle(1), Access::Write).unwrap();
        let user = |except| files.node_using(&empty.name, |usage| usage.is_open, except).unwrap();
        assert_eq!(user(IgnoredPrograms::Nobody).as_deref(), Some("n1"));
        assert_eq!(user(IgnoredPrograms::PlainHandles), None);
        assert!(!files.discard_empty(&empty.name, IgnoredPrograms::Nobody));
        assert!(files.discard_empty(&empty.name, IgnoredPrograms::PlainHandles));
        assert!(node.databases.find(&empty.name).is_none());
    }

    #[test]
    fn a_database_that_has_moved_on_is_not_deleted() {
        let (node, database) = TestNode::with_database();
        let incarnation = database.state().incarnation().unwrap();
        let delete = |base| {
            node.databases
                .file_conversion()
                .delete_if_unchanged(&database.name, incarnation, base)
                .unwrap()
        };
        let old = database.position();
        node.commit(&database.name, "INSERT INTO a VALUES (1)");
        assert!(!delete(old));
        assert!(delete(database.position()));
        assert!(database.state().is_deleted());
    }
}
