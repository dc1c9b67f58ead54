//! Makes a change of a file visible on all nodes as soon as its writer has got the answer.
//!
//! Directories and ordinary files are stored in a replicated database, the *tree*. A follower applies a change of the
//! tree a moment after the writer got its answer, so a program on the follower could still find the old size of a file
//! that was just closed. *Announcements* close that gap:
//!
//! 1. While the Raft log commits the change, the writer's node sends the other nodes its *keys*, numbers that stand for
//!    the names and files that will change ([`Announcer::send`]). The writer waits for their answers too.
//! 2. Each of those nodes stores the keys ([`Announcer::receive`]). It answers only when the kernel's cache of those
//!    names has expired, so that each later reader reaches the mount.
//! 3. Before the mount answers a reader, it looks the reader's key up ([`AnnouncedChanges::awaited_change`]). If the
//!    key was announced, the reader waits until its node *shows* the change, that is, until a new reader of the tree
//!    sees it ([`AnnouncedChanges::until_shown`]).
//!
//! [`Announcer`] sends and stores announcements, and knows nothing of the tree. [`AnnouncedChanges`] is a handle that
//! borrows it, and adds the knowledge of which changes this node shows.
//!
//! A [`TreeChange`] has one of two forms. The first is a transaction of the tree. The second is cheaper, and is used by
//! the node that runs an application: that node numbers the changes of the application's files (its *records*), and
//! puts them into the log in *batches*. Readers see a record as soon as their node has it, on top of the tree.
//!
//! Nothing but the freshness of reads depends on this, so all waits are short, and errors are ignored.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::{OptionFuture, join_all};
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::catalog::Catalog;
use super::consensus::rpc::{AnnounceCall, AnnounceRecordsCall};
use super::database::Shared;
use super::visibility::Visibility;
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_logic::cluster::Batch;
use litefs_py_mesh::Call;

/// How long a writer waits for another node's answer. That node answers only when its kernel's cache of the announced
/// names has expired.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(150);

/// How long an announcement holds readers back. It needs a limit, because its change may never be committed.
const LIFETIME: Duration = Duration::from_millis(500);

/// A change of the files that is on its way through the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TreeChange {
    /// The transaction of the tree with this transaction number (TXID).
    Transaction(u64),
    /// The records that `node` has made in an application's directory, up to the one with this `number`.
    Records { node: NodeId, directory: String, number: i64 },
}

/// An announcement that this node has received. Readers of its keys wait no longer than `until`.
struct Received {
    change: TreeChange,
    keys: Vec<u64>,
    until: Instant,
}

/// Receives the keys of an announcement. Returns until when the kernel may still have their old values in its cache, or
/// `None` if it has none. The announcement is answered only after that time.
pub type AnnouncementListener = Box<dyn Fn(&[u64]) -> Option<Instant> + Send + Sync>;

/// The exchange of announcements with the other nodes: it sends this node's, and stores those that it has received.
#[derive(Default)]
pub struct Announcer {
    /// The mount's listener, which knows which of the announced names the kernel has cached.
    listener: OnceLock<AnnouncementListener>,
    received: Mutex<Vec<Received>>,
    /// The nodes that did not answer the last announcement in time. Nobody waits for them until they answer again.
    unresponsive: Mutex<BTreeSet<NodeId>>,
}

impl Announcer {
    /// Only the first listener is kept.
    pub(super) fn set_listener(&self, listener: AnnouncementListener) {
        let _ = self.listener.set(listener);
    }

    /// Until when the kernel may have old values of these keys in its cache, or `None` if it has none.
    pub(super) fn kernel_cache_expiry(&self, keys: &[u64]) -> Option<Instant> {
        self.listener.get().and_then(|listener| listener(keys))
    }

