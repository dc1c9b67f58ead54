//! Commits a change of the tree, the internal SQLite database of all ordinary files, through the Raft log.
//!
//! The SQL runs on a private connection, whose written pages stay in memory. These pages are then proposed to the log.
//! If the log refuses them, because another node's proposal came first, the SQL runs again.
//!
//! Not every change comes this way. A `mkdir` in the directory of an application, for example, becomes a *record*: a
//! short description, which each node replays on top of the stored tree, in memory. The next proposal takes the pages
//! that the records have changed along, which is called *folding* them. The steps for that are in [`super::fold`].

use std::sync::atomic::Ordering;

use futures::executor::block_on;

use super::fold::keys_of_uncommitted_records;
use super::{Tree, VERDICT_TIMEOUT};
use crate::error::{FileError, Result};
use crate::records::FoldInput;
use crate::tables::Tables;
use litefs_py_commit::{OwnOutcome, WriteReservation};
use litefs_py_logic::cluster::Marks;
use litefs_py_store::{OwnConnection, OwnTransaction};

/// The path of the mount's root directory, below which all databases lie.
const ROOT_PATH: &[u8] = b"";

/// The result of one attempt to commit.
enum Attempt {
    /// The change is committed, or there was nothing to commit.
    Done,
    /// The SQL has run on an outdated tree, and has to run again.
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
    /// The records that it folds.
    fold_input: FoldInput,
    /// Identifies the changed names and entries, for which the other nodes drop their caches.
    changed_keys: Vec<u64>,
    /// Says up to which record the stored tree will have this node's records, which can then be dropped.
    marks_after_commit: Marks,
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

    /// Folds the records in one attempt, without waiting for the write lock or for the commit queue. That is safe,
    /// because the log refuses a proposal if another one came first. Blocks the calling thread.
    pub fn try_fold(&self) -> Result<()> {
        let reserve_bytes = 0;
        let no_change = |_: &Tables<'_>| -> Result<()> { Ok(()) };
        self.try_to_commit(WriteReservation::NONE, reserve_bytes, &no_change).map(drop)
    }

    /// Builds one proposal, checks that it is still valid, and proposes it. `reservation` keeps the tree's write lock
    /// on this node.
    fn try_to_commit(
        &self,
        reservation: WriteReservation,
        reserve_bytes: u64,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<Attempt> {
        let Proposal { fold_input, mut changed_keys, marks_after_commit, written } =
            self.with_connection(&|connection| self.build_proposal(connection, work))?;
        if !matches!(written, Written::Nothing) {
            self.wait_for_write_behind_commits()?;
        }
        // This applies even if nothing was written, because `work` may have decided that by an outdated tree.
        if self.may_have_missed_records(&fold_input) {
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

        changed_keys.extend(keys_of_uncommitted_records(&fold_input));
        changed_keys.sort_unstable();
        changed_keys.dedup();
        self.propose(reservation, &transaction, changed_keys, &marks_after_commit)
    }

    /// With write-behind, an application's COMMIT returns before a quorum has it. No change of the tree may overtake
    /// such a commit, so this waits until the log has decided all of them.
    fn wait_for_write_behind_commits(&self) -> Result<()> {
        block_on(self.databases.cluster().commit_pending(ROOT_PATH, VERDICT_TIMEOUT))?;
        Ok(())
    }

    /// Runs the SQL of one attempt: first the fold, and then `work`.
    fn build_proposal(
        &self,
        connection: &mut OwnConnection,
        work: &dyn Fn(&Tables<'_>) -> Result<()>,
    ) -> Result<Proposal> {
        let fold_input = self.begin_with_pages_of_records(connection)?;
        let (changed_keys, marks_after_commit) = self.with_tables(connection, |tables| {
            self.complete_fold(tables, &fold_input)?;
            work(tables)?;
            let marks = self.marks_for_dropping_records(tables)?;
            Ok((tables.transaction().take_changed(), marks))
        })?;
        let written = if connection.has_changes() {
            connection.take_transaction().map_or(Written::OnOutdatedTree, Written::Pages)
        } else {
            Written::Nothing
        };
        Ok(Proposal { fold_input, changed_keys, marks_after_commit, written })
    }

    /// Proposes the pages to the Raft log, and waits for its decision.
    fn propose(
        &self,
        reservation: WriteReservation,
        transaction: &OwnTransaction,
        changed_keys: Vec<u64>,
        marks_after_commit: &Marks,
    ) -> Result<Attempt> {
        // The tree is one of the databases that the daemon writes itself, hence the `Own` in these names.
        let outcome = self.databases.own_databases().commit(
            &self.name,
            reservation,
            transaction,
            changed_keys,
            VERDICT_TIMEOUT,
        )?;
        match outcome {
            // It is committed, and applied on this node.
            OwnOutcome::Shown => {
                self.drop_folded_records(marks_after_commit);
                Ok(Attempt::Done)
            }
            OwnOutcome::Refused => Ok(Attempt::Outdated),
            // The wait has timed out. The transaction may still be committed.
            OwnOutcome::Unconfirmed(undecided) => {
                self.timed_out_commits.fetch_add(1, Ordering::SeqCst);
                Err(FileError::Undecided(undecided, transaction.new.txid))
            }
        }
    }
}
