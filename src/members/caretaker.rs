//! The background tasks that keep a node's membership in the cluster in order. The node starts each of them once.
//!
//! 1. [`follow_members`] follows the Raft log's list of members, and connects or disconnects nodes accordingly.
//! 2. [`listen_for_removal`] stops this node when another member says that it was removed.
//! 3. [`maintain_membership`] does the periodic work. On each node, it announces the node's address, and passes the
//!    members and the trusted CAs on to the parts that need them. On the leader, it also finishes changes of the
//!    members, continues a rotation of the cluster's CA, and compares clocks.
//!
//! They work through the node's [`MembershipManager`], which sees the members in four forms:
//!
//! | Name | Meaning |
//! |---|---|
//! | The *registry* | Who should be a member and who was removed, in the replicated state. It also has the CA. |
//! | Raft's *membership* | Who is a member. The leader brings it into line with the registry. |
//! | The *roster* | This node's copy of that membership and of the removed nodes, as a [`MemberList`] |
//! | The *mesh* | The TLS connections to the members on the roster |
//!
//! The roster's `index` is the log entry that it comes from, or `None` while it comes from the configuration. The
//! [`Arbiter`] hands out the databases' write locks on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::admission::check_clock;
use super::endpoints::RemovedCall;
use super::founding;
use super::membership::MembershipManager;
use super::own_address::announce_address;
use super::renewal::{adopt_configured_ca, update_trusted_cas};
use super::returning::StrangerRefusal;
use super::roster::MemberList;
use super::rotation::RotationDelay;
use litefs_py_base::NodeId;
use litefs_py_commit::Arbiter;
use litefs_py_logic::cluster::IntendedRole;
use litefs_py_mesh::{Call, LogMembers};

/// The interval of the maintenance. Anything more urgent has an event of its own
/// (docs/internals/decisions/few-wake-ups.md).
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a removed node may take to acknowledge that it was removed.
const REMOVED_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the leader compares the nodes' clocks.
const CLOCK_INTERVAL: Duration = Duration::from_mins(5);

