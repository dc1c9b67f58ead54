//! Commits the daemon's own SQLite transactions, which no program has written through the mount.
//!
//! The main user is the *tree*, the internal database that stores the mount's directories and ordinary files. The
//! daemon on any node changes it with its bundled SQLite, in three steps of [`OwnDatabases`]:
//!
//! 1. `reserve` gets the cluster-wide write lock, and waits until this node has caught up ([`reservation`]).
//! 2. `begin` and `end` enclose the SQL. Its changed pages stay in memory, and the connection hands them out as an
//!    [`OwnTransaction`].
//! 3. `commit` proposes that to the Raft log, and waits for the *verdict*, the log's decision to accept or refuse it.
//!    It returns when this node *shows* the transaction, that is, when a new reader sees it.
//!
//! The log refuses a transaction that is not based on the database's last state, and that alone keeps all nodes on one
//! history. The cluster's write lock only makes the nodes take turns. Without it, the leader would win every race.
//!
//! All calls block, and a `TransferError` says why the cluster or this node cannot serve one now. They follow a database
//! through its *gate*, the state machine that knows which log entries its readers see.

mod reservation;

use std::sync::Arc;
use std::time::{Duration, Instant};

pub use self::reservation::WriteReservation;
use super::announcements::{Announcer, TreeChange};
use super::catalog::Catalog;
use super::consensus::stage::StagedPayload;
use super::database::staging::LtxOutput;
use super::database::{Database, Shared};
use super::errors::unavailable;
use super::own_proposals::{OwnProposals, UnconfirmedProposal};
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::transfer::TransferError;
use litefs_py_logic::cluster::{Command, Commit, Payload, Verdict};
use litefs_py_logic::gate::LifeStage;
use litefs_py_store::{OwnConnection, OwnTransaction, StoreError};

/// A read cannot begin while a transaction is being written into the files. It is retried for this long, with this delay.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const READ_RETRY_DELAY: Duration = Duration::from_micros(100);

/// The interval for polling conditions that no change of the gate announces, such as a lost quorum.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// What became of a transaction of the daemon.
#[derive(Debug)]
pub enum OwnOutcome {
    /// The transaction is committed, and this node shows it.
    Shown,
    /// Another transaction came first.
    Refused,
    /// The wait has ended without a result. Either there is no verdict yet, or the log has accepted the transaction and
    /// this node does not show it yet.
    Unconfirmed(UnconfirmedProposal),
}

/// Reads and commits through the daemon's own connections.
#[derive(Clone, Copy)]
pub struct OwnDatabases<'a> {
    catalog: &'a Catalog,
    announcements: &'a Arc<Announcer>,
}

impl<'a> OwnDatabases<'a> {
    pub(crate) fn new(catalog: &'a Catalog, announcements: &'a Arc<Announcer>) -> Self {
        Self { catalog, announcements }
    }

    /// Begins a transaction in which the connection sees what this node shows. Returns whether the database exists,
    /// which it does from its first commit on. Otherwise the connection sees an empty one.
    pub fn begin(
        self,
        name: &DatabaseName,
        connection: &mut OwnConnection,
    ) -> Result<bool, TransferError> {
        let deadline = Instant::now() + READ_TIMEOUT;
        loop {
            let database = self.catalog.find(name);
            // A database is not "serving" while the log is replayed, or while its damaged files are fetched again.
            let is_not_serving =
                |database: &Arc<Database>| database.state().lock().gate.stage != LifeStage::Serving;
            if !self.catalog.is_serving() || database.as_ref().is_some_and(is_not_serving) {
                return Err(unavailable(format_args!("this node does not have {name} yet")));
            }
            let contradicts_log =
                |database: &Arc<Database>| database.state().lock().is_diverged(database.storage());
            if database.as_ref().is_some_and(contradicts_log) {
                return Err(unavailable(format_args!(
                    "this node has other data than its log says in {name}"
                )));
            }
            // A database gets its incarnation with its first commit.
            let database = database.filter(|database| database.state().incarnation().is_some());
            match connection.begin(database.as_ref().map(|database| database.store())) {
                // A transaction is being written to the files at this moment.
                Err(StoreError::Busy { .. } | StoreError::Unpublished { .. })
                    if Instant::now() < deadline =>
                {
                    std::thread::sleep(READ_RETRY_DELAY);
                }
                begun => return begun.map(|()| database.is_some()).map_err(unavailable),
            }
        }
    }

    /// Ends the connection's transaction. If that has met a corrupt page, the page is queued for repair. Returns true
    /// if such a repair is under way, so that a retry may succeed.
    pub fn end(self, name: &DatabaseName, connection: &mut OwnConnection) -> bool {
        let Some(corrupt_page) = connection.end() else { return false };
        let Some(database) = self.catalog.find(name) else { return false };
        database.storage().report_corrupt_page(corrupt_page)
    }

