//! Follows the health of the other members, and acts on it.
//!
//! [`HealthExchange`] runs one long poll for each member. A response has a *stamp*, which is a hash of the member's
//! health. The next request carries that stamp, and the member holds it until its health changes or [`HOLD_TIME`] has
//! passed. Each result is a [`HealthSample`], which has these effects:
//!
//! - It goes into the [`HealthView`], from which the rest of the node reads.
//! - It tells the *arbiter*, the part of the leader that hands out the databases' write locks, how long to keep the
//!   member's locks if it disappears. A member whose disk has stalled loses them at once.
//! - [`Comparison`] checks that the member has the same data as this node.
//!
//! Before a restart, a change of the settings or the stop of a member, the next poll would come too late. So the methods
//! for those call all members at once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde_json::Value;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::sleep;

use super::comparison::Comparison;
use super::messages::{
    HOLD_TIME, HealthCall, HealthRequest, NodeInfoCall, NodeInfoMessage, RestartSupport,
};
use super::own::OwnHealth;
use super::sample::{ANSWER_TIMEOUT, HealthSample};
use super::view::HealthView;
use crate::cluster_settings::ClusterSettings;
use crate::parts::NodeContext;
use crate::safety::{ClusterHealth, MemberHealth, UnknownBecause, check_stop};
use litefs_py_api::Engine;
use litefs_py_base::NodeId;
use litefs_py_base::engine::{DiskCondition, StopCheck};
use litefs_py_config::ChangeError;
use litefs_py_logic::cluster::{CRASH_RESTART_GRACE, PLANNED_RESTART_GRACE};
use litefs_py_mesh::{Call, PeerEvent};

/// How often new members are looked for.
const MEMBERS_INTERVAL: Duration = Duration::from_millis(500);

/// The pause before a member is asked again that has not answered.
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// How long a restart waits for the other nodes to acknowledge its announcement.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(100);

/// Polls the members' health. It also holds this node's own, with which the calls of the others are answered.
pub struct HealthExchange {
    context: Arc<NodeContext>,
    view: Arc<HealthView>,
    pub own: Arc<OwnHealth>,
    /// Changes the settings that all nodes share.
    settings: Arc<ClusterSettings>,
    pub comparison: Comparison,
}

impl HealthExchange {
    /// Starts a task for each member, also for those that join later. The tasks run until this node stops.
    pub fn start(
        context: &Arc<NodeContext>,
        view: &Arc<HealthView>,
        own: Arc<OwnHealth>,
        settings: &Arc<ClusterSettings>,
    ) -> Arc<Self> {
        let exchange = Arc::new(Self {
            context: Arc::clone(context),
            view: Arc::clone(view),
            own,
            settings: Arc::clone(settings),
            comparison: Comparison::new(context, view),
        });
        let this = Arc::clone(&exchange);
        let tasks = context.tasks.clone();
        context.tasks.spawn(async move {
            let mut followed = BTreeSet::new();
            loop {
                // `insert` is true only for a member that has no task yet.
                for node in
                    this.context.peers.others().into_iter().filter(|node| followed.insert(*node))
                {
                    tasks.spawn(Arc::clone(&this).follow(node));
                }
                sleep(MEMBERS_INTERVAL).await;
            }
        });
        exchange
    }

    /// Polls one member whenever it is connected, and forgets its health each time the connection changes.
    async fn follow(self: Arc<Self>, node: NodeId) {
        let mut events = self.context.peers.events();
        loop {
            tokio::select! {
                biased;
                () = connection_change(&mut events, node) => {}
                () = self.follow_connection(node), if self.context.peers.is_up(node) => {}
            }
            // A response holds only for its connection, because the member may come back with an empty disk.
            self.view.note(node, MemberHealth::unknown(UnknownBecause::NoAnswer), None);
        }
    }

    /// Sends one long poll after the other to a connected member. This never returns.
    async fn follow_connection(&self, node: NodeId) {
        let mut last: Option<HealthSample> = None;
        loop {
            let request = last.as_ref().map_or(HealthRequest::Now, HealthSample::next_request);
            let sample = self.ask(node, request, last).await;
            self.apply_sample(node, &sample).await;
            if sample.answer.is_none() {
                sleep(RETRY_DELAY).await;
            }
            last = Some(sample);
        }
    }

    /// Sends one request to a member, which may be this node.
    async fn ask(
        &self,
        node: NodeId,
        request: HealthRequest,
        last: Option<HealthSample>,
    ) -> HealthSample {
        if !self.context.peers.is_up(node) {
            return HealthSample::unanswered(UnknownBecause::Unreachable);
        }
        let sent = Instant::now();
        let answer = if node == self.context.peers.own_id() {
            Ok(self.own.answer(request).await)
        } else {
            let held = if request == HealthRequest::Now { Duration::ZERO } else { HOLD_TIME };
            HealthCall::call(&self.context.peers, node, &request, held + ANSWER_TIMEOUT).await
        };
        match answer {
            Ok(response) => HealthSample::from_response(response, sent.elapsed(), last),
            Err(error) => HealthSample::unanswered(error.into()),
        }
    }

