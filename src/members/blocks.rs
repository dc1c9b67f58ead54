//! Makes sure that a change of the voters loses no large files.
//!
//! The content of a large file is not in the Raft log. It is stored as *blocks*, which the writing node copies to a
//! quorum itself. If the voters changed without regard to that, all nodes that have a block could leave the cluster.
//!
//! The *tree*, the internal database of all files, lists the blocks, and numbers them in the order in which they were
//! *published*, that is, committed. A node's *progress* is the number up to which it has all blocks. Nodes fetch the
//! blocks that they lack in the background. The leader changes the voters in these steps:
//!
//! 1. `first_choice_with_blocks` picks a set of new voters in which a quorum has all blocks so far.
//! 2. `announce_voters` names that set in the tree, so that later blocks go to a quorum of it too, and checks again.
//! 3. The caller changes the voters in Raft. If it does not, `withdraw_announced_voters` takes the announcement back.
//!
//! [`MembershipManager`] carries out all changes of the cluster's members. This file reads and writes the tree through
//! its `files.retention`, and asks the nodes for their progress through `blocks`, this node's store of blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout};

use super::membership::MembershipManager;
use super::steps::Voters;
use litefs_py_base::{DatabaseName, NodeId, QuorumSet};
use litefs_py_files::FileError;

/// How long a change of the voters waits for nodes that lack only the last few blocks, and for each answer of a node.
const FETCH_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A node that is not known to have all blocks.
#[derive(PartialEq, Eq)]
pub(super) enum Lack {
    /// The node has not answered.
    Silent,
    /// The node's progress is too low.
    Behind,
}

/// Why the blocks allow no change of the voters now.
pub(super) enum Obstacle {
    NodesLackBlocks(BTreeMap<NodeId, Lack>),
    /// This node does not serve its files yet.
    Starting,
    /// The tree cannot be read or written.
    Tree(FileError),
}

/// Whether the `next` voters may replace the `present` ones, if only the nodes in `lacking` may lack blocks.
fn has_quorum_with_blocks(
    next: &Voters,
    present: &Voters,
    lacking: &BTreeMap<NodeId, Lack>,
) -> bool {
    // A node whose program is too old for blocks never answers, and must not begin to vote.
    let is_any_new_voter_silent =
        next.difference(present).any(|id| lacking.get(id) == Some(&Lack::Silent));
    !is_any_new_voter_silent
        && QuorumSet::from_voters(next.iter().copied()).is_met(|id| !lacking.contains_key(&id))
}

impl MembershipManager {
    /// `choices` are the possible sets of new voters, the best first. Returns the index of the first set in which a
    /// quorum has all blocks so far. Writers are not told of these sets, so a candidate that cannot store blocks does
    /// not delay any write.
    pub(super) async fn first_choice_with_blocks(
        &self,
        choices: &[Voters],
    ) -> Result<usize, Obstacle> {
        let Some(files) = self.files.get() else {
            // `files` is unset while this node starts, and in a cluster without files. Without a tree there are no
            // blocks, so the first choice will do.
            let has_tree =
                self.config.has_files() && self.databases.find(&DatabaseName::tree()).is_some();
            return if has_tree { Err(Obstacle::Starting) } else { Ok(0) };
        };
        let needed = files.retention.last_published().map_err(Obstacle::Tree)?;
        self.wait_for_blocks(choices, needed).await
    }

    /// Announces the new voters in the tree, so that writers send every later block to a quorum of them too. Succeeds
    /// if a quorum of them has all earlier blocks.
    pub(super) async fn announce_voters(&self, voters: &Voters) -> Result<(), Obstacle> {
        let Some(files) = self.files.get() else { return Ok(()) };
        let needed = files.retention.announce_voters(voters).await.map_err(Obstacle::Tree)?;
        self.wait_for_blocks(std::slice::from_ref(voters), needed).await.map(drop)
    }

    /// Waits briefly until a quorum of one of the `choices` has reached the progress `needed`, and returns the index of
    /// that choice. `needed` is `None` in a cluster without a tree.
    async fn wait_for_blocks(
        &self,
        choices: &[Voters],
        needed: Option<i64>,
    ) -> Result<usize, Obstacle> {
        let Some(needed) = needed else { return Ok(0) };
        let present = self.raft.membership().borrow().voters.clone();
        // If there are no blocks (`needed` is 0), only the nodes that would begin to vote are asked.
        let asked = choices.iter().flatten().filter(|id| needed > 0 || !present.contains(id));
        let mut lacking: BTreeMap<_, _> = asked.map(|id| (*id, Lack::Silent)).collect();
        let deadline = Instant::now() + FETCH_TIMEOUT;
        loop {
            let ask = async |id: NodeId| match timeout(FETCH_TIMEOUT, self.blocks.progress_of(id))
                .await
                .ok()
                .flatten()
            {
                None => Some((id, Lack::Silent)),
                Some(progress) if progress < needed => Some((id, Lack::Behind)),
                Some(_) => None,
            };
            let questions: Vec<_> = lacking.into_keys().map(ask).collect();
            lacking = join_all(questions).await.into_iter().flatten().collect();
            let is_ready = |next: &Voters| has_quorum_with_blocks(next, &present, &lacking);
            if let Some(index) = choices.iter().position(is_ready) {
                return Ok(index);
            }
            if Instant::now() >= deadline {
                return Err(Obstacle::NodesLackBlocks(lacking));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Tells the operator why the change to these voters has to wait.
    pub(super) fn explain_obstacle(&self, obstacle: &Obstacle, voters: &Voters) -> String {
        let lacking = match obstacle {
            Obstacle::NodesLackBlocks(lacking) => lacking,
            Obstacle::Starting => return "the leader is starting".into(),
            Obstacle::Tree(error) => {
                return format!("the leader cannot check the large files: {error}");
            }
        };
        let members = self.roster.current();
        let fault = |id: &NodeId| {
            let what = match lacking.get(id)? {
                Lack::Behind => "lacks some",
                Lack::Silent => "does not answer",
            };
            Some(format!("{} {what}", members.name_of(*id)))
        };
        let faults: Vec<_> = voters.iter().filter_map(fault).collect();
        format!("a quorum of the new voters needs all large files, but {}", faults.join(" and "))
    }

    /// Tells the block store which members are being removed. If only such a member could have a block, and that member
    /// is unreachable, the store counts the block as lost. Otherwise a dead member could never be replaced.
    pub(super) fn report_leaving_to_block_store(&self) {
        let state = self.raft.state();
        let leaving = state.registry().nodes().iter().filter(|(_, node)| !node.stays());
        self.blocks.set_leaving(leaving.map(|(id, _)| *id).collect());
    }

    /// Withdraws the announcement of [`Self::announce_voters`], if the tree names other voters than the present
    /// `voters`. Call this only while no change of the voters is under way.
    pub(super) async fn withdraw_announced_voters(&self, voters: &BTreeSet<NodeId>) {
        if let Some(files) = self.files.get()
            && let Err(error) = files.retention.withdraw_announced_voters(voters).await
        {
            tracing::debug!(%error, "the tree still names other voters");
        }
    }
}
