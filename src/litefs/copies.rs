//! Reads whole databases out of LiteFS, to verify the copy on each node, or to export one for a user.
//!
//! LiteFS tracks a *position* for each database: the id of its last transaction, and the checksum that all its pages
//! should have then. To verify a copy, its node exports the database to a temporary file, computes the checksum of that
//! file, and compares the two. The result is a [`Copy`](enum@Copy), an enum that has nothing to do with Rust's trait:
//! sound, damaged, missing, or unread if the check could not be made. The node's API calls the public methods.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use http_body_util::BodyExt;
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use super::calls::{Check, CheckCall, StatusCall};
use super::client::ClientError;
use super::node::Litefs;
use super::positions::{LitefsStatus, Positions};
use litefs_py_base::engine::{Copy, Unavailable};
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{Incarnation, NodeId};
use litefs_py_mesh::{Call, PeerEventKind};
use litefs_py_store::{SqliteFile, SqliteFileError};

/// How long LiteFS may take to begin an export.
const EXPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a database was not exported to a temporary file.
#[derive(Debug, thiserror::Error)]
enum ExportError {
    #[error(transparent)]
    File(#[from] std::io::Error),
    #[error(transparent)]
    Client(#[from] ClientError),
    #[error(transparent)]
    Body(#[from] hyper::Error),
}

/// The temporary file with an exported database. Dropping this value removes the file.
pub struct ExportedFile {
    pub path: PathBuf,
}

impl Drop for ExportedFile {
    fn drop(&mut self) {
        if let Err(error) = std::fs::remove_file(&self.path) {
            tracing::debug!(path = %self.path.display(), %error, "cannot remove a temporary file");
        }
    }
}

impl Litefs {
    /// Fetches the present positions of the databases on `node`, which may be this one.
    ///
    /// # Errors
    /// The node has not answered in time.
    pub async fn positions_of(
        &self,
        node: NodeId,
        within: Duration,
    ) -> Result<Positions, Unavailable> {
        let status: LitefsStatus = if node == self.node_id {
            self.client.status(within).await.map_err(|error| Unavailable(error.to_string()))?
        } else {
            let answer = StatusCall::call(&self.mesh, node, &(), within).await;
            answer.map_err(|error| Unavailable(error.to_string()))?
        };
        Ok(status.positions)
    }

    /// Asks every member to verify its copy of a database, concurrently, and returns the result of each.
    pub async fn copies_of(&self, database: &str, within: Duration) -> BTreeMap<NodeId, Copy> {
        let members = self.raft.membership().borrow().members.clone();
        let checks = members.keys().map(async |node| {
            let copy = if *node == self.node_id {
                self.check_here(database, within).await
            } else if self.mesh.peer_state(*node) != Some(PeerEventKind::Up) {
                // Waiting for an unreachable node would make a check of many databases take too long.
                Copy::Unread { why: "the node cannot be reached".to_owned() }
            } else {
                // The other node gets half of the time, so that its answer arrives before the call times out.
                let within_ms = u64::try_from(within.as_millis() / 2).unwrap_or(u64::MAX);
                let request = Check { database: database.to_owned(), within_ms };
                let answer = CheckCall::call(&self.mesh, *node, &request, within).await;
                answer.unwrap_or_else(|error| Copy::Unread { why: error.to_string() })
            };
            (*node, copy)
        });
        futures::future::join_all(checks).await.into_iter().collect()
    }

    /// Verifies this node's copy of a database. The position is read before and after the export. If a commit came in
    /// between, the checksum cannot be compared, so the export is repeated until `within` has passed.
    pub(super) async fn check_here(&self, database: &str, within: Duration) -> Copy {
        let begun = Instant::now();
        let unread = |why: String| Copy::Unread { why };
        // The reason that is given if the time runs out.
        let mut why = format!("not read within {within:?}");
        while begun.elapsed() < within {
            let left = within.saturating_sub(begun.elapsed());
            // Read the position, export the database, and read the position again.
            let position_before = match self.client.status(left).await {
                Ok(status) => status.positions.get(database).copied(),
                Err(error) => return unread(error.to_string()),
            };
            let Some(position) = position_before else { return Copy::Missing };
            let exported = timeout(left, self.spool(database)).await;
            let (spooled, _) = match exported {
                Ok(Ok(file_and_size)) => file_and_size,
                Ok(Err(error)) => return unread(error.to_string()),
                Err(_) => break,
            };
            let status_after = self.client.status(left).await.ok();
            let position_after =
                status_after.and_then(|status| status.positions.get(database).copied());
            if position_after != Some(position) {
                "the database changed during every attempt to read it".clone_into(&mut why);
                continue;
            }
            // Compute the checksum of the exported file, and compare it with that of the position.
            let summed = tokio::task::spawn_blocking(move || {
                // An export has no WAL and no journal, so a path that does not exist is given for both.
                let absent = spooled.path.with_extension("none");
                let file = SqliteFile::open_parts(&spooled.path, &absent, &absent)?;
                Ok::<_, SqliteFileError>((file.checksum()?, file.pages()))
            });
            // The built-in engine counts how often a name was deleted and created again. LiteFS does not.
            let incarnation = Incarnation::default();
            return match summed.await {
                Ok(Ok((found, pages))) if found == position.checksum => {
                    Copy::Sound { incarnation, position, pages }
                }
                Ok(Ok((found, _))) => Copy::Damaged {
                    why: format!(
                        "its checksum is {:016x}, but its position is {position}",
                        found.0
                    ),
                },
                Ok(Err(error)) => Copy::Damaged { why: error.to_string() },
                Err(error) => unread(error.to_string()),
            };
        }
        unread(why)
    }

    /// Exports a database from LiteFS to a temporary file. Returns the file and its size in bytes.
    ///
    /// # Errors
    /// LiteFS does not export it, or the disk is full.
    pub async fn spool(&self, database: &str) -> Result<(ExportedFile, u64), TransferError> {
        let spooled = self.export_to_file(database).await;
        spooled.map_err(|error| TransferError::Unavailable(error.to_string()))
    }

    async fn export_to_file(&self, database: &str) -> Result<(ExportedFile, u64), ExportError> {
        let name = format!("export-{:016x}", rand::random::<u64>());
        let spooled = ExportedFile { path: self.settings.private_dir.join(name) };
        let mut file = tokio::fs::File::create_new(&spooled.path).await?;
        let mut body = self.client.export(database, EXPORT_TIMEOUT).await?;
        let mut bytes = 0;
        while let Some(frame) = body.frame().await {
            if let Ok(data) = frame?.into_data() {
                file.write_all(&data).await?;
                bytes += data.len() as u64;
            }
        }
        file.flush().await?;
        Ok((spooled, bytes))
    }
}
