//! The methods of [`Files`] that belong to none of its parts. Most pass a request on to the *tree*, the replicated
//! SQLite database of all directories and files.
//!
//! Recent changes may exist only as *records*, which reach the Raft log in *batches*. Each node lays them over its tree
//! in memory, until a transaction *folds* them, which means that it stores them in the tree.

use std::sync::Arc;
use std::time::Duration;

use super::Files;
use crate::error::Result;
use crate::lookups::Revision;
use crate::space::SizeLimit;
use crate::tables::{Entry, FileId, Subject};
use crate::waiting::VerdictWait;
use litefs_py_logic::cluster::{Marks, State};

impl Files {
    /// Sets whether changes in the directory of this application return before a quorum has them.
    pub fn set_write_behind(&self, directory: &str, is_on: bool) {
        self.context.recorder.set_write_behind(directory, is_on);
    }

    /// Waits until the stored tree has all records that this node shows. Blocks the calling thread.
    pub fn fold(&self) -> Result<()> {
        futures::executor::block_on(self.context.queue.fold())
    }

    /// Like [`Self::fold`], in one attempt that does not wait for other changes. If another transaction comes first, it
    /// returns without having folded.
    pub fn try_fold(&self) -> Result<()> {
        self.context.tree.try_fold()
    }

    /// Returns the Raft state machine's state, with the index of the first log entry whose batch of records the stored
    /// tree may lack. That is `None` if the tree has all. `read_state` returns the present state. Blocks the calling
    /// thread.
    pub fn first_unfolded(&self, read_state: impl Fn() -> Arc<State>) -> (Arc<State>, Option<u64>) {
        // The tree's marks say up to which record it has folded. If they cannot be read, no batch counts as folded.
        let has_batches = read_state().batches().next().is_some();
        let marks = if has_batches {
            self.context.tree.stored_marks().unwrap_or_default()
        } else {
            Marks::default()
        };
        // Read the state again, so that it is at least as new as the marks.
        let state = read_state();
        let index = marks.first_unfolded(state.batches());
        (state, index)
    }

    /// Sleeps on any executor.
    pub async fn sleep(&self, time: Duration) {
        self.context.tree.sleep(time).await;
    }

    /// Repeats a `close` or an `fsync` while the cluster is unavailable. The writeback would publish the draft later in
    /// any case, so an error would wrongly tell the program that its writes are lost.
    pub async fn until_decided<F>(&self, call: impl Fn() -> F) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        VerdictWait::on_file(&self.context.tree).repeat(call).await
    }

    /// A node *announces* a change to the others before it answers its caller. This waits until such a change of this
    /// name, entry or listing has arrived here, so that a program does not find the old state after the change has
    /// returned.
    pub async fn await_announced(&self, subject: Subject<'_>) {
        if let Some((change, timeout)) = self.context.tree.announced(subject) {
            self.context.tree.databases.announced_changes().until_shown(change, timeout).await;
        }
    }

    /// Waits until this node shows all that was committed before the call, for a program that is about to change this
    /// file. There is nothing to wait for if only this node may write the file.
    pub async fn catch_up_with(&self, file: FileId) {
        if !self.context.tree.is_sole_writer(file) {
            self.context.tree.catch_up().await;
        }
    }

    /// Sets how large the tree may grow, so that it still fits on the disks of the other nodes.
    pub fn set_size_limit(&self, limit: Option<SizeLimit>) {
        *self.context.tree.size_limit.lock() = limit;
    }

    /// Whether `lost+found` has a file.
    pub fn has_lost_and_found_files(&self) -> Result<bool> {
        Ok(self.context.tree.exists()
            && self.context.tree.read(|tables| tables.contents().has_set_aside())?)
    }

    /// Returns a value that changes whenever the tree that this node shows does.
    pub fn revision(&self) -> Revision {
        self.context.tree.revision()
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.context.tree.entry_at(path)
    }
}
