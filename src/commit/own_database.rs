//! Commits the daemon's own transactions and commands, which no program has written through the mount.
//!
//! The main user is the *tree*, the internal database that stores the mount's directories and ordinary files. The
//! daemon on any node changes it with its bundled SQLite, in three steps of [`OwnDatabases`]:
//!
//! 1. `reserve` gets the cluster-wide write lock, and waits until this node has caught up.
//! 2. `begin` and `end` enclose the SQL, whose changed pages stay in memory.
//! 3. `commit` proposes them to the Raft log through [`OwnProposals`], and waits for the *verdict*, the log's decision
//!    to accept or refuse them. It returns when this node *shows* the transaction, that is, when a new reader sees it.
//!
//! The log refuses a transaction that is not based on the database's last state, and that alone keeps all nodes on one
//! history. The cluster's write lock only makes the nodes take turns. Without it, the leader would win every race.
//!
//! Each database has a *gate*, a state machine that requests and holds that lock for this node (`gate.cluster`), and
//! knows which entries readers see. Calls that are not `async` block.

use std::sync::mpsc::RecvTimeoutError;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::mpsc;

use super::announcements::{Announced, Announcements};
use super::catalog::Catalog;
use super::consensus::contact::SILENCE_POLL_INTERVAL;
use super::consensus::propose::Event;
use super::consensus::stage::StagedPayload;
use super::consensus::wait_limit::WaitLimit;
use super::database::staging::LtxOutput;
use super::database::{Database, Shared};
use super::errors::unavailable;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, TransactionId};
use litefs_py_logic::cluster::{Command, Commit, Verdict};
use litefs_py_logic::gate::{self, ClusterLock, LifeStage};
use litefs_py_store::{OwnConnection, OwnTransaction, StoreError};

/// How long a reader tries while a transaction is being applied, and how often.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const READ_RETRY_DELAY: Duration = Duration::from_micros(100);

/// The interval for polling conditions that no step of the gate announces, such as a lost quorum.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long this node may keep the write lock for its transaction, even if the leader asks for it back. If this node's
/// disk hangs, the other nodes cannot change the tree for this long. They renew their file locks through the tree, so
/// this is far shorter than the lease of those locks.
const TURN_MAX: Duration = Duration::from_secs(2);

/// Proof that this node has the cluster's write lock, and shows all that was committed before. The lock is not given to
/// another node until this value is dropped, or [`TURN_MAX`] has passed.
pub struct WriteReservation(Option<Arc<Database>>);

impl WriteReservation {
    /// The reservation of a transaction that does not wait for the lock. It is refused if another one comes first.
    pub const NONE: Self = Self(None);
}

impl Drop for WriteReservation {
    fn drop(&mut self) {
        if let Some(database) = &self.0 {
            // This gives the cluster's write lock back to the leader.
            database.step(gate::Event::Idle);
        }
    }
}

/// What became of a transaction of the daemon.
#[derive(Debug)]
pub enum OwnOutcome {
    /// The transaction is committed, and this node shows it.
    Shown,
    /// Another transaction came first.
    Refused,
    /// The outcome is open: the log has not decided yet, or has accepted the transaction and this node does not show it
    /// yet.
    Open(Undecided),
}

/// Reads and commits through the daemon's own connections.
#[derive(Clone, Copy)]
pub struct OwnDatabases<'a> {
    catalog: &'a Catalog,
    announcements: &'a Arc<Announcements>,
}