/// Keeps the roster and the mesh up to date with the log's list of members. Runs until the node stops.
pub async fn follow_members(manager: Arc<MembershipManager>, arbiter: Arc<Arbiter>) {
    let mut changes = manager.raft.membership();
    let member_list = manager.roster.current();
    // Once the members are known from the log, they are written into a file beside the certificate. If the data
    // directory is ever lost, that file lets the node find the members, and keeps it from founding a second cluster.
    if member_list.index.is_some() && manager.raft.applied().borrow().is_some() {
        founding::save_founding_file(&manager.config, &member_list);
    }
    // This remembers since when an unknown node is being refused, so that the error is logged only once.
    let mut refusal = StrangerRefusal::default();
    loop {
        changes.mark_unchanged();
        let before = manager.roster.current();
        // A node that was away does not know the members that have joined meanwhile, and refuses their connections,
        // perhaps even the leader's. So if an unknown node connects, this node asks the known members for a newer list.
        if manager.learn_of_new_members(&mut refusal).await {
            act_on_roster(&manager, &arbiter, &before).await;
        }
        follow_log_once(&manager, &arbiter).await;
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Updates the roster if Raft's members or the registry's removed nodes differ from it.
async fn follow_log_once(manager: &MembershipManager, arbiter: &Arbiter) {
    let before = manager.roster.current();
    let same_members = manager.raft.membership().borrow().index == before.index;
    if same_members && removed_members(manager).keys().all(|id| before.removed.contains_key(id)) {
        return;
    }
    // A node that catches up replays old lists, so the roster has to know whether this node is up to date.
    let is_up_to_date = is_current(manager).await;
    let in_log = manager.raft.membership().borrow().clone();
    let removed = removed_members(manager);
    let has_changed = manager.roster.follow(&in_log, removed, is_up_to_date);
    if has_changed {
        act_on_roster(manager, arbiter, &before).await;
    }
}

/// Connects to the members that the roster has gained since it was `before`, and disconnects those that it has lost.
async fn act_on_roster(manager: &MembershipManager, arbiter: &Arbiter, before: &MemberList) {
    let member_list = manager.roster.current();
    if member_list.index.is_some() {
        founding::save_founding_file(&manager.config, &member_list);
    }
    tell_mesh(manager);
    let gone = before.members.keys().filter(|id| !member_list.members.contains_key(id));
    let gone: Vec<NodeId> = gone.copied().filter(|id| *id != manager.own_id).collect();
    if manager.leads() {
        // Tell the removed nodes of their removal now, before `set_peers` closes the connections to them.
        let calls =
            gone.iter().map(|id| RemovedCall::call(&manager.mesh, *id, &(), REMOVED_TIMEOUT));
        futures::future::join_all(calls).await;
    }
    if let Err(error) = manager.mesh.set_peers(member_list.peers()) {
        tracing::error!(%error, "cannot connect to the members that the log lists");
    }
    for id in gone {
        // The removed node can no longer return its write locks, so the arbiter frees them.
        arbiter.handle_unreachable_node(id);
    }
}

/// The former members, as far as this node has applied the log.
fn removed_members(manager: &MembershipManager) -> BTreeMap<NodeId, String> {
    let state = manager.raft.state();
    let nodes = state.registry().nodes().iter();
    let removed = nodes.filter(|(_, node)| node.role == IntendedRole::Removed);
    removed.map(|(id, node)| (*id, node.name.clone())).collect()
}

/// Tells the mesh what it has to exchange with other nodes when they connect: the log index of this node's list of
/// members, the removed members, and the cluster's version.
pub fn tell_mesh(manager: &MembershipManager) {
    let member_list = manager.roster.current();
    let applied = manager.raft.applied().borrow().map(|entry| entry.index);
    // Other nodes take the index as proof that this node is a member, so it is passed on only once its entry is
    // applied. Before that, the entry may never be committed.
    let index = member_list.index.filter(|index| applied.is_some_and(|applied| applied >= *index));
    let version = manager.raft.cluster_version();
    manager.mesh.set_log_members(LogMembers {
        index,
        removed: member_list.removed.clone(),
        version,
    });
}

/// Waits until another member says that this node was removed, and then tells the node to stop. A node that was away
/// cannot learn that from its own log.
pub async fn listen_for_removal(manager: Arc<MembershipManager>) {
    let mut removed_by = manager.mesh.removed_by();
    if let Ok(by) = removed_by.wait_for(Option::is_some).await
        && let Some(by) = *by
    {
        manager.note_removal_by(by);
    }
}

/// Whether this node has applied everything that the leader has committed by now. This asks the leader. The node's own
/// commit index would not do: while the node catches up, that covers only the entries that it was sent so far.
async fn is_current(manager: &MembershipManager) -> bool {
    let Ok(committed) = manager.raft.read_index(POLL_INTERVAL).await else { return false };
    manager.raft.status().applied.is_some_and(|applied| applied.index >= committed.index)
}

/// Runs the periodic checks once a second, until the node stops.
pub async fn maintain_membership(manager: Arc<MembershipManager>) {
    let mut clocks_compared: Option<Instant> = None;
    let mut rotation_delay = RotationDelay::default();
    let mut is_announced = false;
    loop {
        sleep(POLL_INTERVAL).await;
        tell_mesh(&manager);
        // The store of large files does not wait for answers of members that are being removed.
        manager.report_leaving_to_block_store();
        update_trusted_cas(&manager);
        if !is_announced {
            is_announced = announce_address(&manager).await.unwrap_or_else(|error| {
                tracing::debug!(%error, "this node's address is not announced yet");
                false
            });
        }
        if !manager.leads() {
            // A follower only fetches the reasons why changes of the members wait, for its status.
            manager.fetch_wait_reasons().await;
            continue;
        }
        // If the replicated state has no CA yet and the configuration has one, the cluster takes that over.
        adopt_configured_ca(&manager).await;
        // If an operator's request holds the lock, this round is skipped.
        if let Ok(_one_change) = manager.change_lock.try_lock() {
            // `reconcile` brings Raft's membership into line with the registry.
            if let Err(error) = manager.reconcile().await {
                tracing::debug!(%error, "the change of the members is not finished yet");
            }
            manager.continue_rotation(&mut rotation_delay).await;
        }
        if clocks_compared.is_none_or(|at| at.elapsed() > CLOCK_INTERVAL) {
            clocks_compared = Some(Instant::now());
            compare_clocks(&manager).await;
        }
    }
}

/// Logs a warning for each member whose clock is far from this node's. It asks for the member's certificates only
/// because that answer includes the member's time.
async fn compare_clocks(manager: &MembershipManager) {
    for node in manager.roster.others(manager.own_id) {
        if let Ok(report) = manager.ask_certificates(node).await {
            check_clock(&manager.roster.current().name_of(node), report.unix_ms);
        }
    }
}
