//! Gives LiteFS the cluster id from the log, if no node has it.
//!
//! The first primary generates the id, sends it to the daemon, and stores it only after a successful answer
//! (`monitorLeaseAsPrimary`, store.go). The id can reach the log although that request times out, or LiteFS is killed.
//! A LiteFS without the id never becomes primary, and only a primary passes the id on (`monitorLease`), so the cluster
//! would stay without one for ever.

use std::io;

use super::election::{Choice, Election, choose};
use crate::data::write_litefs_cluster_id;
use crate::node::Litefs;

impl Litefs {
    /// Stores the id for this node's LiteFS, if that is needed. Returns whether it did. LiteFS reads it when it starts.
    pub(crate) async fn restore_cluster_id(&self) -> io::Result<bool> {
        let Some(cluster_id) = self.missing_cluster_id() else { return Ok(false) };
        let answers = self.all_statuses().await;
        let membership = self.raft.membership().borrow().clone();
        let lacks_id =
            |node| answers.get(node).is_some_and(|seen| seen.running && seen.cluster_id.is_empty());
        // A member that does not answer may have the id, and all the data.
        if !membership.members.keys().all(lacks_id) {
            return Ok(false);
        }
        // The node that gets the id becomes primary, so it must be the one that an election would choose.
        let voters = &membership.voters;
        let election = Election { voters, answers: &answers, cluster_id: None, waited: true };
        if choose(&election, None) != Choice::Node(self.node_id) {
            return Ok(false);
        }
        let directory = self.settings.directory.clone();
        tokio::task::spawn_blocking(move || write_litefs_cluster_id(&directory, &cluster_id))
            .await??;
        Ok(true)
    }

    /// The id in the log, if this node's LiteFS has none, and no primary can pass it on.
    fn missing_cluster_id(&self) -> Option<String> {
        let state = self.raft.state();
        let is_missing =
            state.lease().holder().is_none() && self.cached_status().cluster_id.is_empty();
        if is_missing { state.lease().cluster_id().map(str::to_owned) } else { None }
    }
}
