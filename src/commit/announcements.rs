//! Makes a change of a file visible on all nodes as soon as its writer has got the answer.
//!
//! Directories and ordinary files are stored in a replicated database, the *tree*. A follower applies a change of it a
//! moment after the writer got its answer, so a program there could still find the old size of a file that was just
//! closed. To close that gap, a node *announces* each change to the others while the Raft log commits it. The
//! announcement lists *keys*, numbers that stand for the names and files that will change. A reader that asks for one of
//! them waits until its node *shows* the change, that is, until a new reader sees it. Nothing but the freshness of reads
//! depends on this.
//!
//! [`Announcements`] sends announcements and stores the received ones. [`AnnouncedChanges`] compares those with the tree,
//! for the mount's readers.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::consensus::rpc::{AnnounceCall, AnnounceRecordsCall};
use super::database::Shared;
use litefs_py_base::NodeId;
use litefs_py_mesh::Call;

/// How long a writer waits for another node's answer. That node may have to wait until its kernel forgets a name.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(150);

/// How long an announcement holds readers back. It needs a limit, because its change may never be committed.
const LIFETIME: Duration = Duration::from_millis(500);

/// A change of the files that is on its way through the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Announced {
    /// The transaction of the tree with this TXID.
    Transaction(u64),
    /// The *records* of a node in an application's directory, up to this number. A record describes one change of files,
    /// and is logged without a transaction of the tree.
    Records { node: NodeId, directory: String, number: i64 },
}

/// An announcement that this node has received. Readers of its keys wait no longer than `until`.
struct Announcement {
    change: Announced,
    keys: Vec<u64>,
    until: Instant,
}

/// Receives the keys of an announcement, and returns until when this node may still show their old values.
pub type AnnouncementListener = Box<dyn Fn(&[u64]) -> Option<Instant> + Send + Sync>;

/// The announcements that this node sends and receives.
#[derive(Default)]
pub struct Announcements {
    /// The mount's listener, which knows which of the announced names the kernel has cached.
    pub on_hearing: OnceLock<AnnouncementListener>,
    heard: Mutex<Vec<Announcement>>,
    /// The nodes that did not answer the last announcement in time. Nobody waits for them until they answer again.
    silent: Mutex<BTreeSet<NodeId>>,
}

impl Announcements {
    /// Stores a received announcement, and drops those that have expired or whose change is shown.
    pub(super) fn hear(
        &self,
        change: Announced,
        keys: Vec<u64>,
        is_shown: impl Fn(&Announced) -> bool,
        now: Instant,
    ) {
        let mut heard = self.heard.lock();
        heard.retain(|one| one.until > now && !is_shown(&one.change));
        heard.push(Announcement { change, keys, until: now + LIFETIME });
    }

    /// The last change of this key that was announced and is not shown, and for how much longer it may be waited for.
    pub(super) fn pending(
        &self,
        key: u64,
        is_shown: impl Fn(&Announced) -> bool,
        now: Instant,
    ) -> Option<(Announced, Duration)> {
        let heard = self.heard.lock();
        let last = heard.iter().rfind(|one| one.keys.contains(&key) && !is_shown(&one.change))?;
        Some((last.change.clone(), last.until.checked_duration_since(now)?))
    }

    /// Sends an announcement to all reachable nodes. The returned task ends when those that usually answer have received
    /// it. Returns `None` if nothing is sent.
    pub(super) fn send(
        self: &Arc<Self>,
        shared: &Shared,
        change: Announced,
        keys: Vec<u64>,
    ) -> Option<JoinHandle<()>> {
        let mut nodes = shared.group.others();
        nodes.retain(|node| shared.group.reaches(*node));
        if nodes.is_empty() || keys.is_empty() {
            return None;
        }
        let request = match change {
            Announced::Transaction(txid) => AnnounceCall::write_request(&(txid, keys)),
            Announced::Records { directory, number, .. } => {
                AnnounceRecordsCall::write_request(&(directory, number, keys))
            }
        };
        let request = request.ok()?;
        let tell = |node: NodeId| {
            let me = Arc::clone(self);
            let group = Arc::clone(&shared.group);
            let request = request.clone();
            async move {
                match group.call(node, request, ANSWER_TIMEOUT).await {
                    Ok(_) => me.silent.lock().remove(&node),
                    Err(_) => me.silent.lock().insert(node),
                };
            }
        };
        let silent = self.silent.lock().clone();
        for node in nodes.extract_if(.., |node| silent.contains(node)) {
            shared.runtime.spawn(tell(node));
        }
        let answered = join_all(nodes.into_iter().map(tell));
        Some(shared.runtime.spawn(async { drop(answered.await) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader waits for a key that another node has just changed, until the change is shown or the announcement expires.
    #[test]
    fn only_what_was_announced_is_waited_for() {
        let announcements = Announcements::default();
        let now = Instant::now();
        let up_to = |shown| move |it: &Announced| matches!(it, Announced::Transaction(txid) if *txid <= shown);
        let hear =
            |txid, keys| announcements.hear(Announced::Transaction(txid), keys, up_to(5), now);
        let pending = |shown, at| {
            [1, 2, 3].map(|key| match announcements.pending(key, up_to(shown), at) {
                Some((Announced::Transaction(txid), _)) => Some(txid),
                _ => None,
            })
        };
        hear(7, vec![1, 2]);
        hear(8, vec![2]);
        assert_eq!(pending(5, now), [Some(7), Some(8), None]);
        hear(9, vec![3]);
        assert_eq!(pending(7, now), [None, Some(8), Some(9)]);
        assert_eq!(pending(7, now + 2 * LIFETIME), [None; 3]);
    }
}
