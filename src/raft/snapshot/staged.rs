//! Copies staged files between nodes. A *staged file* has the pages of a transaction that is too large for a log entry,
//! and the entry has only its hash. A node fetches the file before it accepts such an entry, so that no entry lacks its
//! pages.

use std::io::{self, Write};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;

use super::messages::{Part, Request};
use super::transfer::{PARTS_AHEAD, read_chunks, receive_chunk, send_parts, spawn_part_producer};
use crate::blocking::blocking;
use crate::links::{LinkError, Links, Stream};
use crate::log::staged::{StagedFiles, StagedName};
use crate::wire::{WireEntry, encode};
use litefs_py_mesh::Purpose;

/// A disk may pause for this long, and then has to sync at least this fast.
const DISK_PAUSE_MAX: Duration = Duration::from_secs(15);
const DISK_BYTES_A_SECOND_MIN: u64 = 1 << 20;

/// Runs blocking work that syncs `synced_bytes`. Fails if the disk hangs, because a commit on another node waits for as
/// long as this node is fetching.
async fn on_disk<T: Send + 'static>(
    synced_bytes: u64,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let limit = DISK_PAUSE_MAX + Duration::from_secs(synced_bytes / DISK_BYTES_A_SECOND_MIN);
    let done = tokio::time::timeout(limit, blocking(work)).await;
    done.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "the disk does not answer"))?
}

/// Fetches staged files from other nodes, and serves this node's own.
pub struct StagedTransfer {
    pub links: Arc<dyn Links>,
    pub files: Arc<dyn StagedFiles>,
}

impl StagedTransfer {
    /// The staged files that these entries name and this node does not have.
    pub fn missing(&self, entries: &[WireEntry]) -> Vec<StagedName> {
        let named = entries.iter().filter_map(WireEntry::staged);
        named.filter(|name| !self.files.confirm_and_retain(name.sha256, name.len)).collect()
    }

    /// Fetches these files from node `from`, and stores them durably.
    pub async fn fetch(&self, from: u64, names: Vec<StagedName>) -> Result<(), LinkError> {
        for name in names {
            self.fetch_one(from, name).await?;
        }
        Ok(())
    }

    async fn fetch_one(&self, from: u64, name: StagedName) -> Result<(), LinkError> {
        let failed =
            |error: io::Error| LinkError::new(format!("cannot store staged file {name}: {error}"));
        let Stream { mut sender, mut receiver } = self.links.stream(from, Purpose::Bulk).await?;
        sender.send(encode(&Request::Staged { sha256: name.sha256, len: name.len })).await?;
        let files = Arc::clone(&self.files);
        let created = on_disk(0, move || files.receive(name.sha256, name.len)).await;
        let mut writer = created.map_err(failed)?;
        while let Some(chunk) = receive_chunk(&mut *receiver).await? {
            let written = on_disk(0, move || writer.write_all(&chunk).map(|()| writer)).await;
            writer = written.map_err(failed)?;
        }
        on_disk(name.len, move || writer.finish()).await.map_err(failed)
    }

    /// Sends a staged file to the node that asked for it.
    pub async fn send(&self, name: StagedName, stream: Stream) -> Result<(), LinkError> {
        let (sender, mut parts) = mpsc::channel(PARTS_AHEAD);
        let files = Arc::clone(&self.files);
        spawn_part_producer(sender, Some(Part::Done), move |emit| {
            read_chunks(&mut files.open(name.sha256)?, emit)
        });
        let Stream { mut sender, .. } = stream;
        send_parts(&mut *sender, &mut parts).await?;
        sender.close().await
    }
}