    /// Records a sample, and acts on it.
    async fn apply_sample(&self, node: NodeId, sample: &HealthSample) {
        let answer = sample.answer.as_ref();
        let info = answer.and_then(|answer| answer.node_info.info.clone());
        self.view.note(node, sample.member.clone(), info);
        // The member's free space may have changed, and with it how large the cluster's files may grow.
        self.own.update_file_size_limit();
        let is_stalled = sample.member.disk.as_ref().is_some_and(DiskCondition::is_stalled);
        if is_stalled && !self.view.disk.condition().is_slow() {
            // The member still answers, but it can finish no transaction, and so would never release its write locks. So
            // it is treated as unreachable, unless this node's own disk is slow too.
            self.context.arbiter.handle_unreachable_node(node);
        }
        if let Some(answer) = answer {
            self.update_lock_grace_period(node, &answer.node_info);
            self.comparison.compare(node, answer.fingerprint).await;
        }
    }

    /// Tells the arbiter how long to keep a node's write locks for its next daemon, if the present one ends.
    pub fn update_lock_grace_period(&self, node: NodeId, message: &NodeInfoMessage) {
        if let Some(info) = &message.info {
            let grace_period = match info.restart {
                RestartSupport::Impossible => Duration::ZERO,
                RestartSupport::Possible => CRASH_RESTART_GRACE,
                RestartSupport::Announced => PLANNED_RESTART_GRACE,
            };
            self.context.arbiter.set_restart_grace(node, grace_period);
        }
    }

    /// Asks the others to keep this node's write locks for the next daemon. It is called just before a restart.
    pub async fn announce_restart(&self) {
        self.own.begin_restart();
        let message = self.own.node_info_message();
        let others =
            self.context.peers.others().into_iter().filter(|node| self.context.peers.is_up(*node));
        let tell =
            |node| NodeInfoCall::call(&self.context.peers, node, &message, ANNOUNCEMENT_TIMEOUT);
        join_all(others.map(tell).collect::<Vec<_>>()).await;
    }

    /// Changes settings here, and the shared ones among them on all nodes.
    pub async fn change_everywhere(&self, patch: Value) -> Result<(), ChangeError> {
        self.settings.change(patch).await?;
        // The members' health has digests of their settings, from which the next status tells where the change has failed.
        self.ask_all(HealthRequest::Now).await;
        Ok(())
    }

    /// Decides whether the cluster can do without the member `name`. With `wipe`, that member will also lose its data.
    /// All members test themselves first, so that a stop never relies on one that was just wiped or cannot write.
    /// Returns `None` if this node's list of members is current, and has no such member.
    pub async fn check_stop(
        &self,
        engine: &dyn Engine,
        name: &str,
        wipe: bool,
    ) -> Option<StopCheck> {
        let cluster_health = self.ask_all(HealthRequest::SelfTest).await;
        let status = engine.status();
        let member = status.members.iter().find(|member| member.name.eq_ignore_ascii_case(name));
        let refusal = self.why_status_may_be_stale(&cluster_health, &status.name);
        if let Some(why) = refusal {
            let problems = status.safety.problems;
            return Some(StopCheck { reasons: vec![why], problems, ..StopCheck::default() });
        }
        let member = member?;
        Some(check_stop(&status, &cluster_health, &member.name, wipe))
    }

    /// Unless this node is ready and the voters are stable, its lists of members and applications may be out of date.
    fn why_status_may_be_stale(
        &self,
        cluster_health: &ClusterHealth,
        own_name: &str,
    ) -> Option<String> {
        match cluster_health.ready(own_name) {
            Err(why) => Some(why),
            Ok(_) if self.context.raft.membership().borrow().joint => {
                Some("the voters are changing".to_owned())
            }
            Ok(_) => None,
        }
    }

    /// Sends a request to all members at once, this node included, and returns their health by name.
    async fn ask_all(&self, request: HealthRequest) -> ClusterHealth {
        let ask = async |node: NodeId, name: String| {
            let sample = self.ask(node, request, None).await;
            if node != self.context.peers.own_id() {
                self.apply_sample(node, &sample).await;
            }
            (name, sample.member)
        };
        let known = self.context.peers.member_list();
        let asked: Vec<_> =
            known.members.iter().map(|(id, member)| ask(*id, member.name.clone())).collect();
        ClusterHealth(join_all(asked).await.into_iter().collect())
    }
}

/// Returns when the connection to the node has changed, or may have.
pub async fn connection_change(events: &mut Receiver<PeerEvent>, node: NodeId) {
    loop {
        match events.recv().await {
            Ok(event) if event.node != node => {}
            Ok(_) | Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}