    /// Commits a transaction, and returns when this node shows it. After an error, nothing was proposed.
    ///
    /// For a transaction of the tree, `changed_keys` identifies the files and names that it changes. They are announced
    /// to the other nodes, whose readers then wait for the transaction ([`super::announcements`]). It may be empty.
    pub fn commit(
        self,
        name: &DatabaseName,
        reservation: WriteReservation,
        transaction: &OwnTransaction,
        changed_keys: Vec<u64>,
        timeout: Duration,
    ) -> Result<OwnOutcome, TransferError> {
        let shared = self.catalog.shared();
        let payload = encode_and_stage(shared, transaction, timeout)?;

        // Announce and propose the transaction, and wait for its verdict.
        let OwnTransaction { incarnation, base, new, pages, .. } = *transaction;
        let database = name.clone();
        let page_size = OwnTransaction::PAGE_SIZE;
        let make_command = |id| {
            Command::Commit(Commit {
                id,
                database,
                incarnation,
                base,
                new,
                page_size,
                pages,
                payload,
            })
        };
        // This is `None` if there are no keys to announce, or no reachable nodes.
        let delivery =
            self.announcements.send(shared, TreeChange::Transaction(new.txid.0), changed_keys);
        let index = match OwnProposals::new(shared).verdict_on(make_command, timeout) {
            Ok(Verdict::Accepted { index, .. }) => index,
            Ok(Verdict::Refused(_)) => return Ok(OwnOutcome::Refused),
            Err(undecided) => return Ok(OwnOutcome::Unconfirmed(undecided)),
        };
        // The next node need not wait until this one has applied the transaction.
        drop(reservation);
        // This waits until the other nodes have the announcement, and fails only if the node is stopping.
        if let Some(delivery) = delivery {
            let _ = futures::executor::block_on(delivery);
        }

        if self.wait_until_shown(name, index) {
            Ok(OwnOutcome::Shown)
        } else {
            Ok(OwnOutcome::Unconfirmed(UnconfirmedProposal::already_accepted()))
        }
    }

    /// Waits until this node shows the log entry `index`, which may first create the database. Returns false after a
    /// timeout.
    fn wait_until_shown(self, name: &DatabaseName, index: u64) -> bool {
        let deadline = Instant::now() + self.catalog.shared().settings.current().stall_timeout();
        while Instant::now() < deadline {
            let Some(database) = self.catalog.find(name) else {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            let mut state = database.state().lock();
            if state.gate.visible_index >= index {
                return true;
            }
            database.state().wait_for_step(&mut state, Instant::now() + POLL_INTERVAL);
        }
        false
    }
}

/// Encodes the changed pages as an LTX file, for the log entry. A large one is *staged*: it is written to disk, and sent
/// to the other nodes ahead of the entry.
fn encode_and_stage(
    shared: &Arc<Shared>,
    transaction: &OwnTransaction,
    timeout: Duration,
) -> Result<Payload, TransferError> {
    let temporary_file_name = "making-own";
    let output =
        LtxOutput::new(shared, transaction.bytes(), temporary_file_name).map_err(unavailable)?;
    let output = transaction
        .encode(output, shared.group.own_id().0, signed_unix_ms())
        .map_err(unavailable)?;
    let payload = output.finish(shared).map_err(unavailable)?;
    if let Some(staged) = StagedPayload::from_payload(&payload) {
        let group = Arc::clone(&shared.group);
        let has_leader_received_file =
            shared.wait_for(async move { staged.distribute(&group, timeout).await })?;
        if !has_leader_received_file {
            return Err(unavailable("no leader accepted the transaction in time"));
        }
    }
    Ok(payload)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TIMEOUT, TestNode, name};

    #[test]
    fn a_transaction_on_an_old_base_is_refused() {
        let (node, database) = TestNode::with_database();
        let stale = node.transaction(&database.name, "INSERT INTO a VALUES (1)");
        node.commit(&database.name, "INSERT INTO a VALUES (2)");
        let own = node.databases.own_databases();
        let committed =
            own.commit(&database.name, WriteReservation::NONE, &stale, Vec::new(), TIMEOUT);
        assert!(matches!(committed, Ok(OwnOutcome::Refused)));
        assert_eq!(database.store().position().txid.0, 2);
    }

    #[test]
    fn nothing_is_read_before_the_log_is_replayed() {
        let node = TestNode::replaying();
        let mut connection = OwnConnection::open().unwrap();
        let begun = node.databases.own_databases().begin(&name("app.db"), &mut connection);
        assert!(matches!(begun, Err(TransferError::Unavailable(_))));
    }
}