impl<'a> OwnDatabases<'a> {
    pub(crate) fn new(catalog: &'a Catalog, announcements: &'a Arc<Announcements>) -> Self {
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
                |database: &Arc<Database>| database.state().lock().gate.life != LifeStage::Serving;
            if !self.catalog.is_serving() || database.as_ref().is_some_and(is_not_serving) {
                return Err(unavailable(format_args!("this node does not have {name} yet")));
            }
            let contradicts_log = |database: &Arc<Database>| {
                database.state().lock().is_of_other_history(database.storage())
            };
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

    /// Waits until this node has the cluster's write lock and has caught up. Fails at once without a quorum.
    ///
    /// With the lock, the leader names the database's last entry (`held.index`), which this node has to show before it
    /// writes. A node that is behind normally gives the lock back when another node wants it. But a slow node would
    /// then be behind at every grant, and never commit while the others do. So it may keep the lock to catch up if it
    /// has made progress, that is, if it has reached the entry that it lacked at an earlier grant.
    pub fn reserve(
        self,
        name: &DatabaseName,
        deadline: Instant,
    ) -> Result<WriteReservation, TransferError> {
        // The entry that this node lacked at an earlier grant of the lock.
        let mut lacked_index = None;
        let shared = self.catalog.shared();
        loop {
            if !shared.has_recent_quorum() {
                return Err(unavailable("no quorum answers in time"));
            }
            if Instant::now() >= deadline {
                return Err(unavailable(format_args!(
                    "this node was behind or other nodes were changing {name} for too long"
                )));
            }
            // A database that does not exist yet has no lock.
            let Some(database) = self.catalog.find(name) else { return Ok(WriteReservation::NONE) };
            // This event makes the gate ask the leader for the lock. The inner loop looks at the result after each
            // event of the gate, and returns to the checks above after `POLL_INTERVAL` or when the gate has given the
            // lock up.
            database.step(gate::Event::AskAhead);
            let mut state = database.state().lock();
            let until = Instant::now() + POLL_INTERVAL;
            loop {
                if let Some(held) =
                    state.gate.cluster.usable(shared.leadership().term, shared.now())
                {
                    // Both the log and the database have to be up to date. A snapshot may have brought this database
                    // already, and not yet the others.
                    let applied = shared.applied.borrow().index;
                    let shows_all_applied = || state.gate.is_visible_up_to(u64::MAX);
                    if applied >= held.index && shows_all_applied() {
                        state.gate.reserve(shared.now() + TURN_MAX);
                        return Ok(WriteReservation(Some(Arc::clone(&database))));
                    }
                    // This node is behind. It keeps the lock to catch up if this is a later grant, and it has made
                    // progress.
                    let lacked = *lacked_index.get_or_insert(held.index);
                    let is_later_grant = lacked < held.index;
                    if is_later_grant && applied >= lacked && state.gate.is_visible_up_to(lacked) {
                        state.gate.reserve(shared.now() + TURN_MAX);
                        lacked_index = Some(held.index);
                    }
                }
                let has_stepped = database.state().wait_for_step(&mut state, until);
                if !has_stepped || state.gate.cluster == ClusterLock::None {
                    break;
                }
            }
        }
    }

    /// Commits a transaction, and returns when this node shows it. After an error, nothing was proposed.
    ///
    /// `keys` identifies the files and names that it changes. They are announced to the other nodes, whose readers then
    /// wait for the transaction ([`super::announcements`]).
    pub fn commit(
        self,
        name: &DatabaseName,
        reservation: WriteReservation,
        transaction: &OwnTransaction,
        keys: Vec<u64>,
        timeout: Duration,
    ) -> Result<OwnOutcome, TransferError> {
        let shared = self.catalog.shared();
        // Encode the changed pages as an LTX file. A large one is written to disk, under this temporary name.
        let output =
            LtxOutput::new(shared, transaction.bytes(), "making-own").map_err(unavailable)?;
        let output = transaction
            .encode(output, shared.group.own_id().0, signed_unix_ms())
            .map_err(unavailable)?;
        let payload = output.finish(shared).map_err(unavailable)?;
        // A large transaction is sent to the other nodes as a file, ahead of its log entry.
        if let Some(staged) = StagedPayload::from_payload(&payload) {
            let group = Arc::clone(&shared.group);
            if !shared.wait_for(async move { staged.distribute(&group, timeout).await })? {
                return Err(unavailable("no leader accepted the transaction in time"));
            }
        }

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
        let announced = self.announcements.send(shared, Announced::Transaction(new.txid.0), keys);
        let index = match OwnProposals::new(shared).verdict_on(make_command, timeout) {
            Ok(Verdict::Accepted { index, .. }) => index,
            Ok(Verdict::Refused(_)) => return Ok(OwnOutcome::Refused),
            Err(undecided) => return Ok(OwnOutcome::Open(undecided)),
        };
        // The next node need not wait until this one has applied the transaction.
        drop(reservation);
        // This waits until the other nodes have the announcement, and fails only if the node is stopping.
        if let Some(announced) = announced {
            let _ = futures::executor::block_on(announced);
        }

        // The pages come back through the log. Wait until they are applied here, which may first create the database.
        let deadline = Instant::now() + shared.settings.current().stall_timeout();
        while Instant::now() < deadline {
            let Some(database) = self.catalog.find(name) else {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            let mut state = database.state().lock();
            if state.gate.visible >= index {
                return Ok(OwnOutcome::Shown);
            }
            database.state().wait_for_step(&mut state, Instant::now() + POLL_INTERVAL);
        }
        Ok(OwnOutcome::Open(Undecided::accepted()))
    }
}

/// The outcome of a proposal whose wait has ended before its verdict. The proposer then tries to cancel the proposal,
/// which may be committed nevertheless. The cell is set when the verdict comes.
#[derive(Debug, Clone, Default)]
pub struct Undecided(Arc<OnceLock<bool>>);

impl Undecided {
    /// A proposal that the log has accepted, but that this node does not show yet.
    pub(crate) fn accepted() -> Self {
        Self(Arc::new(OnceLock::from(true)))
    }

    /// Whether the log has accepted the proposal, or `None` while that is still open.
    pub fn is_accepted(&self) -> Option<bool> {
        self.0.get().copied()
    }
}

impl From<Undecided> for TransferError {
    fn from(_: Undecided) -> Self {
        unavailable("no quorum answered in time, and the outcome is open")
    }
}

/// Proposes the daemon's own commands. It waits for each verdict, but gives up as soon as no quorum answers.
#[derive(Clone, Copy)]
pub struct OwnProposals<'a> {
    shared: &'a Arc<Shared>,
}

impl<'a> OwnProposals<'a> {
    pub(crate) fn new(shared: &'a Arc<Shared>) -> Self {
        Self { shared }
    }

