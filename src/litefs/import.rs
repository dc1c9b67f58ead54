//! Imports an SQLite file as a new database of a cluster that runs LiteFS. The API of any node can call this.
//!
//! Only the *primary*, the node that holds the lease, takes writes. So the file is streamed to the `/import` route of the
//! primary's LiteFS, through a tunnel if that is another node. That route overwrites a database of the same name, so
//! the primary is first asked for its *positions*, the last transaction id and checksum of each database, to see whether
//! the name is free. An application could still create such a database at the same moment. LiteFS cannot prevent that.
//!
//! LiteFS replicates asynchronously, so the import then waits until this node has the database, and for a few seconds
//! until the other nodes have it too. It fails if the primary has changed in the meantime, because the new primary may
//! not have the database.

use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, sleep};

use super::client::{BodyChunks, Client, ClientError};
use super::node::Litefs;
use super::positions::{LitefsStatus, Positions, is_existing};
use litefs_py_base::transfer::{Imported, TransferError};
use litefs_py_base::{DatabaseName, Incarnation, JournalMode, Position};
use litefs_py_logic::cluster::Holder;
use litefs_py_store::SqliteFile;

/// How long the primary may take to report its positions.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the import of a small database may take.
const IMPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// The lowest throughput of network and disk that the timeout of a large import allows for.
const BYTES_PER_SECOND_MIN: u64 = 8 << 20;
/// How long to wait until the other nodes have the database.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks whether the database has arrived.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How many bytes are sent at once.
const CHUNK_BYTES: usize = 1 << 20;
/// How many chunks are read ahead.
const CHUNKS_AHEAD: usize = 4;

impl Litefs {
    /// Checks that this node knows no database of this name.
    ///
    /// # Errors
    /// The name is taken.
    pub fn must_be_free(&self, name: &DatabaseName) -> Result<(), TransferError> {
        check_free(name, &self.cached_status().positions)
    }

    /// Imports a database. `as_wal` switches it to WAL mode; otherwise it keeps its journal mode.
    ///
    /// # Errors
    /// The name is taken, or the primary cannot import it now.
    pub async fn import_database(
        &self,
        name: DatabaseName,
        file: SqliteFile,
        as_wal: bool,
    ) -> Result<Imported, TransferError> {
        let unavailable_now = |why: String| unavailable(&name, &why);
        // Check on the primary that the name is free.
        let holder =
            self.holder().ok_or_else(|| unavailable_now("no node is primary; try again".into()))?;
        let before = self
            .positions_of(holder.node, STATUS_TIMEOUT)
            .await
            .map_err(|error| unavailable_now(error.0))?;
        check_free(&name, &before)?;
        // Stream the file to the primary's LiteFS.
        let primary = if holder.node == self.node_id {
            self.client.clone()
        } else {
            let tunnel = self.tunnels.open(holder.node).await;
            let tunnel = tunnel
                .map_err(|error| unavailable_now(format!("cannot reach the primary: {error}")))?;
            Client::new(self.settings.socket(&tunnel))
        };
        let bytes = file.bytes();
        let page_size = file.page_size();
        let pages = file.pages();
        let is_wal = as_wal || file.is_wal();
        let limit = IMPORT_TIMEOUT + Duration::from_secs(bytes / BYTES_PER_SECOND_MIN);
        let chunks = read_ahead(file, is_wal);
        let sent = primary.import(name.as_str(), chunks, limit).await;
        sent.map_err(|error| import_failed(&name, &error))?;
        // Learn the position that the import has given the database, and wait until the replicas have reached it.
        let after = self
            .positions_of(holder.node, STATUS_TIMEOUT)
            .await
            .map_err(|error| unavailable_now(error.0))?;
        let lost =
            || unavailable_now("the primary has changed; check whether the database exists".into());
        let position = *after.get(name.as_str()).ok_or_else(lost)?;
        self.wait_for_copies(&name, position, limit).await;
        // The tenure is a serial number that rises with each new primary, so it also shows a change there and back.
        if self.holder().is_none_or(|now| now.period_number != holder.period_number) {
            return Err(lost());
        }
        tracing::info!(database = %name, %position, "imported");
        let journal = if is_wal { JournalMode::Wal } else { JournalMode::Rollback };
        // Only the built-in engine counts how often a name was deleted and created again.
        let incarnation = Incarnation::default();
        Ok(Imported { database: name, incarnation, position, page_size, pages, journal })
    }

    /// The holder of the lease, which is the primary.
    fn holder(&self) -> Option<Holder> {
        self.lease().holder().cloned()
    }