    /// Stores a received announcement, and drops those that have expired or whose change is shown.
    pub(super) fn receive(
        &self,
        change: TreeChange,
        keys: Vec<u64>,
        is_shown: impl Fn(&TreeChange) -> bool,
        now: Instant,
    ) {
        let mut received = self.received.lock();
        received.retain(|earlier| earlier.until > now && !is_shown(&earlier.change));
        received.push(Received { change, keys, until: now + LIFETIME });
    }

    /// The last change of this key that was announced and is not shown, and for how much longer it may be waited for.
    pub(super) fn last_unshown(
        &self,
        key: u64,
        is_shown: impl Fn(&TreeChange) -> bool,
        now: Instant,
    ) -> Option<(TreeChange, Duration)> {
        let received = self.received.lock();
        let last = received.iter().rfind(|announcement| {
            announcement.keys.contains(&key) && !is_shown(&announcement.change)
        })?;
        let time_left = last.until.checked_duration_since(now)?;
        Some((last.change.clone(), time_left))
    }

    /// Sends an announcement to all reachable nodes. The returned task ends when all of them have answered or timed out,
    /// apart from the `unresponsive` ones. Returns `None` if nothing is sent.
    pub(super) fn send(
        self: &Arc<Self>,
        shared: &Shared,
        change: TreeChange,
        keys: Vec<u64>,
    ) -> Option<JoinHandle<()>> {
        let mut nodes = shared.group.others();
        nodes.retain(|node| shared.group.can_reach(*node));
        if nodes.is_empty() || keys.is_empty() {
            return None;
        }
        let request = match change {
            TreeChange::Transaction(txid) => AnnounceCall::write_request(&(txid, keys)),
            TreeChange::Records { directory, number, .. } => {
                AnnounceRecordsCall::write_request(&(directory, number, keys))
            }
        };
        let request = request.ok()?;
        let announce_to = |node: NodeId| {
            let this = Arc::clone(self);
            let group = Arc::clone(&shared.group);
            let request = request.clone();
            async move {
                match group.call(node, request, ANSWER_TIMEOUT).await {
                    Ok(_) => this.unresponsive.lock().remove(&node),
                    Err(_) => this.unresponsive.lock().insert(node),
                };
            }
        };
        // The unresponsive nodes get the announcement too, but in tasks that nobody waits for.
        let unresponsive = self.unresponsive.lock().clone();
        for node in nodes.extract_if(.., |node| unresponsive.contains(node)) {
            shared.runtime.spawn(announce_to(node));
        }
        let answered = join_all(nodes.into_iter().map(announce_to));
        Some(shared.runtime.spawn(async { drop(answered.await) }))
    }
}

/// Joins the [`Announcer`] with the state of this node's tree, for the crate `files`: its readers wait here for the
/// changes of other nodes, and its writers announce their batches.
#[derive(Clone, Copy)]
pub struct AnnouncedChanges<'a> {
    /// This node's databases, among them the tree. Its `shared()` has the Raft `group` and the runtime.
    catalog: &'a Arc<Catalog>,
    /// The node's one [`Announcer`], which stores the announcements that it has received.
    announcements: &'a Arc<Announcer>,
}

impl<'a> AnnouncedChanges<'a> {
    pub(crate) fn new(catalog: &'a Arc<Catalog>, announcements: &'a Arc<Announcer>) -> Self {
        Self { catalog, announcements }
    }

    /// The change of this key that a reader has to wait for, and for how much longer.
    pub fn awaited_change(self, key: u64) -> Option<(TreeChange, Duration)> {
        self.announcements.last_unshown(key, |change| self.is_shown(change), Instant::now())
    }

    /// Whether a new reader of the tree sees the change.
    pub(crate) fn is_shown(self, change: &TreeChange) -> bool {
        let shown_txid = self.catalog.position_of(&DatabaseName::tree()).txid.0;
        txid_of(self.catalog.shared(), change).is_some_and(|txid| txid <= shown_txid)
    }

