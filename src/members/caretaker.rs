//! The background tasks that keep a node's membership in the cluster in order. The node starts each of them once.
//!
//! | Task | What it does |
//! |---|---|
//! | [`follow_members`] | Follows the Raft log's list of members, and connects or disconnects nodes accordingly |
//! | [`listen_for_removal`] | Stops this node when another member says that it was removed |
//! | [`keep_certificate`] | Renews this node's certificate |
//! | [`maintain_membership`] | Announces this node's address, and tells the mesh and the store of large files about the members. On the leader, it also finishes changes of the members, continues a rotation of the cluster's CA, and compares clocks. |
//!
//! The *roster* is this node's own copy of the list of members. Its `index` is the log entry that it comes from, or
//! `None` while it comes from the configuration. The *mesh* is the set of TLS connections to the members on the roster.
//! The *registry* in the replicated state has the intended members, the removed ones and the CA (the `authority`). The
//! [`Arbiter`] hands out the databases' write locks on the leader.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::admission::check_clock;
use super::endpoints::{NewAddressCall, RemovedCall, RenewCall};
use super::founding;
use super::membership::{MembershipManager, unavailable};
use super::returning::StrangerRefusal;
use super::roster::MemberList;
use super::rotation::RotationDelay;
use litefs_py_base::NodeId;
use litefs_py_base::durable;
use litefs_py_base::members::{MemberRefusal, MemberRequest};
use litefs_py_commit::Arbiter;
use litefs_py_logic::cluster::IntendedRole;
use litefs_py_mesh::{Call, Identity, LogMembers, new_key_and_request};
use litefs_py_store::off_worker;
use litefs_py_supervision::Job;

/// The interval of the maintenance. Anything more urgent has an event of its own
/// (docs/internals/decisions/few-wake-ups.md).
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a removed node may take to acknowledge that it was removed.
const REMOVED_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the certificate is checked, and how long the leader may take to sign a new one.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(5);
/// How often the leader compares the nodes' clocks.
const CLOCK_INTERVAL: Duration = Duration::from_mins(5);
/// How long the leader may take to change this node's address in the log.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long another node may take to note this node's new address (`NewAddressCall`).
const NEW_ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);

/// The file in the data directory with the address that this node has announced.
const ANNOUNCED_FILE: &str = "address";

