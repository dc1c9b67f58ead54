//! Waits until readers on this node see what the Raft log has committed.
//!
//! Reads are local, so a node can be behind in two ways: its log may not have applied an entry yet, and an applied
//! entry may still wait in its database's queue, for example behind a local writer. A database *shows* an entry when a
//! new reader sees it. A *barrier* waits until all databases show everything that was committed before it began, which
//! makes the following reads linearizable. [`Visibility`] has the barrier and several narrower waits:
//!
//! | Method | Waits for | At its timeout |
//! |---|---|---|
//! | `barrier` | All that is committed. Its two halves are `until_applied` and `until_all_show`. | Fails |
//! | `barrier_of` | The same, in one database | Fails |
//! | `try_barrier_of` | The same, in one database | Returns |
//! | `try_until_shows_txid` | One transaction of a database | Returns |
//! | `until_directory_shows` | One entry, in the databases of an application | Has none |
//! | `until_tree_shows_deletion` | The deletion of a database, in its directory | Fails |
//! | `block_until_folded` | All committed changes of files, in the tree's own pages | Returns false |
//!
//! Some callers do not run on Tokio. Their waits are spawned on the node's runtime, which has the timers.
//!
//! Two features of the node matter here. With *write-behind*, an application's COMMIT returns before the log has it,
//! and is *pending* until then. And directories and ordinary files are rows of an internal database, the *tree*. Some
//! of their changes are first logged as small records, which a later transaction *folds* into the tree's pages.
//!
//! # Rules
//! - **Applied is not enough.** A wait for a transaction ends only when a new reader sees it. Without this, a barrier
//!   returns, and the read after it is stale.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::time::Instant;

use super::catalog::Catalog;
use litefs_py_base::DatabaseName;
use litefs_py_base::transfer::TransferError;

/// The delay before a barrier asks again for the committed index.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// How often a database that does not exist yet is looked for.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often [`Visibility::block_until_folded`] looks at the tree.
const FOLD_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a barrier was not reached in time.
#[derive(Debug, thiserror::Error)]
pub enum BarrierError {
    /// No leader has said how far the log is committed.
    #[error(transparent)]
    NoReadIndex(Box<dyn std::error::Error + Send + Sync>),
    #[error("no quorum has taken this node's pending commits in time")]
    Pending,
    #[error("the node is stopping")]
    Stopping,
    #[error("this node has not applied entry {index} in time")]
    NotApplied { index: u64 },
    #[error(
        "{name} does not show entry {index} yet: it is being applied, or an application holds its write lock"
    )]
    NotShown { name: String, index: u64 },
}

/// The waits for what the databases of this node show.
#[derive(Clone, Copy)]
pub struct Visibility<'a> {
    catalog: &'a Arc<Catalog>,
}

impl<'a> Visibility<'a> {
    pub(crate) fn new(catalog: &'a Arc<Catalog>) -> Self {
        Self { catalog }
    }

    /// Waits until a new reader on this node sees all that was committed before the call. Returns the index of the log
    /// entry that it waited for.
    ///
    /// # Errors
    /// The error names the step that did not finish within `timeout`.
    pub async fn barrier(self, timeout: Duration) -> Result<u64, BarrierError> {
        let deadline = Instant::now() + timeout;
        let index = self.until_applied(timeout).await?;
        if tokio::time::timeout_at(deadline, self.until_all_show(index)).await.is_ok() {
            return Ok(index);
        }
        // Name a database that is late, for the error.
        let late =
            self.catalog.lagging().into_iter().find(|database| !database.state().is_visible(index));
        let name = late.map_or_else(|| "a database".to_owned(), |late| late.name.to_string());
        Err(BarrierError::NotShown { name, index })
    }