    /// Tells the cluster that the tree is up to date with the *records* up to the log entry `index`.
    ///
    /// Some changes of files are first logged as small records, and later *folded*, that is, written into the tree by a
    /// transaction. After this command, the state machine can drop those records.
    pub async fn commit_folded(self, index: u64, timeout: Duration) -> Result<(), TransferError> {
        if !self.shared.has_recent_quorum() {
            return Err(unavailable("no quorum answers in time"));
        }
        let (sender, mut receiver) = mpsc::unbounded_channel();
        let on_silence = sender.clone();
        // Nobody listens for a verdict that comes late.
        let on_event = Box::new(move |_, event| _ = sender.send(event));
        let make_command = |id| Command::Folded { id, index };
        self.shared.proposer.submit_external(make_command, WaitLimit::after(timeout), on_event);
        // This task ends the wait like a timeout, as soon as no quorum answers.
        let shared = Arc::clone(self.shared);
        let quorum_watch = self.shared.runtime.spawn(async move {
            while shared.has_recent_quorum() {
                tokio::time::sleep(SILENCE_POLL_INTERVAL).await;
            }
            let _ = on_silence.send(Event::TimedOut);
        });
        let event = receiver.recv().await;
        quorum_watch.abort();
        match event {
            Some(Event::Verdict { .. }) => Ok(()),
            _ => Err(Undecided::default().into()),
        }
    }

    /// Proposes the command that `make_command` builds for a new id, and blocks until its verdict. It gives up at
    /// `timeout`, or when no quorum answers. An accepted transaction is applied from the log, like another node's.
    pub(crate) fn verdict_on(
        self,
        make_command: impl FnOnce(TransactionId) -> Command,
        timeout: Duration,
    ) -> Result<Verdict, Undecided> {
        let (sender, receiver) = std::sync::mpsc::channel();
        let undecided = Undecided::default();
        let is_accepted = Arc::clone(&undecided.0);
        let on_event = move |_, event| {
            // The final event may come after this call has given up, so it is also stored for the holder of
            // `undecided`.
            let _ = match event {
                Event::Verdict { verdict: Verdict::Accepted { .. }, .. } => is_accepted.set(true),
                Event::Verdict { .. } | Event::NotProposed => is_accepted.set(false),
                Event::TimedOut => Ok(()),
            };
            let _ = sender.send(event);
        };
        self.shared.proposer.submit_external(
            make_command,
            WaitLimit::after(timeout),
            Box::new(on_event),
        );
        loop {
            match receiver.recv_timeout(SILENCE_POLL_INTERVAL) {
                Ok(Event::Verdict { verdict, .. }) => return Ok(verdict),
                Err(RecvTimeoutError::Timeout) if self.shared.has_recent_quorum() => {}
                _ => return Err(undecided),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TIMEOUT, TestNode, name};
    use std::sync::atomic::Ordering;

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

    #[test]
    fn nothing_is_proposed_without_a_quorum() {
        let node = TestNode::serving();
        let commit =
            || node.runtime.block_on(node.databases.own_proposals().commit_folded(0, TIMEOUT));
        node.group.in_touch.store(false, Ordering::SeqCst);
        assert!(matches!(commit(), Err(TransferError::Unavailable(_))));
        assert!(node.group.proposed.lock().is_empty());
        node.group.in_touch.store(true, Ordering::SeqCst);
        commit().unwrap();
        assert!(matches!(node.group.proposed.lock()[..], [Command::Folded { index: 0, .. }]));
    }
}
