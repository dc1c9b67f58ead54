//! Stops a node whose machine is a copy: one that was cloned, or restored from an old backup.
//!
//! According to its files, such a node is a member. If it took part, it could split the cluster's history. There are
//! two cases:
//!
//! - **The original is still running.** It then answers at this node's own address, which
//!   [`MembershipManager::check_for_duplicate`] detects.
//! - **The copy is old.** Say that n1 was backed up while it was the only voter, and n2 and n3 have joined since. The
//!   restored n1 would form a quorum alone. But n2 and n3 keep connecting to it. To n1 they are *strangers*: they have
//!   certificates of its cluster, but are not on its list of members. Each names a log entry that lists both itself
//!   and n1 as members. So a node that would decide alone first waits briefly for strangers (`allow_raft_unless_stale`),
//!   and a leader stops when a stranger names an entry that it lacks ([`MembershipManager::watch_for_newer_logs`]).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::watch::Sender;

use super::membership::MembershipManager;
use litefs_py_base::NodeId;
use litefs_py_mesh::Stranger;
use litefs_py_raft::RaftError;

/// How long a node that would decide alone waits for others to connect. It is longer than their delay between attempts.
const STRANGERS_TIMEOUT: Duration = Duration::from_millis(700);

/// How often the node looks for another process with its identity, and how long that one may take to answer.
const DUPLICATE_POLL_INTERVAL: Duration = Duration::from_secs(5);
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(1);

/// Another process has this node's identity.
#[derive(Debug, thiserror::Error)]
#[error(
    "another process runs as {name}, at {address}: one of the two machines is a copy of the other; stop \
     that one, or let this one in as a node of its own (litefs-py join --replace)"
)]
pub struct DuplicateNode {
    name: String,
    address: String,
}

/// Whether this node leads by a log that the cluster has left behind.
///
/// A stranger has named a committed entry that lists it and this node as members. If this node lacks that entry, it may
/// merely lag, or be a deposed leader that does not know it yet. But a true leader has everything that is committed
/// (Raft, section 5.4.3). So if a majority has acknowledged this node as its leader *after* it heard of the entry, its
/// log must be an old copy. The two durations say how long ago each of those happened.
#[must_use]
fn has_stale_log(
    leads: bool,
    lacks_entry: bool,
    since_heard: Duration,
    since_acknowledged: Duration,
) -> bool {
    let was_acknowledged_after_hearing = since_acknowledged <= since_heard;
    leads && lacks_entry && was_acknowledged_after_hearing
}

impl MembershipManager {
    /// Looks for another process with this node's identity at the address where the others reach this node. One of
    /// the two machines is then a copy. If both took part, there could be two leaders in one term.
    ///
    /// # Errors
    /// Such a process exists.
    pub async fn check_for_duplicate(&self) -> Result<(), DuplicateNode> {
        let known = self.roster.current();
        let Some(own) = known.members.get(&self.own_id) else { return Ok(()) };
        let name = own.name.clone();
        let address = own.address.clone();
        let asked =
            tokio::time::timeout(DUPLICATE_TIMEOUT, self.mesh.is_another_at(&address)).await;
        if asked == Ok(true) { Err(DuplicateNode { name, address }) } else { Ok(()) }
    }

    /// Repeats [`Self::check_for_duplicate`], because the copy may be started later. `failure` gets the reason to stop
    /// the node.
    pub async fn watch_for_duplicates(self: Arc<Self>, failure: Sender<Option<String>>) {
        loop {
            tokio::time::sleep(DUPLICATE_POLL_INTERVAL).await;
            if let Err(copy) = self.check_for_duplicate().await {
                tracing::error!(%copy, "this node stops");
                failure.send_replace(Some(copy.to_string()));
                return;
            }
        }
    }

