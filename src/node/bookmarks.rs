//! What a leader notes for its successors: the claims of the backup, and the cursors of the webhooks.

use std::sync::Arc;
use std::time::Duration;

use crate::parts::Parts;
use crate::upgrade::{ExchangeError, Files, StoredCursor, Upgrade};
use litefs_py_logic::cluster::{Change, Claims, Cursors};
use litefs_py_raft::{ProposeError, RaftNode};

const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum BookmarkError {
    #[error(transparent)]
    Exchange(#[from] ExchangeError),
    #[error(transparent)]
    Propose(#[from] ProposeError),
    #[error("this node no longer leads")]
    NotLeading,
    #[error("no quorum has answered in time")]
    Timeout,
}

/// Only a leader that has applied the first entry of its term may use this.
#[derive(Clone)]
pub struct Bookmarks {
    raft: Arc<RaftNode>,
    upgrade: Arc<Upgrade>,
}

impl Bookmarks {
    pub fn new(parts: &Parts, upgrade: &Arc<Upgrade>) -> Self {
        Self { raft: Arc::clone(&parts.raft), upgrade: Arc::clone(upgrade) }
    }

    pub async fn claims(&self) -> Result<Claims, BookmarkError> {
        let files = self.upgrade.exchange(Files::default()).await?;
        Ok(files.map_or_else(|| Claims::clone(self.raft.state().claims()), |files| files.claims))
    }

    /// Every later leader has these claims when this returns.
    pub async fn add_claims(&self, term: u64, claims: Claims) -> Result<(), BookmarkError> {
        let present = Arc::clone(self.raft.state().claims());
        let mut merged = Claims::clone(&present);
        merged.merge(&claims);
        if merged == *present {
            return Ok(());
        }
        let files = Files { claims: claims.clone(), ..Files::default() };
        self.store(term, Change::Claims(claims), files).await
    }

    /// The id of the last event that this webhook is known to have acknowledged.
    pub async fn cursor(&self, url: &str) -> Result<Option<u64>, BookmarkError> {
        Ok(match self.upgrade.exchange(Files::default()).await? {
            Some(files) => files.cursors.get(url).map(|cursor| cursor.id),
            None => self.raft.state().cursors().get(url).copied(),
        })
    }

    /// Every later leader has these cursors when this returns.
    pub async fn move_cursors(&self, term: u64, moved: Cursors) -> Result<(), BookmarkError> {
        let cursors = moved.iter().map(|(url, &id)| (url.clone(), StoredCursor { term, id }));
        let files = Files { cursors: cursors.collect(), ..Files::default() };
        self.store(term, Change::Cursors(moved), files).await
    }

    /// `files` says the same as `change`, for a cluster whose version is not raised yet.
    async fn store(&self, term: u64, change: Change, files: Files) -> Result<(), BookmarkError> {
        let is_in_files = self.upgrade.exchange(files).await?.is_some();
        // Rule 153: a later leader may have read the files already, to import them.
        let now = *self.raft.leadership().borrow();
        if !now.me_leading || now.term != term {
            return Err(BookmarkError::NotLeading);
        }
        if !is_in_files {
            let stored = tokio::time::timeout(COMMIT_TIMEOUT, self.raft.change_registry(change));
            let _never_refused = stored.await.map_err(|_| BookmarkError::Timeout)??.is_ok();
        }
        Ok(())
    }
}
