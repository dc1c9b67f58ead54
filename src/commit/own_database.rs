//! A database that only daemons write, each with its own SQLite. Calls that are not `async` block.
//!
//! The log refuses a transaction whose base is not the last position, and that alone ensures one history. The cluster's
//! write lock only makes the nodes take turns. Without it, the leader would win every race.

use std::pin::pin;
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use super::announcements::Announced;
use super::consensus::propose::Event;
use super::consensus::stage::StagedPayload;
use super::database::Database;
use super::database::staging::Target;
use super::databases::AllDatabases;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::transfer::TransferError;
use litefs_py_base::{DatabaseName, Position};
use litefs_py_logic::cluster::{Command, Commit, Verdict};
use litefs_py_logic::gate::{self, ClusterLock, Life};
use litefs_py_store::{OwnConnection, OwnTransaction, StoreError};

/// How long a reader tries while a transaction is being applied, and how often.
const READ_TIMEOUT: Duration = Duration::from_secs(3);
const READ_RETRY_DELAY: Duration = Duration::from_micros(100);

/// The interval for polling conditions that no step of the gate announces, such as a lost quorum.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// readers-go-on: the kernel keeps a directory locked while a name in it is changed, and SQLite looks into the
/// directory for each new connection. So a change fails when no quorum has answered for this long.
const SILENCE_MAX: Duration = Duration::from_millis(2500);
pub(super) const SILENCE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Rule 15: how long a recall waits for a node's transaction. A disk that hangs during a turn holds up the other nodes'
/// changes for this long, so it is far shorter than the lease of their file locks.
const TURN_MAX: Duration = Duration::from_secs(2);

/// This node has the cluster's write lock, and shows all that was committed before.
pub struct Turn(Option<Arc<Database>>);

impl Turn {
    /// For a transaction that must not wait for the lock. It is refused if another one comes first.
    pub const NONE: Self = Self(None);
}

impl Drop for Turn {
    fn drop(&mut self) {
        if let Some(database) = &self.0 {
            database.step(gate::Event::Idle);
        }
    }
}

pub(super) fn unavailable(why: impl std::fmt::Display) -> TransferError {
    TransferError::Unavailable(format!("{why}; try again"))
}

impl AllDatabases {
    /// Lets the connection see what this node shows. Returns whether the database exists.
    pub fn begin_own(
        &self,
        name: &DatabaseName,
        connection: &mut OwnConnection,
    ) -> Result<bool, TransferError> {
        let deadline = Instant::now() + READ_TIMEOUT;
        loop {
            let database = self.find(name);
            if !self.is_serving()
                || database
                    .as_ref()
                    .is_some_and(|found| found.state.lock().gate.life != Life::Serving)
            {
                return Err(unavailable(format_args!("this node does not have {name} yet")));
            }
            let database = database.filter(|found| found.incarnation().is_some());
            match connection.begin(database.as_ref().map(|found| found.store())) {
                Err(StoreError::Busy { .. } | StoreError::Unpublished { .. })
                    if Instant::now() < deadline =>
                {
                    std::thread::sleep(READ_RETRY_DELAY);
                }
                begun => return begun.map(|()| database.is_some()).map_err(unavailable),
            }
        }
    }

    /// Returns whether the connection found a corrupt page that is now being repaired.
    pub fn end_own(&self, name: &DatabaseName, connection: &mut OwnConnection) -> bool {
        connection.end().is_some_and(|pgno| {
            self.find(name).is_some_and(|database| database.storage.report_corrupt_page(pgno))
        })
    }

    /// Whether a change of such a database may be tried.
    pub fn hears_majority(&self) -> bool {
        self.shared().group.silence() < SILENCE_MAX
    }

    /// What a new reader on this node sees.
    pub fn position_of(&self, name: &DatabaseName) -> Position {
        self.find(name).map_or(Position::EMPTY, |found| found.store().position())
    }

    /// Waits until this node shows the transaction `txid` of a database, but no longer than `timeout`.
    pub async fn until_at(self: &Arc<Self>, name: &DatabaseName, txid: u64, timeout: Duration) {
        let me = Arc::clone(self);
        let name = name.clone();
        let reached = async move {
            loop {
                let Some(database) = me.find(&name) else {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                };
                let mut applied = pin!(database.applied.notified());
                applied.as_mut().enable();
                if database.store().position().txid.0 >= txid {
                    return;
                }
                applied.await;
            }
        };
        // The caller looks at the database again, whatever the outcome is.
        let _ = self
            .shared()
            .runtime
            .spawn(async move { tokio::time::timeout(timeout, reached).await })
            .await;
    }

    /// Waits until this node shows all that was committed to a database before the call, but no longer than `timeout`.
    pub async fn catch_up(self: &Arc<Self>, name: &DatabaseName, timeout: Duration) {
        let me = Arc::clone(self);
        let name = name.clone();
        let shown = async move {
            if let Ok(index) = me.until_applied(timeout).await
                && let Some(database) = me.find(&name)
            {
                database.until_shown(index).await;
            }
        };
        // The caller goes on with what this node has.
        let _ = self
            .shared()
            .runtime
            .spawn(async move { tokio::time::timeout(timeout, shown).await })
            .await;
    }