    /// Waits until this node shows the change, but no longer than `timeout`.
    pub async fn until_shown(self, change: TreeChange, timeout: Duration) {
        let shared = self.catalog.shared();
        let catalog = Arc::clone(self.catalog);
        let shown = async move {
            let mut applied = catalog.shared().applied.subscribe();
            // Wait for further log entries until the change's TXID is known, and then until the tree has reached it.
            // The `timeout` given here limits only the second wait. The one around `shown` below limits both together.
            loop {
                if let Some(txid) = txid_of(catalog.shared(), &change) {
                    return Visibility::new(&catalog)
                        .try_until_shows_txid(&DatabaseName::tree(), txid, timeout)
                        .await;
                }
                if applied.changed().await.is_err() {
                    return;
                }
            }
        };
        // The wait runs on the daemon's runtime, which has the timer. After a timeout, the caller reads what this node has.
        let _ =
            shared.runtime.spawn(async move { tokio::time::timeout(timeout, shown).await }).await;
    }

    /// Tells the other nodes that a batch of records will change these keys. The future ends when they have answered.
    /// The announcement is sent even if the future is dropped.
    pub fn announce_batch(self, batch: &Batch, keys: Vec<u64>) -> impl Future<Output = ()> + use<> {
        let shared = self.catalog.shared();
        let change = TreeChange::Records {
            node: shared.group.own_id(),
            directory: batch.directory.clone(),
            number: batch.last_number,
        };
        let sending = self.announcements.send(shared, change, keys);
        // The task only fails if the node is stopping.
        async move { drop(OptionFuture::from(sending).await) }
    }
}

/// The transaction number (TXID) that the tree has to reach before the change is shown. Returns `None` if the change
/// consists of records that have not arrived yet.
fn txid_of(shared: &Shared, change: &TreeChange) -> Option<u64> {
    match change {
        TreeChange::Transaction(txid) => Some(*txid),
        TreeChange::Records { node, directory, number } => {
            // A record builds on all transactions of the tree that precede it in the log, and `tree_txid` is the last
            // of those. For example, if the log has transaction 7 and then the record, a reader sees the change once
            // this node has received the record, and its tree has reached transaction 7.
            let last = shared.committed_batches.lock().last_record(*node, directory)?;
            (last.number >= *number).then_some(last.tree_txid)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TIMEOUT, TestNode};

    /// A reader waits for a key that another node has just changed, until the change is shown or the announcement
    /// expires.
    #[test]
    fn only_what_was_announced_is_waited_for() {
        let announcements = Announcer::default();
        let now = Instant::now();
        let up_to = |shown| move |it: &TreeChange| matches!(it, TreeChange::Transaction(txid) if *txid <= shown);
        let receive =
            |txid, keys| announcements.receive(TreeChange::Transaction(txid), keys, up_to(5), now);
        let pending = |shown, at| {
            [1, 2, 3].map(|key| match announcements.last_unshown(key, up_to(shown), at) {
                Some((TreeChange::Transaction(txid), _)) => Some(txid),
                _ => None,
            })
        };
        receive(7, vec![1, 2]);
        receive(8, vec![2]);
        assert_eq!(pending(5, now), [Some(7), Some(8), None]);
        receive(9, vec![3]);
        assert_eq!(pending(7, now), [None, Some(8), Some(9)]);
        assert_eq!(pending(7, now + 2 * LIFETIME), [None; 3]);
    }

    #[test]
    fn a_change_is_pending_until_the_tree_shows_it() {
        let node = TestNode::serving();
        let changes = node.databases.announced_changes();
        let change = TreeChange::Transaction(1);
        node.databases.announcements.receive(
            change.clone(),
            vec![5],
            |_| false,
            Instant::now() + TIMEOUT,
        );
        assert_eq!(changes.awaited_change(5).map(|(change, _)| change), Some(change));
        assert_eq!(changes.awaited_change(6), None);
        node.commit(&DatabaseName::tree(), "CREATE TABLE a(x)");
        assert_eq!(changes.awaited_change(5), None);
    }
}
