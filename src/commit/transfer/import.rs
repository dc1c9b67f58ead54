//! Imports a SQLite file as one transaction, which creates the database on all nodes.
//!
//! The file is an operator's upload, or an ordinary file of the mount that becomes a database. There are three steps:
//!
//! 1. [`verify_upload`] checks an uploaded file.
//! 2. [`prepare_file`] encodes all pages as LTX, the format of transactions. A large result is *staged*: it stays in a
//!    file, and the Raft log entry has only its hash.
//! 3. [`Import::commit`] sends a staged file to a quorum of the nodes and to the leader. Otherwise the log, and with it
//!    every COMMIT, would wait until those nodes had fetched it. The entry is then proposed and applied like any other.
//!    If another database of the same name is created meanwhile, the log refuses the later of the two.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use crate::catalog::Catalog;
use crate::consensus::propose::Event;
use crate::consensus::stage::StagedPayload;
use crate::consensus::wait_limit::WaitLimit;
use crate::database::Shared;
use crate::database::commit_time::NO_WRITER;
use crate::database::staging::{LtxOutput, payload_bytes};
use crate::errors::disk_error;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::{JournalMode, WorkStage};
use litefs_py_base::transfer::{Imported, TransferError, Upload};
use litefs_py_base::{DatabaseName, Incarnation, Position, sha256_of};
use litefs_py_logic::cluster::{Command, Commit, Payload, Refusal, Verdict};
use litefs_py_store::{self as store, EncodedDatabase, SqliteFile, SqliteFileError, quick_check};

/// Where an imported database comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ImportedFrom {
    Upload,
    /// An ordinary file, which keeps its journal mode until a program writes to it.
    Mount,
}

/// The lowest disk speed that is assumed, in bytes per second. It extends the commit timeout for a large file.
const SPEED_MIN: u64 = 8 << 20;

/// If sending the staged file to all nodes took longer than this, it is sent to all of them again. A node removes a
/// staged file that no log entry refers to after ten minutes (`raft::staged`), so the first copies could be gone before
/// the import is committed.
const RESEND_AFTER: Duration = Duration::from_mins(5);

/// How often the import checks whether the node is stopping, or whether its readers see the database.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A database that is ready to be proposed.
pub(crate) struct Prepared {
    /// The position (transaction id and checksum), the size and the journal mode that the database will have.
    encoded: EncodedDatabase,
    /// The LTX for the log entry: the bytes themselves, or the reference to a staged file.
    payload: Payload,
}

/// Checks that the uploaded bytes have the announced hash, and pass SQLite's `quick_check`. It blocks without a
/// timeout.
///
/// # Errors
/// One of the checks fails, or the file cannot be read.
pub fn verify_upload(upload: &Upload, data: &Path) -> Result<SqliteFile, TransferError> {
    let sha256 = File::open(data)
        .and_then(sha256_of)
        .map_err(|error| disk_error(&upload.database, &error))?;
    if sha256 != upload.sha256 {
        return Err(TransferError::Unfit(format!(
            "{}: the upload does not have the announced SHA-256 hash: the file was changed meanwhile, or damaged \
             on its way; send it again",
            upload.database
        )));
    }
    let invalid = |error| file_error(&upload.database, error);
    // A WAL or journal beside the upload would belong to another file, so both get a path that does not exist.
    let nothing = data.with_extension("none");
    let file = SqliteFile::open_parts(data, &nothing, &nothing).map_err(invalid)?;
    quick_check(data).map_err(invalid)?;
    Ok(file)
}

/// Encodes the file as LTX. `id` must be unique among the running imports. It blocks without a timeout.
pub(crate) fn prepare_file(
    shared: &Shared,
    database: &DatabaseName,
    file: &SqliteFile,
    id: &str,
    from: ImportedFrom,
) -> Result<Prepared, TransferError> {
    let invalid = |error| file_error(database, error);
    let disk_failure = |error: io::Error| disk_error(database, &error);
    let name = format!("making-{id}");
    let target = LtxOutput::new(shared, file.bytes(), &name).map_err(disk_failure)?;
    // The LTX header names the node whose program wrote the transaction. A file from the mount keeps its journal mode
    // now, and `NO_WRITER` keeps the daemon from switching it to WAL mode later, until a program has written to it.
    let node = if from == ImportedFrom::Mount { NO_WRITER } else { shared.group.own_id().0 };
    let as_wal = from != ImportedFrom::Mount && shared.settings.current().turn_to_wal;
    // The job publishes the progress. When the node stops, its next report fails, which interrupts the encoding.
    let job = shared.long_work.begin(database);
    let progress = |done, bytes| job.report(WorkStage::Packing, done, bytes);
    let encoded = file.encode(target, node, signed_unix_ms(), as_wal, &progress);
    if shared.long_work.was_cancelled(database) {
        return Err(unavailable(database, "the node is stopping"));
    }
    let (target, encoded) = encoded.map_err(invalid)?;
    let payload = target.finish(shared).map_err(disk_failure)?;
    Ok(Prepared { encoded, payload })
}

