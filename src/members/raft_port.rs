//! The calls to Raft that the *write path*, the code that commits transactions, makes. The real node and the simulation
//! share them.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use litefs_py_base::{DatabaseName, Incarnation, NodeId};
use litefs_py_commit::peers::{GroupError, Leadership};
use litefs_py_raft::{self as raft, IncomingDatabase, RaftNode, StagedFiles, StagedName};

/// A handle of Raft that can be created before Raft runs. The write path starts first, because Raft replays its log
/// into it. Until Raft is connected, calls fail with [`GroupError::Starting`]. [`litefs_py_commit::peers::Group`]
/// describes the calls.
pub struct RaftPort {
    raft: OnceLock<Arc<RaftNode>>,
    staged: Arc<dyn StagedFiles>,
}

impl RaftPort {
    pub fn new(staged: Arc<dyn StagedFiles>) -> Self {
        Self { raft: OnceLock::new(), staged }
    }

    /// Connects the running Raft node. Returns `false` if one was connected before.
    pub fn connect(&self, raft: &Arc<RaftNode>) -> bool {
        self.raft.set(Arc::clone(raft)).is_ok()
    }

    pub fn get(&self) -> Option<&Arc<RaftNode>> {
        self.raft.get()
    }

    pub fn running(&self) -> Result<&Arc<RaftNode>, GroupError> {
        self.get().ok_or(GroupError::Starting)
    }

    pub fn keep_staged(&self, sha256: [u8; 32], len: u64) {
        // A file that was looked up recently is not removed.
        let _exists = self.staged.confirm_and_retain(sha256, len);
    }

    pub async fn fetch_staged(
        &self,
        from: NodeId,
        sha256: [u8; 32],
        len: u64,
    ) -> Result<(), GroupError> {
        Ok(self.running()?.fetch_staged(from, StagedName { sha256, len }).await?)
    }

    pub async fn fetch_database(
        &self,
        from: NodeId,
        name: DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> Result<IncomingDatabase, GroupError> {
        Ok(self.running()?.fetch_database(from, name, incarnation, at_least).await?)
    }

    pub async fn read_index(&self, timeout: Duration) -> Result<u64, GroupError> {
        Ok(self.running()?.read_index(timeout).await?.index)
    }

    pub fn sync_committed_mark(&self) -> io::Result<()> {
        match self.get() {
            Some(raft) => raft.sync_committed(),
            // While the log is replayed, the mark is the one that was read from the disk.
            None => Ok(()),
        }
    }
}

/// Converts Raft's view of the leadership into the write path's.
pub fn leadership_of(now: raft::Leadership) -> Leadership {
    let ready = now.is_leader && now.first_entry_applied;
    Leadership { term: now.term, leader: now.leader, ready }
}
