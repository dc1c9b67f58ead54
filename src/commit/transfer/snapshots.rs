//! What the Raft room asks of the databases: durability, and whole databases out and in.
//!
//! The databases are the Raft snapshot, and none is copied before a node needs it. A database that is installed beneath
//! open applications appears to them as one ordinary transaction.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use crate::counters::count;
use crate::database::{Database, Installing};
use crate::databases::{AllDatabases, serve_when_ready};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::{DatabaseName, EntryId, Incarnation, Position};
use litefs_py_logic::cluster::{Refusal, State, Verdict};
use litefs_py_logic::gate::Event;
use litefs_py_raft::{
    Applied, Content, IncomingDatabase, Offered, Pages, Replica, SnapshotDatabase,
};
use litefs_py_store::{Aside, StoreError};

/// How long a snapshot that is sent, or a purge, waits for a database that an application keeps busy.
const BUSY_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the tree waits for its records before it is sent. The fold may need the very node that is to get the snapshot,
/// which then has the records from the state or the log.
const FOLD_TIMEOUT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Syncing uses one more thread for this many databases, up to a limit.
const DATABASES_PER_THREAD: usize = 32;
const THREADS_MAX: usize = 15;

impl Replica for AllDatabases {
    fn begins(&self, state: &State) -> io::Result<()> {
        self.shared().proposer.note_state(state);
        self.shared().batches.take_state(state);
        self.shared().set_applications(state.applications());
        self.set_learners(&state.registry().learners());
        self.replay_begins(state).map_err(io::Error::other)
    }

    fn applied(&self, applied: Applied) {
        if let Some(applications) = applied.applications {
            self.shared().set_applications(&applications);
        }
        if let Some(learners) = applied.learners {
            self.set_learners(&learners);
        }
        self.entry(applied.entry, applied.command.as_ref(), applied.effect);
    }

    /// Rule 11, for every database; the log may be purged up to there afterwards.
    fn make_durable(&self, up_to: EntryId) -> io::Result<()> {
        let databases = self.all();
        for database in &databases {
            wait_until(database, BUSY_TIMEOUT, "to show all that is to be made durable", || {
                database.shows(up_to.index)
            })?;
        }
        all_durable(&databases, up_to).map_err(not_yet)
    }

    fn databases_for_snapshot(&self, state: &State) -> io::Result<Vec<SnapshotDatabase>> {
        count(&self.shared().counters.snapshots_sent);
        let mut databases = Vec::new();
        for (name, at) in state.databases() {
            let missing = || io::Error::other(format!("{name} is not served by this node"));
            let database = self.find(name).ok_or_else(missing)?;
            wait_until(&database, BUSY_TIMEOUT, "to show what its snapshot must hold", || {
                database.shows(state.applied().index)
            })?;
            let mut found = self.snapshot_of(name, &database)?;
            if found.incarnation != at.incarnation {
                return Err(io::Error::other(format!(
                    "{name} was deleted and created again meanwhile"
                )));
            }
            found.index = found.index.max(state.applied().index);
            databases.push(found);
        }
        Ok(databases)
    }