/// The import of one database.
#[derive(Clone, Copy)]
pub(crate) struct Import<'a> {
    /// All databases of this node, with access to the Raft group and the settings.
    catalog: &'a Catalog,
    name: &'a DatabaseName,
}

impl<'a> Import<'a> {
    pub(crate) fn new(catalog: &'a Catalog, name: &'a DatabaseName) -> Self {
        Self { catalog, name }
    }

    /// Checks that the name is free, as far as this node knows. A database that a program has created but never
    /// committed to does not count. It has no *incarnation* yet, the id that its first commit gives it.
    pub(crate) fn check_name_is_free(self) -> Result<(), TransferError> {
        let is_taken = self
            .catalog
            .find(self.name)
            .is_some_and(|database| database.state().incarnation().is_some());
        if is_taken { Err(exists(self.name)) } else { Ok(()) }
    }

    /// Creates the database on all nodes.
    pub(crate) async fn commit(self, prepared: Prepared) -> Result<Imported, TransferError> {
        let shared = self.catalog.shared();
        self.check_name_is_free()?;
        let Prepared { encoded, payload } = prepared;
        let len = payload_bytes(&payload);
        let limit =
            shared.settings.current().stall_timeout() + Duration::from_secs(len / SPEED_MIN);
        // Distribute a large file first. The quorum might not include the leader, so it is sent there too.
        if let Some(staged) = StagedPayload::from_payload(&payload) {
            self.stage_on_quorum(staged, len).await?;
            if !staged.send_to_leader(&shared.group, limit).await {
                return Err(unavailable(
                    self.name,
                    "no leader accepted the transaction in time; try again",
                ));
            }
        }
        // Propose a commit without an incarnation and on an empty base, which asks the log to create the database.
        let EncodedDatabase { position, page_size, pages, mode } = encoded;
        let database = self.name.clone();
        let make_command = move |id| {
            Command::Commit(Commit {
                id,
                database,
                incarnation: None,
                base: Position::EMPTY,
                new: position,
                page_size,
                pages,
                payload,
            })
        };
        let (incarnation, index) = self.propose_and_wait(make_command, limit).await?;
        self.until_visible(incarnation, index, limit).await;
        let journal = match mode {
            store::JournalMode::Wal => JournalMode::Wal,
            store::JournalMode::Rollback => JournalMode::Rollback,
        };
        tracing::info!(database = %self.name, %position, "imported");
        Ok(Imported {
            database: self.name.clone(),
            incarnation,
            position,
            page_size,
            pages,
            journal,
        })
    }

    /// Sends the staged file to all nodes, and succeeds if a quorum has it.
    async fn stage_on_quorum(self, staged: StagedPayload, len: u64) -> Result<(), TransferError> {
        let shared = self.catalog.shared();
        let group = &shared.group;
        let others = group.others();
        let send = move |node| async move { (node, staged.send_with_retries(group, node).await) };
        let job = shared.long_work.begin(self.name);
        let report_progress = |nodes_done: usize| {
            let reported =
                job.report(WorkStage::Sending, len * nodes_done as u64, len * others.len() as u64);
            reported.map_err(|error| unavailable(self.name, &error.to_string()))
        };
        // A second round is needed only after a slow one: see `RESEND_AFTER`.
        loop {
            let round_began = Instant::now();
            let mut transfers: FuturesUnordered<_> = others.iter().copied().map(send).collect();
            let mut results = Vec::new();
            while !transfers.is_empty() {
                // The report fails if the node is stopping, which ends the import.
                report_progress(results.len())?;
                if let Ok(Some(result)) = timeout(POLL_INTERVAL, transfers.next()).await {
                    results.push(result);
                }
            }
            // Sort the nodes into those that have the file, and those without it, each with its reason.
            let mut holders = vec![group.own_id()];
            let mut without = Vec::new();
            for (node, result) in &results {
                match result {
                    Ok(()) => holders.push(*node),
                    Err(why) => {
                        without.push(format!("{}: {why}", shared.name_or_id(*node)));
                    }
                }
            }
            if !group.write_quorum_set().is_met(|node| holders.contains(&node)) {
                let why =
                    format!("no quorum received the file ({}); try again", without.join("; "));
                return Err(unavailable(self.name, &why));
            }
            if round_began.elapsed() < RESEND_AFTER {
                if !without.is_empty() {
                    tracing::warn!(database = %self.name, ?without, "some nodes did not receive the imported file, and will fetch it later");
                }
                return Ok(());
            }
        }
    }

