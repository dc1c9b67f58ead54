//! Hands each entry that Raft has applied to those on this node whom it concerns.
//!
//! An entry has a [`Command`], such as the commit of a SQLite transaction or the deletion of a database. The cluster's
//! state machine has already accepted or refused it, which is the *verdict*. [`EntryApplier::apply_command`] then takes
//! these steps:
//!
//! 1. It shows readers the command's *records*, which are small changes of ordinary files. Records are logged before
//!    they reach the *tree*, the internal database of directories and files. So `committed_batches` keeps them for
//!    readers, until a later transaction *folds* them into the tree.
//! 2. It updates the [`Catalog`], this node's list of databases, for the command's commits or its deletion.
//! 3. It delivers the verdict to the local writer that has proposed the command, if there is one.
//! 4. It queues each transaction for its database, unless that writer has put the pages into the files itself.
//!
//! For a COMMIT on node A, for example, step 3 answers the program on A, and step 4 brings the pages to nodes B and C.
//!
//! An *incarnation* identifies one life of a database's name, from its creation to its deletion.

use std::sync::Arc;

use super::catalog::Catalog;
use super::consensus::propose::LocalPages;
use super::database::Database;
use super::stop::stop_to_recover;
use litefs_py_base::{DatabaseName, EntryId, Incarnation};
use litefs_py_logic::cluster::{Command, Commit, Effect};
use litefs_py_logic::gate::Queued;
use litefs_py_store::off_worker;

/// Hands each applied entry to the proposer that waits for it, or to the queue of its database. Only the one thread
/// that applies the log uses it.
#[derive(Clone, Copy)]
pub struct EntryApplier<'a> {
    catalog: &'a Catalog,
}

impl<'a> EntryApplier<'a> {
    pub(crate) fn new(catalog: &'a Catalog) -> Self {
        Self { catalog }
    }

    /// Handles the next entry of the log. `effect` is the verdict on its command, and says whether the entry only repeats
    /// an earlier one. Slow work is queued, not done here.
    pub fn apply(self, entry: EntryId, command: Option<&Command>, effect: Option<Effect>) {
        if let (Some(command), Some(effect)) = (command, effect) {
            self.apply_command(entry, command, effect);
        }
        self.catalog.shared().applied.send_replace(entry);
    }

    fn apply_command(self, entry: EntryId, command: &Command, effect: Effect) {
        let shared = self.catalog.shared();
        // A proposal may be in the log several times. Only its first entry counts as accepted here.
        let is_accepted = matches!(effect, Effect::Accepted { .. });

        // 1. The records come first, because a row of the command's transactions may name a file that they create.
        if is_accepted {
            shared.committed_batches.apply(entry.index, command);
        }
        if matches!(command, Command::Folded { .. }) {
            // Readers no longer need the records that this node's tree already contains.
            let tree_position = self.catalog.position_of(&DatabaseName::tree());
            shared.committed_batches.lock().drop_folded(tree_position.txid.0);
        }

        // 2. The catalog.
        if is_accepted {
            self.update_catalog(entry, command);
        }

        // 3. The local writer.
        let local_pages = shared.proposer.deliver_verdict(command.id(), effect.verdict(), entry);

        // 4. The databases. A transaction that creates its database gets its incarnation from the state machine.
        if let Effect::Accepted { incarnation: new_incarnation, .. } = effect
            && may_lack_pages(command.commits(), local_pages)
        {
            for commit in command.commits() {
                self.enqueue(entry, commit, commit.incarnation.unwrap_or(new_incarnation));
            }
        }

        // The leader does not pass a database's write lock on to another node while a proposal for that database is
        // undecided. Its arbiter, which hands out those locks, learns here that this proposal is decided.
        shared.arbiter().proposal_finished(command.id());
    }

    /// Records the last entry and the commit time of each database that an accepted command changes, or removes the
    /// database that it deletes.
    fn update_catalog(self, entry: EntryId, command: &Command) {
        let shared = self.catalog.shared();
        for commit in command.commits() {
            self.catalog.last_entries().note(&commit.database, entry.index);
            if let Some(database) = self.catalog.find(&commit.database) {
                database.storage().last_commit().note_commit(shared, entry.index, commit);
            }
        }
        if let Command::Delete { database, .. } | Command::DeleteAt { database, .. } = command {
            off_worker(|| {
                self.remember_deletion(database, entry);
                self.remove_deleted(database, entry);
            });
        }
    }

    /// Makes lookups of a deleted name wait until this node's tree has caught up with the deletion.
    ///
    /// The tree has an empty entry at each database's path, and earlier changes of the tree may still be queued.
    /// Without the wait, the deleted database could show as an empty file.
    fn remember_deletion(self, name: &DatabaseName, entry: EntryId) {
        // With this test, the list forgets the earlier deletions that the tree has caught up with.
        let has_tree_reached = |index| {
            self.catalog
                .find(&DatabaseName::tree())
                .is_none_or(|tree| tree.state().is_visible(index))
        };
        self.catalog.deletions().note(name, entry.index, has_tree_reached);
    }

