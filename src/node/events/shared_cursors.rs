//! Stores the webhooks' cursors, and shares them with the other nodes.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;

use litefs_py_events::{Cursor, Cursors};
use litefs_py_members::Peers;
use litefs_py_mesh::{Endpoint, Json};

/// Keep these cursors, and answer with yours. Earlier versions do not know this call.
pub type CursorsCall = Endpoint<84, Json<Cursors>, Json<Cursors>>;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a leader shares the cursors that have moved. The next leader repeats the events of this time.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
pub enum CursorError {
    #[error("no quorum keeps its cursor: the voters are unreachable, or need an upgrade")]
    NoQuorum,
    #[error("cannot write {}: {source}", path.display())]
    Write { path: PathBuf, source: std::io::Error },

    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

pub struct SharedCursors {
    peers: Peers,
    path: PathBuf,
    now: Mutex<Cursors>,
    /// The content of the file. The lock is held while the file is written.
    stored: Mutex<Cursors>,
}

impl SharedCursors {
    pub fn open(peers: Peers, path: PathBuf) -> Arc<Self> {
        let stored = Cursors::read(&path);
        let (now, stored) = (Mutex::new(stored.clone()), Mutex::new(stored));
        Arc::new(Self { peers, path, now, stored })
    }

    pub fn advance(&self, url: &str, cursor: Cursor) {
        self.now.lock().advance(url, cursor);
    }

    /// Returns the id after which a webhook continues, which is that of `new` if it has no cursor yet. A quorum has the
    /// cursor when this returns, so no later leader treats the webhook as new and skips events.
    pub async fn agree(self: &Arc<Self>, url: &str, new: Cursor) -> Result<u64, CursorError> {
        self.exchange().await?;
        let id = self.now.lock().get(url).unwrap_or(new).id;
        self.advance(url, Cursor { id, ..new });
        self.exchange().await.map(|()| id)
    }

    /// Runs for as long as this node leads.
    pub async fn share(self: &Arc<Self>) {
        let mut shared = Cursors::default();
        loop {
            tokio::time::sleep(SHARE_INTERVAL).await;
            let now = self.now.lock().clone();
            if now != shared && self.exchange().await.is_ok() {
                shared = now;
            }
        }
    }

    /// Gives the other voters this node's cursors, and learns theirs. Fails without a majority.
    pub async fn exchange(self: &Arc<Self>) -> Result<(), CursorError> {
        let ours = self.store().await?;
        let (me, (quorum, asked)) = (self.peers.me(), self.peers.quorum_to_ask());
        let ask = async |node| {
            Some((node, CursorsCall::call(&self.peers, node, &ours, ANSWER_TIMEOUT).await.ok()?))
        };
        let answers: BTreeMap<_, _> =
            join_all(asked.into_iter().map(ask)).await.into_iter().flatten().collect();
        for theirs in answers.values() {
            self.now.lock().merge(theirs);
        }
        if !quorum.is_met(|node| node == me || answers.contains_key(&node)) {
            return Err(CursorError::NoQuorum);
        }
        Ok(())
    }

    /// Answers the leader.
    pub async fn answer(self: &Arc<Self>, theirs: &Cursors) -> Result<Cursors, CursorError> {
        self.now.lock().merge(theirs);
        self.store().await
    }

    /// Makes the cursors durable, and returns them.
    async fn store(self: &Arc<Self>) -> Result<Cursors, CursorError> {
        let me = Arc::clone(self);
        let store = move || -> std::io::Result<_> {
            let mut stored = me.stored.lock();
            let now = me.now.lock().clone();
            if *stored != now {
                now.write(&me.path)?;
                *stored = now;
            }
            Ok(stored.clone())
        };
        let stored = tokio::task::spawn_blocking(store).await?;
        stored.map_err(|source| CursorError::Write { path: self.path.clone(), source })
    }
}