    /// Proposes the import, and waits until this node's own log has accepted or refused it. Returns the new database's
    /// incarnation, which identifies this life of its name, and the index of its entry.
    async fn propose_and_wait(
        self,
        make_command: impl FnOnce(litefs_py_base::TransactionId) -> Command,
        limit: Duration,
    ) -> Result<(Incarnation, u64), TransferError> {
        let (sender, receiver) = oneshot::channel();
        let mut sender = Some(sender);
        let on_event = Box::new(move |_, event| {
            if let Some(sender) = sender.take() {
                // The client may be gone.
                let _ = sender.send(event);
            }
        });
        let proposer = &self.catalog.shared().proposer;
        proposer.submit_external(make_command, WaitLimit::after(limit), on_event);
        match receiver.await {
            Ok(Event::Verdict { verdict: Verdict::Accepted { incarnation, index }, .. }) => {
                Ok((incarnation, index))
            }
            Ok(Event::Verdict { verdict: Verdict::Refused(Refusal::Exists), .. }) => {
                Err(exists(self.name))
            }
            Ok(Event::Verdict { verdict: Verdict::Refused(why), .. }) => {
                Err(unavailable(self.name, &format!("refused: {why}; try again")))
            }
            Ok(Event::TimedOut) => {
                let why = "no quorum answered in time; the import may still succeed, so check whether the database exists before you try again";
                Err(unavailable(self.name, why))
            }
            Ok(Event::NotProposed) | Err(_) => {
                Err(unavailable(self.name, "it could not be proposed in time; try again"))
            }
        }
    }

    /// Waits until a new reader on this node sees the database as of the log entry `index`. A timeout is only logged,
    /// because the import is committed in any case.
    async fn until_visible(self, incarnation: Incarnation, index: u64, limit: Duration) {
        let visible = async {
            loop {
                let database = self.catalog.find(self.name);
                if database.is_some_and(|database| {
                    database.state().incarnation() == Some(incarnation)
                        && database.state().is_visible(index)
                }) {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if timeout(limit, visible).await.is_err() {
            tracing::warn!(database = %self.name, "the database was imported, but this node does not show it yet");
        }
    }
}

fn exists(name: &DatabaseName) -> TransferError {
    TransferError::Exists(format!(
        "{name} exists already, and nothing was changed; choose another name, or remove it first"
    ))
}

fn unavailable(name: &DatabaseName, why: &str) -> TransferError {
    TransferError::Unavailable(format!("{name} was not imported: {why}"))
}

/// Converts an error of reading or encoding the file: either the node's disk has failed, or the file is not acceptable.
fn file_error(name: &DatabaseName, error: SqliteFileError) -> TransferError {
    // The message names the database, not the node's temporary file.
    let why = match error {
        SqliteFileError::Io { source, .. } => return disk_error(name, &source),
        SqliteFileError::Ltx {
            source: litefs_py_logic::ltx::LtxError::Write { source, .. },
            ..
        } => {
            return disk_error(name, &source);
        }
        SqliteFileError::NotADatabase { source, .. } => source.to_string(),
        SqliteFileError::Empty(_) => "it is empty: no database yet".to_owned(),
        SqliteFileError::Damaged { why, .. } => format!("it is damaged: {why}"),
        error => error.to_string(),
    };
    TransferError::Unfit(format!("{name} was not imported: {why}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TIMEOUT, TestNode, first_page, name};
    use litefs_py_base::engine::Copy;

    #[test]
    fn a_file_is_imported_unchanged_and_only_under_a_free_name() {
        let node = TestNode::serving();
        let path = node.directory.path().join("outside.db");
        std::fs::write(&path, first_page()).unwrap();
        let file = SqliteFile::open(&path).unwrap();
        let app = name("app.db");
        let import = || {
            let prepared =
                prepare_file(node.databases.shared(), &app, &file, "id", ImportedFrom::Mount)
                    .unwrap();
            node.runtime.block_on(Import::new(node.databases.catalog(), &app).commit(prepared))
        };
        assert_eq!(import().unwrap().pages, 1);
        assert_eq!(node.bytes_of(&app), first_page());
        assert!(matches!(node.databases.verify_copy(&app, TIMEOUT), Copy::Sound { pages: 1, .. }));
        assert!(node.databases.find(&app).unwrap().commit_time().unwrap().is_copy);
        assert!(matches!(import(), Err(TransferError::Exists(_))));
    }
}