    /// Waits until this node has the database, and for a while until the other nodes have it, so
    /// that a switchover does not lose it. The primary has it in any case.
    async fn wait_for_copies(&self, name: &DatabaseName, position: Position, limit: Duration) {
        let has_database = |status: &LitefsStatus| {
            let reached = status.positions.get(name.as_str());
            reached.is_some_and(|reached| reached.txid >= position.txid)
        };
        let begun = Instant::now();
        while begun.elapsed() < limit {
            let is_here =
                self.client.status(STATUS_TIMEOUT).await.is_ok_and(|status| has_database(&status));
            let wait_for_others = begun.elapsed() < REPLICATION_TIMEOUT;
            if is_here && (!wait_for_others || self.all_statuses().await.values().all(has_database))
            {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
        tracing::warn!(database = %name, "imported, but not readable on this node yet");
    }
}

/// Reads the database on a blocking thread, and returns the channel with its chunks. The header is patched on the way.
fn read_ahead(file: SqliteFile, is_wal: bool) -> BodyChunks {
    let (sender, chunks) = mpsc::channel(CHUNKS_AHEAD);
    tokio::task::spawn_blocking(move || {
        let mut offset = 0;
        while offset < file.bytes() {
            let mut chunk = vec![0; CHUNK_BYTES];
            let read = file.read_at(offset, &mut chunk);
            if let Ok(len) = &read {
                chunk.truncate(*len);
            }
            if offset == 0 {
                patch_header(&mut chunk, file.pages(), is_wal);
            }
            offset += chunk.len() as u64;
            let failed = read.is_err();
            // A read error is sent too, which aborts the request. The send fails if the request has ended already.
            if sender.blocking_send(read.map(|_| chunk.into())).is_err() || failed {
                return;
            }
        }
    });
    chunks
}

/// Sets the database size and the journal mode in the header (file format 1.3.7 and 1.3.3). LiteFS
/// relies on both, but old programs leave the size unset.
fn patch_header(first: &mut [u8], pages: u32, is_wal: bool) {
    if let Some(size) = first.get_mut(28..32) {
        size.copy_from_slice(&pages.to_be_bytes());
    }
    // The write and read versions are both 2 in WAL mode.
    if is_wal && let Some(versions) = first.get_mut(18..20) {
        versions.fill(2);
    }
}

/// Fails if `positions` has a database of this name that is not deleted.
fn check_free(name: &DatabaseName, positions: &Positions) -> Result<(), TransferError> {
    if positions.get(name.as_str()).is_some_and(is_existing) {
        return Err(TransferError::Exists(format!(
            "{name} exists already, and nothing was changed; choose another name, or remove it first"
        )));
    }
    Ok(())
}

fn unavailable(name: &DatabaseName, why: &str) -> TransferError {
    TransferError::Unavailable(format!("{name} was not imported: {why}"))
}

/// The error for a failed import request. Unless LiteFS has clearly refused it, the import may still succeed.
fn import_failed(name: &DatabaseName, error: &ClientError) -> TransferError {
    let advice = match error {
        ClientError::Refused { .. } => "try again",
        _ => "it may still arrive: check, and try again",
    };
    unavailable(name, &format!("{error}; {advice}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::{Checksum, Txid};

    const JOURNAL: bool = false;
    const WAL: bool = true;

    #[test]
    fn unused_and_deleted_names_are_free() {
        let name = DatabaseName::new("a.db").unwrap();
        let at = |checksum| {
            let position = Position { txid: Txid(4), checksum: Checksum(checksum) };
            Positions::from([("a.db".to_owned(), position)])
        };
        assert!(matches!(
            check_free(&name, &at(Checksum::FLAG | 1)),
            Err(TransferError::Exists(_))
        ));
        assert!(check_free(&name, &at(Checksum::FLAG)).is_ok(), "it was deleted");
        assert!(check_free(&name, &Positions::new()).is_ok());
        assert!(check_free(&DatabaseName::new("b.db").unwrap(), &at(Checksum::FLAG | 1)).is_ok());
    }

    #[test]
    fn size_and_journal_mode_are_set_in_the_header() {
        let mut first = vec![1; 100];
        patch_header(&mut first, 0x0102_0304, WAL);
        assert_eq!((&first[18..20], &first[28..32]), (&[2, 2][..], &[1, 2, 3, 4][..]));
        let mut first = vec![1; 100];
        patch_header(&mut first, 7, JOURNAL);
        assert_eq!((&first[18..20], &first[28..32]), (&[1, 1][..], &[0, 0, 0, 7][..]));
        patch_header(&mut [0; 10], 7, WAL);
    }
}