    /// Removes the database that this entry has deleted, with its files. It blocks the thread.
    fn remove_deleted(self, name: &DatabaseName, entry: EntryId) {
        // When the log is replayed at the start, files that hold a later entry belong to a newer database of this name,
        // which may be open.
        let is_newer = |existing: Arc<Database>| existing.store().applied().index > entry.index;
        if self.catalog.find(name).is_some_and(is_newer) {
            return;
        }
        self.catalog.last_entries().forget(name);
        // The files may go only once Raft's commit index is on disk, so that the deletion is replayed after a power loss.
        if let Err(error) = self.catalog.shared().group.sync_committed_mark() {
            tracing::error!(database = %name, %error, "the log's mark cannot be synced; stopping");
            stop_to_recover();
        }
        self.catalog.remove(name);
    }

    /// Queues an accepted transaction for its database, which is created if this node does not have it yet. It does not
    /// queue one that the files have already.
    fn enqueue(self, entry: EntryId, commit: &Commit, incarnation: Incarnation) {
        let shared = self.catalog.shared();
        let existed = self.catalog.find(&commit.database).is_some();
        let new = commit.new;
        let payload = commit.payload.clone();
        let page_size = commit.page_size;
        let since = shared.now();
        let queued = Queued { entry, incarnation, position_after: new, page_size, payload, since };
        loop {
            // A committed transaction cannot be skipped, so the daemon stops if it has no place for it.
            let Ok(database) = self.catalog.find_or_create_or_eio(&commit.database) else {
                stop_to_recover()
            };
            if !existed {
                // `update_catalog` found no database in which to record the time of this commit.
                database.storage().last_commit().note_commit(shared, entry.index, commit);
            }
            // Files that already hold this entry, as they may during the replay, are not changed by it again.
            if database.store().applied().index >= entry.index {
                return;
            }
            if database.enqueue(&queued) {
                break;
            }
            // A program has just unlinked an empty database of this name, which is about to leave the catalog. The next
            // round creates a new one.
            std::thread::yield_now();
        }
    }
}

/// Whether this node's files may lack the pages of these accepted commits, so that the commits have to be queued. The
/// files normally have the pages if a local writer was waiting for the verdict, which `local_pages` tells. There are
/// two exceptions.
fn may_lack_pages(commits: &[Commit], local_pages: LocalPages) -> bool {
    // One command can commit to several databases. After a restart of the daemon, only some of them may still have
    // their commits in their WALs.
    let spans_databases = commits.len() > 1;
    // A commit that creates its database is accepted even if a deletion has removed its writer's files meanwhile.
    let creates_database = commits.iter().any(|commit| commit.incarnation.is_none());
    local_pages == LocalPages::MayBeMissing || spans_databases || creates_database
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consensus::wait_limit::WaitLimit;
    use crate::testing::{TIMEOUT, TestNode, until};
    use litefs_py_base::TransactionId;

    #[test]
    fn a_repeated_entry_is_not_applied_again() {
        let (node, database) = TestNode::with_database();
        let first = node.group.proposed.lock()[0].clone();
        node.group.append(&first);
        assert_eq!(node.databases.applied().borrow().index, 2);
        assert_eq!(node.databases.last_index(&database.name), 1);
        assert_eq!(database.state().queued_entries(), 0);
    }

    #[test]
    fn a_first_transaction_is_applied_although_its_writer_had_a_database_that_is_gone() {
        let (origin, database) = TestNode::with_database();
        let Command::Commit(first) = origin.group.proposed.lock()[0].clone() else { panic!() };
        let node = TestNode::serving();
        let make = move |id| Command::Commit(Commit { id, ..first });
        let limit = WaitLimit::after(TIMEOUT);
        node.databases.shared().proposer.submit(None, make, limit, Box::new(|_, _| {}));
        until("the transaction", || {
            node.databases.position_of(&database.name) == database.store().position()
        });
    }

    #[test]
    fn a_deletion_removes_only_its_own_incarnation() {
        let (node, database) = TestNode::with_database();
        let delete = |incarnation| {
            let id: TransactionId = node.databases.shared().proposer.next_id();
            node.group.append(&Command::Delete {
                id,
                database: database.name.clone(),
                incarnation,
            });
        };
        delete(Incarnation(99));
        assert!(!database.state().is_deleted());
        delete(database.state().incarnation().unwrap());
        assert!(database.state().is_deleted());
        assert!(node.databases.find(&database.name).is_none());
        assert_eq!(node.databases.last_deletion(), 3);
    }
}
