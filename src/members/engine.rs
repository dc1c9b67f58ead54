//! Keeps all members on the same replication *engine*, which is either the built-in one or LiteFS.
//!
//! Each node has an engine in its configuration, and each engine has its own data. The Raft log decides which is the
//! cluster's. That [`ClusterEngine`] has these states:
//!
//! - `Open`: nothing has been written yet, and either engine may begin.
//! - `Observed`: the entries show that one engine has written, but no entry names it.
//! - `Recorded`: an entry names the engine. [`MembershipManager::follow_engine`] proposes that entry.
//! - `Disputed`: both engines have written, and no node can know whose data count. So nobody writes until the operator
//!   has given all members the same engine.
//!
//! A node whose engine differs from the observed or recorded one stops, and never becomes a voter.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::timeout;

use super::endpoints::EngineCall;
use super::membership::{ANSWER_TIMEOUT, MembershipManager};
use litefs_py_base::NodeId;
use litefs_py_base::engine::{ProblemKind, SafetyProblem};
use litefs_py_base::members::MemberRefusal;
use litefs_py_config::EngineKind;
use litefs_py_logic::cluster::{Change, ClusterEngine};
use litefs_py_mesh::Call;

/// The error with which a node stops if its engine is not that of its cluster.
#[derive(Debug, Clone, thiserror::Error)]
#[error(
    "this node belongs to a cluster with the engine {cluster}, and its configuration says engine: {own}; its data are \
     kept. Set engine: {cluster}, and start it again. litefs-py convert changes the engine of a whole cluster"
)]
pub struct OtherEngine {
    pub(super) cluster: EngineKind,
    pub(super) own: EngineKind,
}

/// How often the log is checked until the engine is recorded. A transaction can change the result, but causes no
/// notification.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl MembershipManager {
    /// Fails if the log, as far as it is applied, shows another engine than this node's. It also suspends or resumes
    /// the writes to this node's mount, which is read-only during a dispute.
    pub fn enforce_engine(&self) -> Result<(), OtherEngine> {
        let (engine, own) = (self.raft.state().engine(), self.config.engine);
        if engine.admits(own) {
            self.databases.shared().resume_writes();
        } else {
            self.databases.shared().suspend_writes();
        }
        match engine.known() {
            Some(cluster) if cluster != own => Err(OtherEngine { cluster, own }),
            _ => Ok(()),
        }
    }

    /// Waits until [`Self::follow_engine`] finds that the cluster has another engine, which may be never.
    pub async fn until_other_engine(&self) -> OtherEngine {
        let mut receiver = self.other_engine.subscribe();
        let error = receiver.wait_for(Option::is_some).await.ok().and_then(|error| error.clone());
        match error {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }

    /// The problem to show in the status while the engine is disputed, or `None` otherwise.
    pub fn engine_dispute(&self) -> Option<SafetyProblem> {
        (self.raft.state().engine() == ClusterEngine::Disputed).then(|| {
            let text = "members have run both engines, and each engine has its own data, so no node accepts writes";
            SafetyProblem::new(ProblemKind::DataDiffers, "", text).with_next_step(
                "save the databases of both engines with litefs-py export --stale, then give all members the engine \
                 whose data are to stay, and restart them",
            )
        })
    }

    /// The task that gets the engine recorded. It runs until the log has done so, or shows another engine than this
    /// node's.
    pub async fn follow_engine(self: Arc<Self>) {
        // Apply the whole log first. Its beginning may show only one engine, although later entries show a dispute.
        self.raft.catch_up().await;
        if let Some(problem) = self.engine_dispute() {
            tracing::error!("{problem}");
        }
        let mut changes = self.raft.metadata_changes();
        loop {
            changes.mark_unchanged();
            let engine = self.raft.state().engine();
            if let Err(other) = self.enforce_engine() {
                self.other_engine.send_replace(Some(other));
                return;
            }
            if matches!(engine, ClusterEngine::Recorded(_)) {
                return;
            }
            if self.may_record(engine).await {
                let change = Change::Engine(self.config.engine);
                if let Err(error) = self.peers.propose(change, "an engine", ANSWER_TIMEOUT).await {
                    tracing::debug!(%error, "the cluster's engine is not recorded yet");
                }
            }
            // Wait for a change of the state, or for the next poll. The channel fails when Raft has stopped.
            if let Ok(Err(_stopped)) = timeout(POLL_INTERVAL, changes.changed()).await {
                return;
            }
        }
    }

    /// Whether it is up to this node to record its engine as the cluster's. The founder does so in a new cluster, and
    /// otherwise the leader. A dispute ends only when all members run the leader's engine.
    async fn may_record(&self, engine: ClusterEngine) -> bool {
        match engine {
            // The founder is the node whose configuration has `bootstrap: true`.
            ClusterEngine::Open => self.config.bootstrap,
            ClusterEngine::Observed(_) => self.leads(),
            ClusterEngine::Disputed if self.leads() => {
                let members = self.raft.membership().borrow().members.clone();
                let others = members.into_keys().filter(|node| *node != self.own_id);
                let obstacles = join_all(others.map(|node| self.engine_obstacle(node))).await;
                obstacles.iter().all(Option::is_none)
            }
            ClusterEngine::Disputed | ClusterEngine::Recorded(_) => false,
        }
    }

    /// Asks another member for its engine. Returns `None` if it is this node's, and otherwise a reason for the operator.
    pub(super) async fn engine_obstacle(&self, node: NodeId) -> Option<String> {
        let own = self.config.engine;
        match EngineCall::call(&self.mesh, node, &(), ANSWER_TIMEOUT).await {
            Ok(engine) if engine == own => None,
            Ok(engine) => Some(format!("it runs engine: {engine}; set engine: {own} there")),
            Err(error) => Some(format!("it has not said which engine it runs: {error}")),
        }
    }

    /// The engine that a new node has to confirm before it may join. Nobody may join during a dispute.
    pub(super) fn engine_to_confirm(&self) -> Result<EngineKind, MemberRefusal> {
        if let Some(problem) = self.engine_dispute() {
            return Err(MemberRefusal::Refused(problem.to_string()));
        }
        Ok(self.raft.state().engine().known().unwrap_or(self.config.engine))
    }
}
