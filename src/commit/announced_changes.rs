//! Compares the [`super::announcements`] with what this node's tree shows.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::OptionFuture;

use super::announcements::{Announced, Announcements};
use super::catalog::Catalog;
use super::database::Shared;
use super::visibility::Visibility;
use litefs_py_base::DatabaseName;
use litefs_py_logic::cluster::Batch;

/// Holds a reader back while a change that concerns it is on its way.
#[derive(Clone, Copy)]
pub struct AnnouncedChanges<'a> {
    catalog: &'a Arc<Catalog>,
    announcements: &'a Arc<Announcements>,
}

impl<'a> AnnouncedChanges<'a> {
    pub(crate) fn new(catalog: &'a Arc<Catalog>, announcements: &'a Arc<Announcements>) -> Self {
        Self { catalog, announcements }
    }

    /// The change of this key that a reader has to wait for, and for how much longer.
    pub fn pending(self, key: u64) -> Option<(Announced, Duration)> {
        self.announcements.pending(key, |change| self.is_shown(change), Instant::now())
    }

    /// Whether a new reader of the tree sees the change.
    pub(crate) fn is_shown(self, change: &Announced) -> bool {
        let shown = self.catalog.position_of(&DatabaseName::of_tree()).txid.0;
        txid_of(self.catalog.shared(), change).is_some_and(|txid| txid <= shown)
    }

    /// Waits until this node shows the change, but no longer than `timeout`.
    pub async fn until_shown(self, change: Announced, timeout: Duration) {
        let shared = self.catalog.shared();
        let catalog = Arc::clone(self.catalog);
        let shown = async move {
            let mut applied = catalog.shared().applied.subscribe();
            loop {
                if let Some(txid) = txid_of(catalog.shared(), &change) {
                    return Visibility::new(&catalog)
                        .until_at(&DatabaseName::of_tree(), txid, timeout)
                        .await;
                }
                if applied.changed().await.is_err() {
                    return;
                }
            }
        };
        // The caller reads what this node has, whatever the outcome is.
        let _ =
            shared.runtime.spawn(async move { tokio::time::timeout(timeout, shown).await }).await;
    }

    /// Tells the other nodes that a batch of records will change these keys. The future ends when they know, but the
    /// announcement is sent even if it is dropped.
    pub fn announce_batch(self, batch: &Batch, keys: Vec<u64>) -> impl Future<Output = ()> + use<> {
        let shared = self.catalog.shared();
        let change = Announced::Records {
            node: shared.group.me(),
            directory: batch.directory.clone(),
            number: batch.last_number,
        };
        let announced = self.announcements.send(shared, change, keys);
        // It only fails if the node is stopping.
        async move { drop(OptionFuture::from(announced).await) }
    }
}

/// The transaction number (TXID) that the tree has to reach before the change is shown. Returns `None` if the change
/// consists of records that have not arrived yet.
fn txid_of(shared: &Shared, change: &Announced) -> Option<u64> {
    match change {
        Announced::Transaction(txid) => Some(*txid),
        Announced::Records { node, directory, number } => {
            let last = shared.batches.lock().last_of(*node, directory)?;
            (last.number >= *number).then_some(last.tree_txid)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TIMEOUT, TestNode};

    #[test]
    fn a_change_is_pending_until_the_tree_shows_it() {
        let node = TestNode::serving();
        let changes = node.databases.announced_changes();
        let change = Announced::Transaction(1);
        node.databases.announcements.hear(
            change.clone(),
            vec![5],
            |_| false,
            Instant::now() + TIMEOUT,
        );
        assert_eq!(changes.pending(5).map(|(change, _)| change), Some(change));
        assert_eq!(changes.pending(6), None);
        node.commit(&DatabaseName::of_tree(), "CREATE TABLE a(x)");
        assert_eq!(changes.pending(5), None);
    }
}
