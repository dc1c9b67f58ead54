//! Rule 49: a node tells the others what it is about to change in the tree, while the log commits that change.
//!
//! A follower applies an entry a moment after the writer got its answer. If a program there asks for something that was
//! announced, it waits for that moment. Nothing but the freshness of reads depends on this.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::consensus::rpc::Request;
use super::database::Shared;
use litefs_py_base::NodeId;

/// How long a writer waits for another node's answer. That node may have to wait until its kernel forgets a name.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(150);

/// How long an announcement holds readers back (readers-go-on). Its change may never be committed.
const LIFETIME: Duration = Duration::from_millis(500);

struct Announcement {
    txid: u64,
    keys: Vec<u64>,
    until: Instant,
}

/// Receives the keys of an announcement, and returns until when this node may still show their old values.
pub type AnnouncementListener = Box<dyn Fn(&[u64]) -> Option<Instant> + Send + Sync>;

#[derive(Default)]
pub struct Announcements {
    pub on_hearing: OnceLock<AnnouncementListener>,
    heard: Mutex<Vec<Announcement>>,
    /// The nodes that did not answer the last announcement in time. Nobody waits for them until they answer again.
    silent: Mutex<BTreeSet<NodeId>>,
}

impl Announcements {
    /// Notes that the transaction `txid` of the tree will change these keys. `shown` is the last transaction that this
    /// node shows.
    pub(super) fn hear(&self, txid: u64, keys: Vec<u64>, shown: u64, now: Instant) {
        let mut heard = self.heard.lock();
        heard.retain(|one| one.txid > shown && one.until > now);
        heard.push(Announcement { txid, keys, until: now + LIFETIME });
    }

    /// The last transaction that was announced to change this key, and for how much longer it may be waited for.
    pub fn pending(&self, key: u64, now: Instant) -> Option<(u64, Duration)> {
        let heard = self.heard.lock();
        let last = heard.iter().filter(|one| one.keys.contains(&key)).max_by_key(|one| one.txid)?;
        Some((last.txid, last.until.checked_duration_since(now)?))
    }

    /// Sends an announcement. The task ends when all nodes that usually answer have received it.
    pub(super) fn send(
        self: &Arc<Self>,
        shared: &Shared,
        txid: u64,
        keys: Vec<u64>,
    ) -> Option<JoinHandle<()>> {
        let mut nodes = shared.group.others();
        nodes.retain(|node| shared.group.reaches(*node));
        if nodes.is_empty() || keys.is_empty() {
            return None;
        }
        let request = Request::Announce { txid, keys }.encode().ok()?;
        let tell = |node: NodeId| {
            let (me, group, request) =
                (Arc::clone(self), Arc::clone(&shared.group), request.clone());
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
        let told = join_all(nodes.into_iter().map(tell));
        Some(shared.runtime.spawn(async { drop(told.await) }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 49.
    #[test]
    fn only_what_was_announced_is_waited_for() {
        let (announcements, now) = (Announcements::default(), Instant::now());
        let pending =
            |at| [1, 2, 3].map(|key| announcements.pending(key, at).map(|(txid, _)| txid));
        announcements.hear(7, vec![1, 2], 5, now);
        announcements.hear(8, vec![2], 5, now);
        assert_eq!(pending(now), [Some(7), Some(8), None]);
        announcements.hear(9, vec![3], 7, now);
        assert_eq!(pending(now), [None, Some(8), Some(9)]);
        assert_eq!(pending(now + 2 * LIFETIME), [None; 3]);
    }
}
