//! The methods of [`RaftNode`] that append to the log. A [`Command`] is an operation on the data, and a [`Change`] alters
//! the cluster's metadata. A *staged file* has the pages of a transaction that is too large for an entry.

use super::RaftNode;
use crate::ProposeError;
use crate::group::members;
use crate::log::staged::StagedName;
use crate::types::{CommittedLeaderId, Proposal};
use crate::wire::{WireEntry, WirePayload, encoded_body_len};
use futures::future::BoxFuture;
use litefs_py_base::{EntryId, NodeId};
use litefs_py_logic::cluster::{Change, ChangeRefusal, Command};
use tokio::time::Instant;

/// The longest entry, in bytes. It has to fit into a frame of the mesh.
const ENTRY_MAX: usize = 8 << 20;

impl RaftNode {
    /// Proposes a command, if this node is `leader`. It enters the log in `term` or never, so it cannot appear after its
    /// writer was told that it failed. Returns when openraft has taken the command: two that are submitted one after the
    /// other get into the log in that order, if at all. [`Replica::applied`] reports the outcome.
    ///
    /// # Errors
    /// The command was not taken.
    pub fn submit(
        &self,
        leader: NodeId,
        term: u64,
        command: Command,
    ) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            self.check_proposal(leader, &command)?;
            self.expedite(command.id().node);
            self.submit_in_term(term, Proposal::Command(command)).await
        })
    }

    /// Notes that a program on `node` is waiting for the log. If this node leads, it sends at once what it has held
    /// back from that node for a batch.
    pub fn expedite(&self, node: NodeId) {
        self.inner.services.pacer.expedite(node.0, Instant::now());
    }

    /// Like [`RaftNode::submit`], for a change that must enter the log in this term or not at all.
    ///
    /// # Errors
    /// The change was not taken.
    pub fn submit_change(
        &self,
        term: u64,
        change: Change,
    ) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            self.check_version(&change)?;
            self.submit_in_term(term, Proposal::Change(change)).await
        })
    }

    /// On the leader: proposes a change of the cluster's metadata. Returns when this node has applied it. The inner
    /// result says whether the state machine has accepted or refused it.
    ///
    /// # Errors
    /// The change could not be proposed, or its outcome is unknown. [`ProposeError`] says after which errors the change
    /// may still be committed.
    pub fn change_registry(
        &self,
        change: Change,
    ) -> BoxFuture<'_, Result<Result<(), ChangeRefusal>, ProposeError>> {
        Box::pin(async move {
            self.check_version(&change)?;
            members::change_registry(&self.inner.raft, change).await
        })
    }

    /// Hands a proposal to openraft, which drops it unless this node is the leader of `term`.
    async fn submit_in_term(&self, term: u64, proposal: Proposal) -> Result<(), ProposeError> {
        let write = self.inner.raft.write(proposal);
        let submitted = write.with_leader(CommittedLeaderId::new(term)).await;
        submitted.map_err(|error| ProposeError::Stopped(error.to_string()))
    }

    /// Fails unless this node is `leader`, has the command's staged file, and the entry would not be too long.
    fn check_proposal(&self, leader: NodeId, command: &Command) -> Result<(), ProposeError> {
        if leader != self.inner.id {
            return Err(ProposeError::NotLeader { leader: self.leader() });
        }
        // The log refuses to write an entry whose staged file is missing, and that would stop the node.
        if let Some(name) = StagedName::from_command(command)
            && !self.inner.staged.confirm_and_retain(name.sha256, name.len)
        {
            return Err(ProposeError::NotStaged);
        }
        let len = encoded_len(command);
        if len > ENTRY_MAX {
            return Err(ProposeError::TooLong { len, max: ENTRY_MAX });
        }
        Ok(())
    }

    /// Refuses a change that needs a later cluster version, so that no entry gets into the log that a member could not
    /// read.
    fn check_version(&self, change: &Change) -> Result<(), ProposeError> {
        Ok(self.cluster_version().require(change.needed_version(), "this change")?)
    }
}

/// The length of the entry of a command, in bytes.
fn encoded_len(command: &Command) -> usize {
    // The clone is cheap: it shares the pages.
    let payload = WirePayload::Command(command.clone());
    encoded_body_len(&WireEntry { id: EntryId::default(), payload })
}
