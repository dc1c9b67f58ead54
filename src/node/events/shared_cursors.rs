//! The cursors of the webhooks on this node, and their way to the others.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::events::{Cursor, Cursors};
use crate::node::members::Membership;
use crate::node::methods::CURSORS;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a leader shares the cursors that have moved. The next leader repeats the events of this time.
const SHARE_INTERVAL: Duration = Duration::from_secs(1);

pub struct SharedCursors {
    membership: Arc<Membership>,
    path: PathBuf,
    now: Mutex<Cursors>,
    /// What the file has. Held while that is written.
    stored: Mutex<Cursors>,
}

impl SharedCursors {
    pub fn open(membership: Arc<Membership>, path: PathBuf) -> Arc<Self> {
        let stored = Cursors::read(&path);
        let (now, stored) = (Mutex::new(stored.clone()), Mutex::new(stored));
        Arc::new(Self { membership, path, now, stored })
    }

    pub fn advance(&self, url: &str, cursor: Cursor) {
        self.now.lock().advance(url, cursor);
    }

    /// The id after which a webhook goes on; `new` if it has no cursor yet. A majority has the cursor when this returns,
    /// so no later leader takes the webhook for a new one and skips events.
    pub async fn agree(self: &Arc<Self>, url: &str, new: Cursor) -> Result<u64, String> {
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
    async fn exchange(self: &Arc<Self>) -> Result<(), String> {
        let Membership { me, mesh, roster, .. } = &*self.membership;
        let request = Bytes::from(self.store().await?);
        let others = roster.other_voters(*me);
        let asked = others.iter().filter(|node| self.membership.is_up(**node));
        let calls = asked.map(|node| mesh.call(*node, CURSORS, request.clone(), ANSWER_TIMEOUT));
        let answers = join_all(calls).await.into_iter().flatten();
        let count = answers.filter(|answer| self.merge(answer).is_ok()).count();
        if count < others.len().div_ceil(2) {
            return Err(
                "no majority of the voters keeps its cursor: they are away, or need an upgrade"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Answers the leader.
    pub async fn answer(self: &Arc<Self>, request: &[u8]) -> Result<Vec<u8>, String> {
        self.merge(request).map_err(|error| error.to_string())?;
        self.store().await
    }

    fn merge(&self, json: &[u8]) -> serde_json::Result<()> {
        serde_json::from_slice(json).map(|theirs| self.now.lock().merge(&theirs))
    }

    /// Makes the cursors durable, and returns them as JSON.
    async fn store(self: &Arc<Self>) -> Result<Vec<u8>, String> {
        let me = Arc::clone(self);
        let store = move || -> std::io::Result<_> {
            let mut stored = me.stored.lock();
            let now = me.now.lock().clone();
            if *stored != now {
                now.write(&me.path)?;
                *stored = now;
            }
            Ok(serde_json::to_vec(&*stored)?)
        };
        let stored = tokio::task::spawn_blocking(store).await.map_err(|error| error.to_string())?;
        stored.map_err(|error| format!("cannot write {}: {error}", self.path.display()))
    }
}
