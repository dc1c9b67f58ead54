//! Commits a change of the tree, the internal SQLite database of all ordinary files, through the Raft log.
//!
//! The SQL runs on a private connection, whose written pages stay in memory. These pages are then proposed to the log.
//! If the log refuses them, because another node's proposal came first, the SQL runs again.
//!
//! Recent changes in the directories of applications exist only as *records*, whose pages each node lays over the
//! stored tree in memory (the *overlay*). Each proposal includes those pages, and so *folds* the records into the
//! stored tree. It also stores *marks*, the number of the last folded record of each node and directory, so that no
//! record is replayed twice. A *grant* is the right of one node to run an application, and to make records in its
//! directory.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::executor::block_on;

use super::{Tree, VERDICT_TIMEOUT};
use crate::error::{FileError, Result};
use crate::records::{FoldInput, RecordRun, set_aside_lost};
use crate::tables::Tables;
use litefs_py_commit::{OwnOutcome, WriteReservation};
use litefs_py_logic::cluster::Marks;
use litefs_py_store::{OwnConnection, OwnTransaction};

/// The result of one attempt to commit.
enum Attempt {
    /// The change is committed, or there was nothing to commit.
    Done,
    /// Another commit came first, or the grants have changed. The SQL has to run again.
    Outdated,
}

/// The pages that an attempt has written.
enum Written {
    Nothing,
    /// The stored tree has changed while the SQL ran.
    OnOutdatedTree,
    Pages(OwnTransaction),
}

/// What the SQL of one attempt has produced.
struct Proposal {
    /// The records that it folds, and the grants under which it ran.
    fold_input: FoldInput,
    /// Identifies the changed names and entries, for which the other nodes drop their caches.
    changed_keys: Vec<u64>,
    /// The marks that the tree will have. They are needed only for dropping this node's records after the commit.
    marks: Marks,
    written: Written,
}

impl Tree {
    /// Runs `work` on the newest tree, and returns when a quorum has what it changed. It runs again if another node
    /// came first. A tree that grows must leave `reserve_bytes` of the disk free. Only the commit queue calls this.
    pub fn commit(
        &self,
        reserve_bytes: u64,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<()> {
        self.check_writable()?;
        let deadline = self.deadline();
        loop {
            // This waits for the tree's write lock, which one node of the cluster has at a time.
            let reservation = self.databases.own_databases().reserve(&self.name, deadline)?;
            if let Attempt::Done = self.try_to_commit(reservation, reserve_bytes, work)? {
                return Ok(());
            }
        }
    }

    /// Folds the records in one attempt, without waiting for the cluster's write lock or for the commit queue. Blocks
    /// the calling thread.
    pub fn try_fold(&self) -> Result<()> {
        let reserve_bytes = 0;
        let no_change = |_: &Tables<'_>| -> Result<()> { Ok(()) };
        self.try_to_commit(WriteReservation::NONE, reserve_bytes, &no_change).map(drop)
    }

    /// Builds one proposal, checks that it is still valid, and proposes it. `reservation` is this node's hold on the
    /// tree's write lock.
    fn try_to_commit(
        &self,
        reservation: WriteReservation,
        reserve_bytes: u64,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<Attempt> {
        let Proposal { fold_input, mut changed_keys, marks, written } =
            self.with_connection(&|connection| self.build_proposal(connection, work))?;
        if !matches!(written, Written::Nothing) {
            // With write-behind, an application's COMMIT returns before a quorum has it. Neither the folded records nor
            // this change may overtake such a commit, so wait for all those below the root (the empty path).
            block_on(self.databases.cluster().commit_pending(b"", VERDICT_TIMEOUT))?;
        }

        // If the grants have changed meanwhile, `work` may have changed a directory whose last records it has not seen.
        if !Arc::ptr_eq(&fold_input.applications, &self.databases.cluster().applications()) {
            return Ok(Attempt::Outdated);
        }
        let transaction = match written {
            Written::Nothing => return Ok(Attempt::Done),
            Written::OnOutdatedTree => return Ok(Attempt::Outdated),
            Written::Pages(transaction) => transaction,
        };
        if transaction.grows {
            self.check_growth(transaction.pages, reserve_bytes)?;
        }

        changed_keys.extend(fold_input.uncommitted.iter().flat_map(RecordRun::keys));
        changed_keys.sort_unstable();
        changed_keys.dedup();
        self.propose(reservation, &transaction, changed_keys, &marks)
    }

    /// Runs the SQL: it folds the records, and then runs `work`.
    fn build_proposal(
        &self,
        connection: &mut OwnConnection,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<Proposal> {
        let fold_input = {
            let mut overlay = self.overlay.lock();
            let applications = self.begin_with_overlay(&mut overlay, connection)?;
            overlay.fold_input(applications, self.databases.cluster(), &self.own_records)
        };
        let (changed_keys, marks) = self.run(connection, |tables| {
            self.complete_fold(tables, &fold_input)?;
            work(tables)?;
            let marks = if self.own_records.is_empty() {
                Marks::default()
            } else {
                tables.marks().all()?
            };
            Ok((tables.transaction().take_changed(), marks))
        })?;
        let written = if connection.has_changes() {
            connection.take_transaction().map_or(Written::OnOutdatedTree, Written::Pages)
        } else {
            Written::Nothing
        };
        Ok(Proposal { fold_input, changed_keys, marks, written })
    }

    /// Proposes the pages to the Raft log, and waits for its decision.
    fn propose(
        &self,
        reservation: WriteReservation,
        transaction: &OwnTransaction,
        changed_keys: Vec<u64>,
        marks: &Marks,
    ) -> Result<Attempt> {
        let own_databases = self.databases.own_databases();
        match own_databases.commit(
            &self.name,
            reservation,
            transaction,
            changed_keys,
            VERDICT_TIMEOUT,
        )? {
            // It is committed, and applied on this node.
            OwnOutcome::Shown => {
                // A reader that has begun on the previous tree still needs the folded records. It holds the overlay's
                // lock while it replays them, so they are dropped under that lock.
                let _overlay = self.overlay.lock();
                self.own_records.drop_folded(self.databases.cluster().own_id(), marks);
                Ok(Attempt::Done)
            }
            OwnOutcome::Refused => Ok(Attempt::Outdated),
            // The wait has timed out. The transaction may still be committed.
            OwnOutcome::Unconfirmed(undecided) => {
                self.failed_commits.fetch_add(1, Ordering::SeqCst);
                Err(FileError::Undecided(undecided, transaction.new.txid))
            }
        }
    }

    /// Completes a fold. The pages of the records are in the transaction already, so this stores their marks. It also
    /// moves the content of lost records to `lost+found`. A record is lost if its grant ended before the log had it.
    fn complete_fold(&self, tables: &Tables<'_>, input: &FoldInput) -> Result<()> {
        tables.marks().raise_all(&input.marks)?;
        for lost in &input.lost {
            self.own_records.note_loss(lost, set_aside_lost(tables, lost, self.defaults)?);
        }
        Ok(())
    }
}
