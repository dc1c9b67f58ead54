//! Supports turning an ordinary file into a database, and a database into an ordinary file. All calls block.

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

/// Who may have a database open on this node while it becomes an ordinary file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Except {
    Nobody,
    /// This process, if it is idle.
    Process(u32),
    /// Programs that have the main file open without using SQLite on it.
    PlainHandles,
    /// All programs, because the file takes over their handles and locks.
    Anybody,
}

/// Whether a program on this node writes an ordinary file of this path.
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

    /// Says how to find out whether a path is written as an ordinary file. Only the first call counts.
    pub fn share_names(&self, is_written: IsWritten) {
        let _ = self.is_written_as_file.set(is_written);
    }

    pub(super) fn usage_here(&self, name: &DatabaseName) -> Usage {
        Usage {
            is_open: self.catalog.find(name).is_some_and(|database| database.is_open()),
            is_written_as_file: self
                .is_written_as_file
                .get()
                .is_some_and(|is_written| is_written(name)),
        }
    }

    /// The name of a node whose use of this path satisfies `counts`, apart from `except`. An unreachable node is
    /// ignored, because the log refuses its commits to a deleted database.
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

    /// Makes a database of a file that the caller has checked. Its bytes stay as they are, and so does its journal mode.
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

    /// Deletes a database on all nodes, unless it has moved on from `base`. Returns whether it did.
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
        // Rule 36: the log has to know of every COMMIT that has returned.
        let _no_tail = self.catalog.find(name).map(|database| database.suspend_pending());
        let timeout = shared.settings.now().unlink_timeout;
        block_on(shared.commit_pending(name.as_str().as_bytes(), timeout))?;
        let verdict = OwnProposals::new(shared).verdict_on(make, timeout)?;
        let is_deleted = matches!(verdict, Verdict::Accepted { .. });
        // SQLite takes every refused lock for "busy", so the program that moves its database would try for minutes.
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
