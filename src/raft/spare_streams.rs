//! Opens the streams on which a leader sends entries, ahead of an election.
//!
//! Opening a stream takes three round trips. So a follower opens them when its leader falls silent, and they are ready
//! if it wins the election. That shortens the time for which applications cannot commit.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;

use super::links::{LinkError, Links, Stream};
use litefs_py_mesh::Purpose;

/// A stream that no election has needed by then is closed.
const SPARE_TIME: Duration = Duration::from_secs(5);

/// The streams that were opened in advance, at most one to each node.
pub struct SpareStreams {
    links: Arc<dyn Links>,
    spares: Mutex<BTreeMap<u64, JoinHandle<Result<Stream, LinkError>>>>,
}

impl SpareStreams {
    pub fn new(links: &Arc<dyn Links>) -> Arc<Self> {
        Arc::new(Self { links: Arc::clone(links), spares: Mutex::default() })
    }

    /// Begins to open a stream to this node, unless there is a spare one.
    pub fn prepare(self: &Arc<Self>, to: u64) {
        let mut spares = self.spares.lock();
        if spares.contains_key(&to) || !self.links.reaches(to) {
            return;
        }
        let links = Arc::clone(&self.links);
        let opening = tokio::spawn(async move { links.stream(to, Purpose::Raft).await });
        let id = opening.id();
        let weak = Arc::downgrade(self);
        spares.insert(to, opening);
        tokio::spawn(async move {
            tokio::time::sleep(SPARE_TIME).await;
            if let Some(streams) = weak.upgrade() {
                streams.spares.lock().retain(|_, spare| spare.id() != id);
            }
        });
    }

    /// Returns the spare stream to this node, or opens a new one.
    pub async fn open(&self, to: u64) -> Result<Stream, LinkError> {
        let spare = self.spares.lock().remove(&to);
        if let Some(spare) = spare
            && let Ok(Ok(stream)) = spare.await
        {
            return Ok(stream);
        }
        self.links.stream(to, Purpose::Raft).await
    }
}