    /// Like [`Self::barrier`], for one database. A program that holds another database back does not delay it.
    ///
    /// # Errors
    /// The error names the step that did not finish within `timeout`.
    pub async fn barrier_of(
        self,
        name: &DatabaseName,
        timeout: Duration,
    ) -> Result<(), BarrierError> {
        let deadline = Instant::now() + timeout;
        let index = self.until_applied(timeout).await?;
        let Some(database) = self.catalog.find(name) else { return Ok(()) };
        let shown = tokio::time::timeout_at(deadline, database.state().until_visible(index)).await;
        shown.map_err(|_| BarrierError::NotShown { name: name.to_string(), index })
    }

    /// The first half of a barrier: asks the leader for its commit index, waits until this node's log has applied that,
    /// and returns it. It does not wait for the databases, which a program may hold back.
    pub async fn until_applied(self, timeout: Duration) -> Result<u64, BarrierError> {
        let shared = self.catalog.shared();
        let deadline = Instant::now() + timeout;
        // A pending commit has returned on this node, so it counts as committed before the call, and has to reach the
        // log first.
        let pending = OptionFuture::from(shared.pending.flush_all_commits());
        if tokio::time::timeout_at(deadline, pending).await.is_err() {
            return Err(BarrierError::Pending);
        }
        // The request is retried while there is no leader, or the leader keeps changing.
        let index = loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match shared.group.read_index(left).await {
                Ok(index) => break index,
                Err(why) if Instant::now() + RETRY_DELAY >= deadline => {
                    return Err(BarrierError::NoReadIndex(why.into()));
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        let mut applied = shared.applied.subscribe();
        let reached = applied.wait_for(|entry| entry.index >= index);
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(_)) => Ok(index),
            Ok(Err(_)) => Err(BarrierError::Stopping),
            Err(_) => Err(BarrierError::NotApplied { index }),
        }
    }

    /// The second half of a barrier: waits until all databases show the entry of this index, which the log has applied.
    pub async fn until_all_show(self, index: u64) {
        for database in self.catalog.lagging() {
            database.state().until_visible(index).await;
        }
    }

    /// How long the oldest applied entry of any database has been waiting to become visible.
    pub fn longest_lag(self) -> Duration {
        self.catalog.lagging().iter().map(|database| database.apply_lag()).max().unwrap_or_default()
    }

    /// Waits until this node shows the transaction `txid` of a database, but no longer than `timeout`.
    pub async fn try_until_shows_txid(self, name: &DatabaseName, txid: u64, timeout: Duration) {
        let shared = self.catalog.shared();
        let catalog = Arc::clone(self.catalog);
        let name = name.clone();
        let reached = async move {
            loop {
                let Some(database) = catalog.find(&name) else {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                };
                // Register for the wake-up before looking at the position, so that none is missed.
                let mut has_advanced = pin!(database.state().next_progress());
                has_advanced.as_mut().enable();
                if database.store().position().txid.0 >= txid {
                    return;
                }
                has_advanced.await;
            }
        };
        // The caller looks at the database again, whatever the outcome is.
        let _ =
            shared.runtime.spawn(async move { tokio::time::timeout(timeout, reached).await }).await;
    }

    /// Waits until this node shows all that was committed to a database before the call, but no longer than `timeout`.
    pub async fn try_barrier_of(self, name: &DatabaseName, timeout: Duration) {
        let shared = self.catalog.shared();
        let catalog = Arc::clone(self.catalog);
        let name = name.clone();
        let shown = async move { Visibility::new(&catalog).barrier_of(&name, timeout).await };
        // The caller goes on with what this node has.
        let _ =
            shared.runtime.spawn(async move { tokio::time::timeout(timeout, shown).await }).await;
    }

