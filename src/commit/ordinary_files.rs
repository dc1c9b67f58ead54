//! The database side of turning an ordinary file of the mount into a replicated database, and back.
//!
//! The mount stores SQLite databases and ordinary files differently, but a path may change its kind. A file that was
//! copied in becomes a database when SQLite first locks it, and a database becomes a file to be renamed or overwritten.
//! The crate `files` drives such a conversion. It calls [`OrdinaryFiles`] to check that nobody in the cluster uses the
//! old form, and to create or delete the database. All calls block.

use std::sync::{Arc, OnceLock};

use futures::executor::block_on;

use super::catalog::Catalog;
use super::consensus::rpc::Usage;
use super::file_api::DatabaseFiles;
use super::member_survey::MemberSurvey;
use super::own_database::OwnProposals;
use super::transfer::import::{Import, ImportedFrom, prepare_file};
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, Incarnation, Position};
use litefs_py_logic::cluster::{Command, Verdict};
use litefs_py_store::SqliteFile;

/// The programs on this node that may have a database open while it becomes an ordinary file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
// RENAME Except -> IgnoredUsers
pub enum Except {
    Nobody,
    /// This process, if it is the only one with connections and does not write.
    Process(u32),
    /// Programs that have the main file open without using SQLite on it.
    PlainHandles,
    /// All programs, because the file takes over their handles and locks.
    Anybody,
}

/// Says whether a program on this node writes an ordinary file of this path.
pub(crate) type IsWritten = Box<dyn Fn(&DatabaseName) -> bool + Send + Sync>;

/// Knows which paths are in use as ordinary files, and moves a path between the two kinds.
pub struct OrdinaryFiles {
    catalog: Arc<Catalog>,
    is_written_as_file: OnceLock<IsWritten>,
}

impl OrdinaryFiles {
    pub(crate) fn new(catalog: Arc<Catalog>) -> Self {
        Self { catalog, is_written_as_file: OnceLock::new() }
    }

    /// Sets the function that says whether a path is written as an ordinary file. Only the first call counts.
    // RENAME share_names -> set_written_file_check
    pub fn share_names(&self, is_written: IsWritten) {
        let _ = self.is_written_as_file.set(is_written);
    }

    /// How the programs on this node use the path.
    pub(super) fn usage_here(&self, name: &DatabaseName) -> Usage {
        Usage {
            is_open: self.catalog.find(name).is_some_and(|database| database.is_open()),
            is_written_as_file: self
                .is_written_as_file
                .get()
                .is_some_and(|is_written| is_written(name)),
        }
    }

    /// Returns the name of a node whose use of this path satisfies `counts`, or `None` if there is none. The local
    /// programs in `except` do not count. An unreachable node is ignored, because the log refuses its commits to a
    /// deleted database.
    pub fn user_of(
        &self,
        name: &DatabaseName,
        counts: fn(Usage) -> bool,
        except: Except,
    ) -> Result<Option<String>, TransferError> {
        let shared = self.catalog.shared();
        let is_excepted = self.catalog.find(name).is_some_and(|database| match except {
            Except::Nobody => false,
            Except::Process(pid) => database.is_wal() && database.state().is_idle_in(pid),
            Except::PlainHandles => !database.is_used(),
            Except::Anybody => true,
        });
        if !is_excepted && counts(self.usage_here(name)) {
            return Ok(Some(shared.name_or_id(shared.group.me())));
        }
        MemberSurvey::new(shared).user_elsewhere(name, counts)
    }

    /// Makes a database of a file that the caller has checked. Its bytes stay as they are, and so does its journal
    /// mode.
    pub fn import_file(&self, name: &DatabaseName, file: &SqliteFile) -> Result<(), TransferError> {
        let shared = self.catalog.shared();
        let prepared = prepare_file(
            shared,
            name,
            file,
            &format!("{:016x}", rand::random::<u64>()),
            ImportedFrom::Mount,
        )?;
        let catalog = Arc::clone(&self.catalog);
        let name = name.clone();
        shared.wait_for(
            async move { Import::new(&catalog, &name).commit(prepared).await.map(drop) },
        )?
    }

    /// Deletes a database on all nodes, and returns whether it did. The log refuses that if the database is no longer
    /// at the position `base` (transaction number and checksum), or if the name has another `incarnation` (life) by
    /// then.
    pub fn delete_at(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        base: Position,
    ) -> Result<bool, TransferError> {
        let shared = self.catalog.shared();
        let make = |id| Command::DeleteAt { id, database: name.clone(), incarnation, base };
        let used = self
            .catalog
            .find(name)
            .filter(|database| database.is_open())
            .and_then(|database| database.store().files().ok());
        // With write-behind, a COMMIT returns before the log has it. The log has to know of all those before it
        // compares the position, and no further one may return early.
        let _no_tail = self.catalog.find(name).map(|database| database.suspend_pending());
        let timeout = shared.settings.now().unlink_timeout;
        block_on(shared.commit_pending(name.as_str().as_bytes(), timeout))?;
        let verdict = OwnProposals::new(shared).verdict_on(make, timeout)?;
        let is_deleted = matches!(verdict, Verdict::Accepted { .. });
        // SQLite takes every refused lock for "busy", so the program that moves its database would try for minutes.
        // With a closed wal-index, it gets an error at once.
        if is_deleted && let Some(Err(error)) = used.map(|files| files.close_index()) {
            tracing::debug!(database = %name, %error, "cannot close the wal-index of a deleted database");
        }
        Ok(is_deleted)
    }

    /// Removes a database to which nothing was committed, unless a program has it open. Returns whether it did.
    pub fn discard_empty(&self, name: &DatabaseName, except: Except) -> bool {
        let is_deleted = self.catalog.find(name).is_some_and(|database| {
            let is_needed = match except {
                Except::Nobody | Except::Process(_) => database.is_open(),
                Except::PlainHandles => database.is_used(),
                Except::Anybody => false,
            };
            !is_needed && database.state().delete_if_only_here()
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
        let files = node.databases.ordinary_files();
        assert!(!files.discard_empty(&committed.name, Except::Nobody));
        let empty = node.create("empty.db");
        empty.open(FileKind::Database, Handle(1), Access::Write).unwrap();
        let user = |except| files.user_of(&empty.name, |usage| usage.is_open, except).unwrap();
        assert_eq!(user(Except::Nobody).as_deref(), Some("n1"));
        assert_eq!(user(Except::PlainHandles), None);
        assert!(!files.discard_empty(&empty.name, Except::Nobody));
        assert!(files.discard_empty(&empty.name, Except::PlainHandles));
        assert!(node.databases.find(&empty.name).is_none());
    }

    #[test]
    fn a_database_that_has_moved_on_is_not_deleted() {
        let (node, database) = TestNode::with_database();
        let incarnation = database.state().incarnation().unwrap();
        let delete = |base| {
            node.databases.ordinary_files().delete_at(&database.name, incarnation, base).unwrap()
        };
        let old = database.position();
        node.commit(&database.name, "INSERT INTO a VALUES (1)");
        assert!(!delete(old));
        assert!(delete(database.position()));
        assert!(database.state().is_deleted());
    }
}
