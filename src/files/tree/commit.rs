//! Commits a change of the [`Tree`], the internal SQLite database of all ordinary files, through the Raft log.
//!
//! The daemon writes this database itself, hence the `Own` in the names of the types that it uses for that. The
//! caller's SQL, `work`, runs on a private connection, whose written pages stay in memory until the log accepts them.
//!
//! Some changes take a faster way. A `mkdir` in the directory of an application, for example, becomes a *record*: a
//! short description, which each node replays in memory on top of the stored tree. Every commit also stores the pages
//! that the records have changed, which is called *folding* them ([`super::fold`]). With them it stores *marks*, the
//! number of the last folded record of each node and directory, so that no record is replayed twice.
//!
//! [`Tree::commit`] takes the tree's write lock, and makes an attempt ([`Tree::try_to_commit`]):
//!
//! 1. [`Tree::build_proposal`] folds the records, and runs `work`.
//! 2. If pages were written, the attempt waits for the applications' earlier commits, which it must not overtake.
//! 3. It checks that the SQL has seen the newest tree, and that the tree has room to grow.
//! 4. [`Tree::propose`] sends the pages to the log. If that accepts them, this node drops its folded records.
//!
//! If step 3 finds the tree outdated, or the log refuses because another node came first, `commit` begins again.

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
    /// A number for each changed name and entry. The other nodes drop what they have cached for these.
    changed_keys: Vec<u64>,
    /// The marks that the stored tree will have. After the commit, this node drops its records up to them.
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
        // Only the node that runs an application makes records in its directory. If that right has moved or ended
        // during the attempt, the SQL may have missed the last records. This is checked even if nothing was written,
        // because `work` may have found nothing to do only for lack of those records.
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

        // The log may not have this node's latest records yet. The other nodes then learn of those changes only through
        // this proposal, so it has to name their keys too.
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