    /// Waits until the databases in an application's directory show everything up to this entry of the log, so that a
    /// new instance of the application reads no old data.
    pub async fn until_directory_shows(self, directory: &str, index: u64) {
        // It fails only when the node stops.
        let _ =
            self.catalog.shared().applied.subscribe().wait_for(|entry| entry.index >= index).await;
        // An earlier run of the application on this node may have left pending commits, which the log will refuse. Send
        // them and wait for that, so that the new run does not read them.
        let path = directory.as_bytes();
        if let Some(decided) = self.catalog.shared().pending.flush_commits_preceding(path) {
            decided.await;
        }
        for database in self.catalog.databases_in(directory) {
            database.state().until_visible(index).await;
        }
    }

    /// If a database at this path was deleted recently, waits until the tree shows the log entry of that deletion.
    ///
    /// Each database has an empty file of the same path in the tree, for its owner and mode. If the tree lags, a lookup
    /// would find that file in place of the deleted database.
    ///
    /// # Errors
    /// The tree has not caught up in time.
    pub async fn until_tree_shows_deletion(self, path: &[u8]) -> Result<(), TransferError> {
        let shared = self.catalog.shared();
        let Ok(path) = str::from_utf8(path) else { return Ok(()) };
        let Some(index) = self.catalog.deletions().recent_index_of(path) else { return Ok(()) };
        let tree =
            self.catalog.find(&DatabaseName::tree()).filter(|tree| !tree.state().is_visible(index));
        let Some(tree) = tree else { return Ok(()) };
        let timeout = shared.settings.current().stall_timeout();
        let shown =
            async move { tokio::time::timeout(timeout, tree.state().until_visible(index)).await };
        match shared.runtime.spawn(shown).await {
            Ok(Ok(())) => Ok(()),
            _ => Err(TransferError::Unavailable(format!(
                "this node has not caught up with the last change of {path}; try again"
            ))),
        }
    }

    /// Blocks until the tree's pages contain all committed changes of files, and returns whether they do. For any other
    /// database, it returns true at once.
    ///
    /// Whoever copies the tree gets only its pages, and so has to wait until the records are folded. The wait ends early
    /// if there is no quorum, because the folding transaction could not be committed.
    pub(crate) fn block_until_folded(self, name: &DatabaseName, timeout: Duration) -> bool {
        if !name.is_tree() {
            return true;
        }
        let shared = self.catalog.shared();
        let index = shared.applied.borrow().index;
        let deadline = std::time::Instant::now() + timeout;
        let is_folded = || {
            let shown = self.catalog.position_of(name);
            // `committed_batches` has the records that the log has committed.
            shared.committed_batches.lock().is_folded(index, shown.txid.0)
        };
        while !is_folded() {
            if std::time::Instant::now() >= deadline || !shared.has_recent_quorum() {
                return false;
            }
            std::thread::sleep(FOLD_POLL_INTERVAL);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{JournalWriter, TIMEOUT, TestNode, first_page};
    use futures::FutureExt;

    #[test]
    fn a_barrier_returns_the_last_entry_when_that_is_shown() {
        let node = TestNode::serving();
        let database = node.create("app.db");
        let writer = JournalWriter::open(&database);
        writer.reserve().unwrap();
        writer.write_page(&first_page());
        writer.commit().unwrap();
        writer.close();
        let visibility = node.databases.visibility();
        assert_eq!(node.runtime.block_on(visibility.barrier(TIMEOUT)).unwrap(), 1);
        assert_eq!(visibility.longest_lag(), Duration::ZERO);
    }

    #[test]
    fn a_queued_entry_is_not_shown() {
        let (source, _) = TestNode::with_database();
        let node = TestNode::serving();
        node.databases.shared().stopped.store(true, std::sync::atomic::Ordering::Release);
        node.group.append(&source.group.proposed.lock()[0]);
        let visibility = node.databases.visibility();
        assert!(visibility.until_all_show(0).now_or_never().is_some());
        assert!(visibility.until_all_show(1).now_or_never().is_none());
        let barrier = node.runtime.block_on(visibility.barrier(Duration::ZERO));
        assert!(
            matches!(barrier, Err(BarrierError::NotShown { name, index: 1 }) if name == "app.db")
        );
    }
}
