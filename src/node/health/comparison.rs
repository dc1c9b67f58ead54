//! Checks that each member has the same databases as this node.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::view::HealthView;
use crate::parts::NodeContext;
use litefs_py_base::NodeId;
use litefs_py_base::engine::DataDifference;
use litefs_py_logic::cluster::{Fingerprint, Positions};
use litefs_py_mesh::{Call, calls};

calls! {
    /// Asks a node for the last transaction number and the checksum of each of its databases.
    pub PositionsCall = 93: Postcard<()> => Postcard<Positions>;
}

/// How long this node may take to reach a member's entry. If it lags more, the member makes the comparison.
const CATCH_UP_TIMEOUT: Duration = Duration::from_millis(500);
const POSITIONS_TIMEOUT: Duration = Duration::from_secs(2);

/// Compares a member's data with this node's, whenever the member answers. Otherwise two nodes with different rows
/// would both look healthy.
pub struct Comparison {
    context: Arc<NodeContext>,
    view: Arc<HealthView>,
}

impl Comparison {
    pub(super) fn new(context: &Arc<NodeContext>, view: &Arc<HealthView>) -> Self {
        Self { context: Arc::clone(context), view: Arc::clone(view) }
    }

    /// Answers a [`PositionsCall`].
    pub fn positions(&self) -> Positions {
        Positions::from_state(&self.context.raft.state())
    }

    /// Compares a member's digest of its databases with this node's digest at the same log entry, and logs when a
    /// difference appears or ends. Nothing changes if this node has no digest for that entry.
    pub(super) async fn compare(&self, node: NodeId, theirs: Fingerprint) {
        let mut applied = self.context.raft.applied();
        // Wait briefly until this node has applied the member's entry. After a timeout, `agrees_with` returns `None`.
        let reached =
            applied.wait_for(|ours| ours.is_some_and(|entry| entry.index >= theirs.entry.index));
        let _in_time = timeout(CATCH_UP_TIMEOUT, reached).await.is_ok();
        let Some(agrees) = self.context.raft.agrees_with(theirs) else { return };
        let difference = if agrees { None } else { Some(self.describe(node).await) };
        if self.view.note_difference(node, difference.clone()) {
            if let Some(difference) = difference {
                tracing::error!("{difference}");
            } else {
                tracing::info!(
                    node = self.context.peers.name_of(node),
                    "its data equals this node's again"
                );
            }
        }
    }

    /// Finds out which databases differ. The list stays empty if the member does not answer.
    async fn describe(&self, node: NodeId) -> DataDifference {
        let theirs = PositionsCall::call(&self.context.peers, node, &(), POSITIONS_TIMEOUT).await;
        let databases = theirs.map_or_default(|theirs| self.positions().suspect_databases(&theirs));
        self.view.difference_from(node, databases)
    }
}