/// Keeps the roster and the mesh up to date with the log's list of members. Runs until the node stops.
pub async fn follow_members(manager: Arc<MembershipManager>, arbiter: Arc<Arbiter>) {
    let mut changes = manager.raft.membership();
    let member_list = manager.roster.current();
    // `save_founding_file` writes the members beside the certificate. If the data directory is ever lost, that file
    // lets the node find them, and keeps it from founding a second cluster.
    if member_list.index.is_some() && manager.raft.applied().borrow().is_some() {
        founding::save_founding_file(&manager.config, &member_list);
    }
    // This remembers since when an unknown node is being refused, so that the error is logged only once.
    let mut refusal = StrangerRefusal::default();
    loop {
        changes.mark_unchanged();
        let before = manager.roster.current();
        // A node that was away refuses the members that have joined meanwhile, perhaps even the leader. So if an
        // unknown node connects, it asks the members that it knows for a newer list.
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

/// Renews this node's certificate whenever that is due, until the node stops.
pub async fn keep_certificate(manager: Arc<MembershipManager>) {
    let renew = || async {
        update_trusted_cas(&manager);
        // An expired certificate is replaced by an interim one first, so that the node can reach the leader.
        manager.update_interim_certificate();
        renew_certificate_if_due(&manager).await
    };
    sleep(POLL_INTERVAL).await;
    Job::new("renewing the certificate", CERTIFICATE_INTERVAL).repeat(renew).await;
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

/// Trusts the CAs that the log lists.
fn update_trusted_cas(manager: &MembershipManager) {
    let state = manager.raft.state();
    let Some(authority) = state.registry().authority() else { return };
    let trusted = authority.trusted_pem();
    if trusted == manager.certificates.ca_pem() {
        return;
    }
    match manager.certificates.trust(&manager.mesh, &trusted) {
        Ok(()) => tracing::info!("the trusted CAs changed"),
        // The old CA signed this node's certificate, which has to be renewed first.
        Err(error) => tracing::debug!(%error, "the trusted CAs cannot change yet"),
    }
}

/// Renews the certificate if it expires soon, or is not from the CA that signs now. Without a CA in the log, the
/// certificates come from elsewhere, and nothing is done.
async fn renew_certificate_if_due(manager: &MembershipManager) -> Result<(), MemberRefusal> {
    let state = manager.raft.state();
    let Some(authority) = state.registry().authority() else { return Ok(()) };
    if manager.certificates.is_due(&authority.signs.certificate_pem) {
        renew(manager).await?;
        tracing::info!("this node's certificate was renewed");
    }
    Ok(())
}

/// Creates a new key, asks the leader to sign a certificate for it, and begins to use both.
async fn renew(manager: &MembershipManager) -> Result<(), MemberRefusal> {
    let (key_pem, request) = new_key_and_request().map_err(unavailable)?;
    let leader = manager.leader()?;
    let chain_pem = if leader == manager.own_id {
        manager.renew(manager.own_id, &request)?
    } else {
        let answer = RenewCall::call(&manager.mesh, leader, &request, CERTIFICATE_INTERVAL);
        answer.await.map_err(unavailable)?
    };
    let identity = Identity { chain_pem, key_pem };
    manager.certificates.install_identity(&manager.mesh, identity).map_err(unavailable)
}

/// Logs a warning for each member whose clock is far from this node's. The answer about its certificates includes its
/// time.
async fn compare_clocks(manager: &MembershipManager) {
    for node in manager.roster.others(manager.own_id) {
        if let Ok(report) = manager.ask_certificates(node).await {
            check_clock(&manager.roster.current().name_of(node), report.unix_ms);
        }
    }
}

/// Tells the cluster this node's address, if its configuration has a new one. Returns `false` while the log does not
/// list this node, so that the caller tries again.
///
/// The address that was announced last is kept in a file. So an unchanged configuration does not undo a change that an
/// operator has made in the log since.
async fn announce_address(manager: &MembershipManager) -> Result<bool, MemberRefusal> {
    let MembershipManager { own_id, config, mesh, roster, .. } = manager;
    let configured = config.members.iter().find(|member| member.id == config.node.id);
    let member_list = roster.current();
    let Some(configured) = configured else { return Ok(false) };
    let Some(listed) = member_list.members.get(own_id) else { return Ok(false) };
    if member_list.index.is_none() {
        return Ok(false);
    }
    let path = config.data_dir.join(ANNOUNCED_FILE);
    // `off_worker` runs blocking I/O without holding up the other tasks of this thread.
    if off_worker(|| std::fs::read_to_string(&path))
        .is_ok_and(|announced| announced.trim() == configured.address)
    {
        return Ok(true);
    }
    if listed.address != configured.address {
        // Changing the address in the log needs a majority, and there may be none until the others find this node. So
        // they are told directly first.
        let others = roster.others(*own_id).into_iter().filter(|id| manager.mesh.is_up(*id));
        let calls = others
            .map(|id| NewAddressCall::call(mesh, id, &configured.address, NEW_ADDRESS_TIMEOUT));
        futures::future::join_all(calls).await;
        let name = listed.name.clone();
        let address = configured.address.clone();
        manager.administer(MemberRequest::SetAddress { name, address }, ANNOUNCE_TIMEOUT).await?;
        tracing::info!(before = listed.address, now = configured.address, "this node has moved");
    }
    let written = off_worker(|| durable::write(&path, configured.address.as_bytes()));
    written.map_err(|error| unavailable(format!("cannot write {}: {error}", path.display())))?;
    Ok(true)
}

/// Gives the cluster its CA's key, if the configuration has it and the cluster does not.
async fn adopt_configured_ca(manager: &MembershipManager) {
    let held = manager.raft.state().registry().authority().is_some();
    if held || manager.certificates.configured_ca().is_none() {
        return;
    }
    if let Err(error) = manager.ensure_authority().await {
        tracing::debug!(%error, "the cluster does not hold its CA's key yet");
    }
}