    /// Raft neither founds a cluster nor stands for election before this is called. This first checks that the node is
    /// no stale copy, and then lets Raft begin. If Raft fails, `failure` gets the reason to stop the node.
    ///
    /// `is_resuming` says that only the daemon was restarted, while applications kept their databases open. The data
    /// directory cannot be an old copy then, and the check is skipped.
    pub async fn allow_raft_or_fail(
        self: Arc<Self>,
        is_resuming: bool,
        failure: Sender<Option<String>>,
    ) {
        if let Err(error) = self.allow_raft_unless_stale(is_resuming).await {
            failure.send_replace(Some(error.to_string()));
        }
    }

    /// Lets Raft begin, unless this node would be a quorum alone and a stranger shows that its log is old. The node is
    /// then told to stop, which is no error of Raft.
    async fn allow_raft_unless_stale(&self, is_resuming: bool) -> Result<(), RaftError> {
        if !is_resuming && self.raft.is_alone().await? {
            tokio::time::sleep(STRANGERS_TIMEOUT).await;
            let stranger = self.mesh.strangers().borrow().clone();
            if let Some(stranger) = stranger.filter(|stranger| self.lacks_entry_of(stranger)) {
                self.stop_as_stale(&stranger);
                return Ok(());
            }
        }
        self.raft.allow_campaigning().await
    }

    /// Stops this node when a stranger shows that its log is an old copy. Runs until then.
    pub async fn watch_for_newer_logs(self: Arc<Self>) {
        let mut strangers = self.mesh.strangers();
        let mut first_heard: BTreeMap<NodeId, Instant> = BTreeMap::new();
        // A stranger that is refused keeps reconnecting, so the check is repeated without a timer.
        while strangers.changed().await.is_ok() {
            let Some(stranger) = strangers.borrow_and_update().clone() else { continue };
            let since_heard =
                first_heard.entry(stranger.node).or_insert_with(Instant::now).elapsed();
            let since_acknowledged =
                self.raft.acknowledged_heartbeat_age().unwrap_or(Duration::MAX);
            if has_stale_log(
                self.leads(),
                self.lacks_entry_of(&stranger),
                since_heard,
                since_acknowledged,
            ) {
                self.stop_as_stale(&stranger);
                return;
            }
        }
    }

    /// Whether this node's log lacks the entry that made the stranger a member. That is so if its own last list of
    /// members is older than that entry, and it has never heard of the stranger's id, neither in Raft's membership nor
    /// in the registry of present and former members. The registry rules out a stranger that was just removed.
    fn lacks_entry_of(&self, stranger: &Stranger) -> bool {
        let membership = self.raft.membership().borrow().clone();
        membership.index.is_none_or(|index| stranger.index > index)
            && !membership.members.contains_key(&stranger.node)
            && !self.raft.state().registry().nodes().contains_key(&stranger.node)
    }

    /// Tells the node to stop, in the same way as after its removal: it has to join again with empty data.
    fn stop_as_stale(&self, stranger: &Stranger) {
        let me = self.roster.current().name_of(self.own_id);
        self.removed.send_replace(Some(format!(
            "{} (number {}) is a member by entry {} of the cluster's log, which this node's log lacks: its data is \
             an old copy, and the cluster went on without it. Remove it there first: litefs-py member remove {me}",
            stranger.name, stranger.node, stranger.index
        )));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FOLLOWS: bool = false;
    const HAS_ENTRY: bool = false;
    const LACKS_ENTRY: bool = true;
    const LEADS: bool = true;

    #[test]
    fn a_leader_that_lacks_a_committed_entry_has_a_stale_log() {
        let ms = Duration::from_millis;
        assert!(has_stale_log(LEADS, LACKS_ENTRY, ms(5), ms(0)), "alone it is its own majority");
        assert!(
            !has_stale_log(FOLLOWS, LACKS_ENTRY, ms(900), ms(0)),
            "it lags, and will get the entry"
        );
        assert!(
            !has_stale_log(LEADS, HAS_ENTRY, ms(900), ms(0)),
            "a member that is being added or removed"
        );
        assert!(
            !has_stale_log(LEADS, LACKS_ENTRY, ms(5), ms(900)),
            "a leader that was cut off, and steps down soon"
        );
    }
}
