//! Stores what this node knows of each member's health, its own included.
//!
//! The tasks that measure this node and poll the others write to the [`HealthView`]. The status, the placement of
//! applications and the choice of a leader read from it, and never wait for a disk or the network. It also tells which
//! members differ from the others in their data or in their settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::disk::DiskWatch;
use super::messages::{Capacity, NodeInfo};
use crate::parts::NodeContext;
use crate::safety::{ClusterHealth, MemberHealth, UnknownBecause};
use litefs_py_base::engine::{ConfigDifference, DataDifference, DiskCondition};
use litefs_py_base::{DatabaseName, NodeId};

/// An older report is not used. The poll of a silent member times out sooner and marks its health as unknown, so this
/// limit matters only if this node's own process has been paused.
const REPORT_AGE_MAX: Duration = Duration::from_secs(10);

/// The last known health of all members.
pub struct HealthView {
    context: Arc<NodeContext>,
    /// This node's disk and mount.
    pub disk: Arc<DiskWatch>,
    members: Mutex<BTreeMap<NodeId, Member>>,
}

/// What is known of one member.
#[derive(Default)]
struct Member {
    /// The last health, with the time of its arrival. It holds only for the present connection, because the member may
    /// come back with an empty disk.
    health: Option<(MemberHealth, Instant)>,
    /// The last information that the member has sent. It is kept while the member is away.
    info: Option<NodeInfo>,
    /// How its data differed from this node's at the last comparison. This too is kept while the member is away, because
    /// otherwise a broken connection would hide the difference.
    difference: Option<DataDifference>,
}

impl HealthView {
    /// Creates the view, and starts to watch this node's disk.
    pub fn start(context: &Arc<NodeContext>) -> Arc<Self> {
        let disk = Arc::new(DiskWatch::new(context));
        context.tasks.spawn(Arc::clone(&disk).probe_periodically());
        context.tasks.spawn(Arc::clone(&disk).watch_traffic());
        Arc::new(Self { context: Arc::clone(context), disk, members: Mutex::default() })
    }

    /// Records a member's health. Without a new `info`, the previous one is kept.
    pub(super) fn note(&self, node: NodeId, health: MemberHealth, info: Option<NodeInfo>) {
        let mut members = self.members.lock();
        let member = members.entry(node).or_default();
        member.health = Some((health, Instant::now()));
        member.info = info.or(member.info.take());
    }

    /// Records the result of a comparison with a member. Returns true if a difference has just appeared or ended.
    pub(super) fn note_difference(
        &self,
        node: NodeId,
        difference_now: Option<DataDifference>,
    ) -> bool {
        let mut members = self.members.lock();
        let known = &mut members.entry(node).or_default().difference;
        let had_difference = known.is_some();
        *known = difference_now;
        had_difference != known.is_some()
    }

    /// Returns a member's health. It is unknown if the member is unreachable, or has not reported lately.
    pub fn member(&self, node: NodeId) -> MemberHealth {
        if !self.context.peers.is_up(node) {
            return MemberHealth::unknown(UnknownBecause::Unreachable);
        }
        let last = self.members.lock().get(&node).and_then(|member| member.health.clone());
        let mut health = match last {
            Some((health, at)) if at.elapsed() < REPORT_AGE_MAX => health,
            _ => MemberHealth::unknown(UnknownBecause::NoAnswer),
        };
        if node == self.context.peers.own_id() {
            health.disk = Some(self.disk.condition());
        }
        health
    }

    /// Returns the state of a member's disk, or `None` if the member has not reported lately.
    pub fn disk_of(&self, node: NodeId) -> Option<DiskCondition> {
        self.member(node).disk
    }

    /// Returns the health of all members, by name.
    pub fn cluster_health(&self) -> ClusterHealth {
        let known = self.context.peers.member_list();
        ClusterHealth(
            known
                .members
                .iter()
                .map(|(id, member)| (member.name.clone(), self.member(*id)))
                .collect(),
        )
    }

    /// The room for ordinary files that a member has last reported, even if it is away now.
    pub(super) fn last_capacity(&self, node: NodeId) -> Option<Capacity> {
        self.members.lock().get(&node)?.info.as_ref()?.capacity
    }

    /// Describes a difference in these databases between this node and another one.
    pub(super) fn difference_from(
        &self,
        node: NodeId,
        databases: Vec<DatabaseName>,
    ) -> DataDifference {
        let nodes = vec![
            self.context.peers.name_of(self.context.peers.own_id()),
            self.context.peers.name_of(node),
        ];
        DataDifference::new(nodes, databases)
    }

    /// The differences that this node has found itself. A member whose Raft log contradicts the leader's *halts*, and no
    /// longer answers comparisons. So the leader lists each halted member as a difference too.
    pub(super) fn own_data_differences(&self) -> Vec<DataDifference> {
        let halted = self.context.raft.halted_peers();
        let difference = |node: NodeId| {
            if halted.contains(&node) {
                let halted = Some(self.context.peers.name_of(node));
                return Some(DataDifference { halted, ..self.difference_from(node, Vec::new()) });
            }
            self.members.lock().get(&node)?.difference.clone()
        };
        self.context.peers.others().into_iter().filter_map(difference).collect()
    }

    /// The differences that any member has found, one for each pair of nodes.
    pub fn data_differences(&self) -> Vec<DataDifference> {
        let mut all = self.own_data_differences();
        let conditions =
            self.context.peers.others().into_iter().flat_map(|node| self.member(node).condition);
        all.extend(conditions.flat_map(|condition| condition.data_differences));
        all.sort_by(|one, other| one.nodes.cmp(&other.nodes));
        all.dedup_by(|one, other| one.nodes == other.nodes);
        all
    }

    /// Lists the shared settings that are not equal on the nodes that can be reached, each with the nodes that deviate.
    /// `own_digests` has a digest of this node's value for each setting.
    pub fn config_differences(
        &self,
        own_digests: &BTreeMap<String, String>,
        leader: Option<NodeId>,
    ) -> Vec<ConfigDifference> {
        let known = self.context.peers.member_list();
        let others =
            self.context.peers.others().into_iter().filter(|node| self.context.peers.is_up(*node));
        let members = self.members.lock();
        let all: Vec<_> = others
            .filter_map(|node| Some((node, &members.get(&node)?.info.as_ref()?.digests)))
            .chain([(self.context.peers.own_id(), own_digests)])
            .collect();
        let difference = |key: &String| {
            // Group the nodes by their value of this setting.
            let mut groups = BTreeMap::<_, BTreeSet<NodeId>>::new();
            for (id, digest) in
                all.iter().filter_map(|(id, digests)| Some((*id, digests.get(key)?)))
            {
                groups.entry(digest).or_default().insert(id);
            }
            let mut groups: Vec<_> = groups.into_values().collect();
            // The largest group has the usual value, and the leader's group wins a tie. That group is sorted last and
            // removed, which leaves the nodes that deviate.
            groups
                .sort_by_key(|ids| (ids.len(), leader.is_some_and(|leader| ids.contains(&leader))));
            groups.pop();
            let nodes: Vec<_> = groups.into_iter().flatten().map(|id| known.name_of(id)).collect();
            (!nodes.is_empty()).then(|| ConfigDifference { key: key.clone(), nodes })
        };
        own_digests.keys().filter_map(difference).collect()
    }
}