    fn database(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<SnapshotDatabase> {
        self.wait_for_fold_of(name, FOLD_TIMEOUT);
        self.database_for(name, incarnation, at_least)
    }

    fn offer(
        &self,
        name: &DatabaseName,
        incarnation: Incarnation,
        at_least: u64,
    ) -> io::Result<Option<Offered>> {
        self.wait_for_fold_of(name, FOLD_TIMEOUT);
        self.offered(name, incarnation, at_least).map(Some)
    }

    fn pages_here(&self, name: &DatabaseName) -> Option<Box<dyn Pages>> {
        self.pages_of(name)
    }

    fn is_at(&self, name: &DatabaseName, incarnation: Incarnation, position: Position) -> bool {
        self.find(name).is_some_and(|database| database.is_at(position, incarnation))
    }

    fn sends_snapshot(&self) {
        count(&self.shared().counters.snapshots_sent);
    }

    fn install_snapshot(
        &self,
        state: &State,
        databases: &mut dyn Iterator<Item = io::Result<IncomingDatabase>>,
    ) -> io::Result<()> {
        count(&self.shared().counters.snapshots_received);
        self.shared().batches.take_state(state);
        self.shared().set_applications(state.applications());
        self.set_learners(&state.registry().learners());
        // Rule 87.
        self.shared().cache_time_left().into_iter().for_each(std::thread::sleep);
        self.decide_by(state);
        for incoming in databases {
            self.install(state, incoming?).map_err(io::Error::other)?;
        }
        for database in self.all() {
            let lives = state
                .database(&database.name)
                .is_some_and(|at| Some(at.incarnation) == database.incarnation());
            if !lives && database.ends_before(state.applied()) {
                self.give_way(&database).map_err(io::Error::other)?;
            }
        }
        self.replica_is_at(state);
        for database in self.all() {
            // This waits for an application that has not yet made its commit visible.
            loop {
                self.decide_by(state);
                let busy = match durable(&database, state.applied()) {
                    Ok(()) => !database.shows(state.applied().index),
                    Err(StoreError::Busy { .. } | StoreError::Unpublished { .. }) => true,
                    Err(error) => return Err(io::Error::other(error)),
                };
                if !busy {
                    break;
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

impl AllDatabases {
    /// Takes the verdicts on this node's open proposals from a snapshot (Rule 5), because the log will not deliver them
    /// any more. That must happen before waiting for the databases, which those transactions keep locked.
    fn decide_by(&self, state: &State) {
        self.shared().proposer.note_state(state);
        for (id, name) in self.shared().proposer.open() {
            let judged = state.verdict(id);
            // Any other transaction may still be accepted after the snapshot (Rule 102).
            let hopeless = || {
                let database = self.find(name.as_ref()?)?;
                (database.awaits_verdict() && !database.has_reached(state))
                    .then_some(Verdict::Refused(Refusal::Base))
            };
            if let Some(verdict) = judged.or_else(hopeless) {
                let EntryId { term, index: last } = state.applied();
                let index = match verdict {
                    Verdict::Accepted { index, .. } => index,
                    Verdict::Refused(_) => last,
                };
                self.shared().proposer.decide_by_snapshot(id, verdict, EntryId { term, index });
            }
        }
        for database in self.all() {
            if let Some(at) = state.database(&database.name)
                && !database.has_reached(state)
            {
                database.step(Event::FellBehind { index: at.index });
            }
        }
    }

    fn install(&self, state: &State, incoming: IncomingDatabase) -> Result<(), StoreError> {
        let position = state.database(&incoming.name).map(|now| now.position);
        if self.begin_with(&incoming, state.applied().term)? {
            return Ok(());
        }
        let (database, held) = loop {
            let mut database = self.made(&incoming.name)?;
            match database.incarnation() {
                Some(incarnation) if incarnation.is_another_than(incoming.incarnation) => {
                    // nothing-discarded: another incarnation is set aside as a whole.
                    self.give_way(&database)?;
                    database = self.made(&incoming.name)?;
                }
                Some(Incarnation::UNNAMED) => tell_of_more(&database, position),
                _ => {}
            }
            if !needs_install(&database, state, &incoming) {
                return Ok(());
            }
            let is_needed = || {
                self.decide_by(state);
                needs_install(&database, state, &incoming)
            };
            let life = incoming.incarnation;
            let page_size = incoming.content.page_size();
            if let Some(held) = database.hold_to_apply(life, page_size, &is_needed) {
                break (database, held);
            }
            // one-history: an application has removed the file that it had created under this name, and the snapshot
            // would be deleted with it. Or another incarnation has to be set aside first.
            std::thread::sleep(POLL_INTERVAL);
        };
        self.install_one(&database, held, incoming, state.applied().term)?;
        Ok(())
    }

    /// If no database has that name, makes one of the received file. Returns whether it did.
    fn begin_with(&self, incoming: &IncomingDatabase, term: u64) -> Result<bool, StoreError> {
        let Content::Pages(pages) = &incoming.content else { return Ok(false) };
        if self.find(&incoming.name).is_some() {
            return Ok(false);
        }
        let entry = EntryId { term, index: incoming.index };
        let name = &incoming.name;
        let life = incoming.incarnation;
        let store = self.store().create_from(name, pages.file(), entry, life)?;
        if !self.adopt_new(name, &store, life, entry)? {
            // An application has just created one.
            self.store().give_back(&store, &pages.file().path)?;
            return Ok(false);
        }
        Ok(true)
    }

    /// Installs a received database, and gives applications access if they had none (Rule 13).
    pub(crate) fn install_one(
        &self,
        database: &Arc<Database>,
        held: Installing,
        incoming: IncomingDatabase,
        term: u64,
    ) -> Result<(), StoreError> {
        let entry = EntryId { term, index: incoming.index };
        database.install(held, incoming, entry)?;
        if self.is_serving() { serve_when_ready(database) } else { Ok(()) }
    }

    /// Reads this node's copy of a database for another node.
    pub(crate) fn snapshot_of(
        &self,
        name: &DatabaseName,
        database: &Database,
    ) -> io::Result<SnapshotDatabase> {
        if database.is_lost() {
            return Err(io::Error::other(format!("{name} is damaged on this node, too")));
        }
        let node = self.shared().group.me().0;
        let snapshot =
            database.store().snapshot(node, signed_unix_ms()).map_err(io::Error::other)?;
        Ok(SnapshotDatabase {
            name: name.clone(),
            incarnation: snapshot.incarnation.unwrap_or_default(),
            index: snapshot.entry.index,
            reader: Box::new(snapshot),
        })
    }

    /// Sets a database aside for a snapshot (nothing-discarded). A lost one has no data, and is only removed.
    fn give_way(&self, database: &Arc<Database>) -> Result<(), StoreError> {
        if database.is_lost() {
            self.remove(&database.name);
            return Ok(());
        }
        let why = "a snapshot of the cluster has another history in its place";
        self.withdraw(&database.name);
        let aside = self.store().give_way(database.store(), SystemTime::now(), why)?;
        self.is_aside(database, &aside, why);
        database.let_go();
        Ok(())
    }

    /// Sets the files aside (nothing-discarded), and frees the name.
    pub(crate) fn put_aside(&self, database: &Arc<Database>, why: &str) -> Result<(), StoreError> {
        self.withdraw(&database.name);
        self.keep_aside(database, why)
    }

    /// Sets aside the files of a database that is no longer served.
    pub(crate) fn keep_aside(&self, database: &Database, why: &str) -> Result<(), StoreError> {
        let aside = self.store().set_aside(database.store(), SystemTime::now(), why)?;
        self.is_aside(database, &aside, why);
        database.let_go();
        Ok(())
    }

    fn is_aside(&self, database: &Database, aside: &Aside, why: &str) {
        count(&self.shared().counters.set_aside);
        tracing::warn!(
            database = %database.name, kept = %aside.folder.display(), why,
            "another history takes the database's place; what was here is set aside"
        );
    }
}

/// Rule 102: a database that has reached the snapshot's state gets the rest from the log. A COMMIT on it may hold the
/// lock until the log goes on, so the snapshot must not wait for that lock.
fn needs_install(database: &Database, state: &State, incoming: &IncomingDatabase) -> bool {
    if let Content::Here(at) = incoming.content
        && database.is_at(at, incoming.incarnation)
    {
        return false;
    }
    // Rule 73: the other databases may be newer than the state, and the tree must have the files of their rows.
    // A change of the tree keeps no lock while it waits for its verdict.
    !database.has_reached(state) || database.name.is_tree()
}

/// Warns if the data that was converted on this node is ahead of the founder's, or has diverged from it. It is not set
/// aside, because the directory that it was converted from still has it.
fn tell_of_more(database: &Database, founders: Option<Position>) {
    let here = database.store().head();
    if founders.is_some_and(|at| here.txid >= at.txid && here != at) {
        tracing::warn!(
            database = %database.name, here = %here,
            "this node had other transactions than the founder, and the founder's replace them; the directory that was \
             converted still has them"
        );
    }
}

/// Rule 11, for several databases in parallel. Each waits for the disk, and concurrent syncs cost hardly more than one.
///
/// # Errors
/// The error of the first database that failed. The others are made durable nevertheless.
pub(crate) fn all_durable(databases: &[Arc<Database>], up_to: EntryId) -> Result<(), StoreError> {
    let next = AtomicUsize::new(0);
    let work = || {
        let mut done = Ok(());
        while let Some(database) = databases.get(next.fetch_add(1, Ordering::Relaxed)) {
            done = done.and(durable(database, up_to));
        }
        done
    };
    let helpers = (databases.len() / DATABASES_PER_THREAD).min(THREADS_MAX);
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..helpers).map(|_| scope.spawn(work)).collect();
        let own = work();
        threads.into_iter().fold(own, |done, thread| {
            done.and(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    })
}

/// Rule 11, for one database.
pub(crate) fn durable(database: &Database, up_to: EntryId) -> Result<(), StoreError> {
    // A lost database has nothing to sync. The next start finds it missing again.
    if database.is_nowhere_else() || database.is_lost() {
        return Ok(());
    }
    database.storage.last_commit.save(database.store());
    match database.make_durable(up_to) {
        // Deleted meanwhile: there is nothing to keep.
        Err(_) if database.is_deleted() => Ok(()),
        done => done,
    }
}

/// Distinguishes temporary errors from those that stop the node.
fn not_yet(error: StoreError) -> io::Error {
    match error {
        StoreError::Busy { .. } | StoreError::Unpublished { .. } => {
            io::Error::new(io::ErrorKind::ResourceBusy, error)
        }
        _ if error.is_disk_full() => io::Error::new(io::ErrorKind::StorageFull, error),
        _ => io::Error::other(error),
    }
}

pub(crate) fn wait_until(
    database: &Database,
    timeout: Duration,
    what: &str,
    mut condition: impl FnMut() -> bool,
) -> io::Result<()> {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("{}: waited {timeout:?} {what}", database.name),
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