    /// Waits until this node has the cluster's write lock and has caught up. Fails at once without a quorum.
    pub fn take_turn(&self, name: &DatabaseName, deadline: Instant) -> Result<Turn, TransferError> {
        let mut missed_index = None;
        let shared = self.shared();
        loop {
            if !self.hears_majority() {
                return Err(unavailable("no quorum answers in time"));
            }
            if Instant::now() >= deadline {
                return Err(unavailable(format_args!(
                    "this node was behind or other nodes were changing {name} until commit_timeout"
                )));
            }
            let Some(database) = self.find(name) else { return Ok(Turn(None)) };
            database.step(gate::Event::AskAhead);
            let mut state = database.state.lock();
            let until = Instant::now() + POLL_INTERVAL;
            loop {
                if let Some(held) =
                    state.gate.cluster.usable(database.leadership().term, shared.now())
                {
                    // The log counts, too: a snapshot may have brought this database, and not yet the others.
                    let applied = shared.applied.borrow().index;
                    if applied >= held.index && state.gate.shows(u64::MAX) {
                        state.gate.reserve(shared.now() + TURN_MAX);
                        return Ok(Turn(Some(Arc::clone(&database))));
                    }
                    // A node that has caught up with a turn that it missed is slow, but not stuck. The others wait for it.
                    let missed = *missed_index.get_or_insert(held.index);
                    if missed < held.index && applied >= missed && state.gate.shows(missed) {
                        state.gate.reserve(shared.now() + TURN_MAX);
                        missed_index = Some(held.index);
                    }
                }
                if database.stepped.wait_until(&mut state, until).timed_out()
                    || state.gate.cluster == ClusterLock::None
                {
                    break;
                }
            }
        }
    }

    /// Commits a transaction, and returns when this node shows it. Returns false if another transaction came first.
    /// After an error it may still be committed. `keys` names what it changes, for the other nodes'
    /// [`super::announcements`].
    pub fn commit_own(
        &self,
        name: &DatabaseName,
        turn: Turn,
        transaction: &OwnTransaction,
        keys: Vec<u64>,
        timeout: Duration,
    ) -> Result<bool, TransferError> {
        let shared = self.shared();
        let target = Target::new(shared, transaction.bytes(), "making-own").map_err(unavailable)?;
        let target = transaction
            .encode(target, shared.group.me().0, signed_unix_ms())
            .map_err(unavailable)?;
        let payload = target.finish(shared).map_err(unavailable)?;
        if let Some(staged) = StagedPayload::of(&payload) {
            let group = Arc::clone(&shared.group);
            if !self.wait_for(async move { staged.distribute(&group, timeout).await })? {
                return Err(unavailable("no leader accepted the transaction in time"));
            }
        }
        let OwnTransaction { incarnation, base, new, pages, .. } = *transaction;
        let database = name.clone();
        let page_size = OwnTransaction::PAGE_SIZE;
        let make = |id| {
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
        let Verdict::Accepted { index, .. } = self.verdict_on(make, timeout)? else {
            return Ok(false);
        };
        // The next node need not wait until this one has applied the transaction.
        drop(turn);
        // It only fails if the node is stopping.
        let _ = announced.map(futures::executor::block_on);
        let deadline = Instant::now() + shared.settings.now().commit_timeout;
        while Instant::now() < deadline {
            let Some(database) = self.find(name) else {
                std::thread::sleep(POLL_INTERVAL);
                continue;
            };
            let mut state = database.state.lock();
            if state.gate.visible >= index {
                return Ok(true);
            }
            database.stepped.wait_for(&mut state, POLL_INTERVAL);
        }
        Err(unavailable("the change is committed, but this node does not show it yet"))
    }

    /// Proposes a command whose pages are not in this node's files.
    pub(super) fn verdict_on(
        &self,
        make: impl FnOnce(litefs_py_base::TransactionId) -> Command,
        timeout: Duration,
    ) -> Result<Verdict, TransferError> {
        let (tell, told) = std::sync::mpsc::channel();
        // Nobody listens for a verdict that comes late.
        self.shared().proposer.submit_from_outside(
            make,
            timeout,
            Box::new(move |_, event| _ = tell.send(event)),
        );
        loop {
            match told.recv_timeout(SILENCE_POLL_INTERVAL) {
                Ok(Event::Verdict { verdict, .. }) => return Ok(verdict),
                Err(RecvTimeoutError::Timeout) if self.hears_majority() => {}
                _ => {
                    return Err(unavailable("no quorum answered in time, and the outcome is open"));
                }
            }
        }
    }

    /// Runs a task on the node's runtime, which may end before this thread does.
    pub(super) fn wait_for<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, TransferError> {
        futures::executor::block_on(self.shared().runtime.spawn(task))
            .map_err(|_| unavailable("the node is stopping"))
    }
}
