//! All databases of this node: where the mount finds them, and where the log's entries arrive.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::{Mutex, RwLockReadGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::announcements::Announcements;
use super::deletions::Deletions;
use super::file_api::{self, DatabaseFiles, Errno, Reply};
use crate::consensus::arbiter::{Arbiter, Holder};
use crate::consensus::propose::Event;
use crate::database::{Database, Names, Shared, Unshown};
use litefs_py_base::{Clock, DatabaseName, EntryId, Incarnation, NodeId};
use litefs_py_logic::cluster::{Command, Effect, State, Ticket, Verdict};
use litefs_py_logic::gate::{self, Queued};
use litefs_py_store::{self as store, DiskRwLock, Store, StoreError, off_worker};

/// The delay before a barrier asks again for the committed index.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Whether a program on this node writes an ordinary file of this path.
type IsWritten = Box<dyn Fn(&DatabaseName) -> bool + Send + Sync>;

/// Why a barrier was not reached in time.
#[derive(Debug, thiserror::Error)]
pub enum BarrierError {
    /// No leader has said how far the log is committed.
    #[error(transparent)]
    NoReadIndex(Box<dyn std::error::Error + Send + Sync>),
    #[error("the node is stopping")]
    Stopping,
    #[error("this node has not applied entry {index} in time")]
    NotApplied { index: u64 },
    #[error(
        "{name} does not show entry {index} yet: it is being applied, or an application holds its write lock"
    )]
    NotShown { name: String, index: u64 },
}

pub struct AllDatabases {
    shared: Arc<Shared>,
    store: Store,
    by_name: DiskRwLock<BTreeMap<DatabaseName, Arc<Database>>>,
    unshown: Arc<Unshown>,
    /// The last entry that changed each database, as the log was applied.
    last_index: Mutex<HashMap<DatabaseName, u64>>,
    pub(super) deletions: Mutex<Deletions>,
    serving: AtomicBool,
    catching_up: AtomicBool,
    pub(super) is_written_as_file: OnceLock<IsWritten>,
    pub announcements: Arc<Announcements>,
}

impl AllDatabases {
    /// `found` has the databases that were in the store at the start.
    pub fn new(
        shared: &Arc<Shared>,
        store: Store,
        found: Vec<Arc<store::Database>>,
        names: Names,
    ) -> Arc<Self> {
        shared.name_nodes_by(names);
        let all = Self {
            shared: Arc::clone(shared),
            store,
            by_name: DiskRwLock::default(),
            unshown: Arc::default(),
            last_index: Mutex::default(),
            deletions: Mutex::default(),
            serving: AtomicBool::new(false),
            catching_up: AtomicBool::new(false),
            is_written_as_file: OnceLock::new(),
            announcements: Arc::default(),
        };
        for store in found {
            let name = store.name().clone();
            let incarnation = store.incarnation();
            let visible = store.applied().index;
            all.adopt(all.new_database(store, name, incarnation, visible));
        }
        Arc::new(all)
    }

    pub(super) fn new_database(
        &self,
        store: Arc<store::Database>,
        name: DatabaseName,
        incarnation: Option<Incarnation>,
        visible: u64,
    ) -> Arc<Database> {
        Database::new(&self.shared, &self.unshown, store, name, incarnation, visible)
    }

    /// Resumes serving the applications that had databases open under the previous daemon.
    ///
    /// # Errors
    /// The previous daemon's record of a database cannot be used.
    pub fn resume(&self) -> Result<(), StoreError> {
        for database in self.all() {
            if let Some(left) = database.store().take_inherited() {
                database.resume(&left)?;
            }
        }
        Ok(())
    }

    /// Creates the leader's side of the write locks for these databases.
    pub fn with_arbiter(self: &Arc<Self>, clock: Arc<dyn Clock>) -> Arc<Arbiter> {
        let holder: Weak<dyn Holder> = Arc::downgrade(self) as _;
        let last_index = {
            let all = Arc::downgrade(self);
            Arc::new(move |name: &_| all.upgrade().map_or(0, |all| all.last_index(name)))
        };
        let group = Arc::clone(&self.shared.group);
        let runtime = self.shared.runtime.clone();
        let arbiter = Arbiter::new(group, runtime, clock, last_index, holder);
        self.shared.set_arbiter(&arbiter);
        arbiter
    }

    pub fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    pub(super) fn name_of(&self, node: NodeId) -> String {
        self.shared.name_of(node).unwrap_or_else(|| node.to_string())
    }

    fn names(&self) -> RwLockReadGuard<'_, BTreeMap<DatabaseName, Arc<Database>>> {
        self.by_name.read()
    }

    pub fn all(&self) -> Vec<Arc<Database>> {
        self.names().values().cloned().collect()
    }

    pub fn share_names_with_files(&self, is_written: IsWritten) {
        let _ = self.is_written_as_file.set(is_written);
    }

    pub fn names_with(&self, prefix: &str) -> Vec<DatabaseName> {
        let all = self.names();
        let later =
            all.range::<str, _>((Bound::Included(prefix), Bound::Unbounded)).map(|(name, _)| name);
        later.take_while(|name| name.as_str().starts_with(prefix)).cloned().collect()
    }

    pub fn find(&self, name: &DatabaseName) -> Option<Arc<Database>> {
        self.names().get(name).cloned()
    }

    /// The last entry of the log that changed the database. For an unknown name it is the last applied entry, because a
    /// node that creates the database again must have seen its deletion.
    pub fn last_index(&self, name: &DatabaseName) -> u64 {
        let known = self.last_index.lock().get(name).copied();
        known.unwrap_or_else(|| {
            let applied = self.shared.applied.borrow().index;
            applied.max(self.last_deletion())
        })
    }

    /// Records an entry that changed the database.
    pub(super) fn knows(&self, name: &DatabaseName, index: u64) {
        let mut known = self.last_index.lock();
        let last = known.entry(name.clone()).or_default();
        *last = (*last).max(index);
    }

    /// Records that the log was applied up to this entry.
    pub(super) fn passed(&self, entry: EntryId) {
        self.shared.applied.send_replace(entry);
    }

    /// The last entry of the log that this node has applied. The databases' files may lag behind it.
    pub fn applied(&self) -> watch::Receiver<EntryId> {
        self.shared.applied.subscribe()
    }

    /// Adds a database to those that are served.
    pub fn adopt(&self, database: Arc<Database>) {
        let name = database.name.clone();
        self.knows(&name, database.store().applied().index);
        self.by_name.write().insert(name, database);
    }

    fn make(&self, name: &DatabaseName) -> Result<Arc<Database>, Errno> {
        self.made(name).map_err(|error| {
            tracing::error!(database = %name, %error, "cannot create the database's directory");
            Errno(libc::EIO)
        })
    }

    /// Returns the database of that name, and creates it if there is none.
    pub(super) fn made(&self, name: &DatabaseName) -> Result<Arc<Database>, StoreError> {
        let mut names = self.by_name.write();
        if let Some(database) = names.get(name) {
            return Ok(Arc::clone(database));
        }
        let slot = off_worker(|| self.store.create_slot(name))?;
        let database = self.new_database(slot, name.clone(), None, 0);
        if self.serving.load(Ordering::Acquire) {
            off_worker(|| database.begin_to_serve())?;
        }
        names.insert(name.clone(), Arc::clone(&database));
        Ok(database)
    }

    /// Serves a database that arrived in a snapshot. Returns false if the name has been taken meanwhile.
    pub(super) fn adopt_new(
        &self,
        name: &DatabaseName,
        store: &Arc<store::Database>,
        incarnation: Incarnation,
        entry: EntryId,
    ) -> Result<bool, StoreError> {
        let mut names = self.by_name.write();
        if names.contains_key(name) {
            return Ok(false);
        }
        let store = Arc::clone(store);
        let life = Some(incarnation);
        let database = self.new_database(store, name.clone(), life, entry.index);
        if self.serving.load(Ordering::Acquire) {
            database.begin_to_serve()?;
        }
        names.insert(name.clone(), database);
        Ok(true)
    }

    /// Handles the next entry of the log. Slow work is queued, not done here.
    pub fn entry(&self, entry: EntryId, command: Option<&Command>, effect: Option<Effect>) {
        if let (Some(command), Some(effect)) = (command, effect) {
            self.command(entry, command, effect);
        }
        self.passed(entry);
    }

    fn command(&self, entry: EntryId, command: &Command, effect: Effect) {
        let verdict = effect.verdict();
        let fresh = !matches!(effect, Effect::Duplicate(_));
        if matches!(effect, Effect::Accepted { .. }) {
            self.shared.batches.apply(entry.index, command);
        }
        if matches!(command, Command::Folded { .. }) {
            let shown = self.position_of(&DatabaseName::of_tree());
            self.shared.batches.lock().drop_folded(shown.txid.0);
        }
        if let (Some(commit), Verdict::Accepted { incarnation, .. }, true) =
            (command.commit(), verdict, fresh)
        {
            self.knows(&commit.database, entry.index);
            if let Some(database) = self.find(&commit.database) {
                database.storage.note_commit(entry.index, commit);
            }
            if !self.shared.proposer.decide(commit.id, verdict, entry) {
                self.enqueue(entry, commit, incarnation);
            }
        } else if let (
            Command::Delete { id, database, .. } | Command::DeleteAt { id, database, .. },
            Verdict::Accepted { .. },
            true,
        ) = (command, verdict, fresh)
        {
            off_worker(|| self.apply_deletion(database, entry));
            self.shared.proposer.decide(*id, verdict, entry);
        } else {
            self.shared.proposer.decide(command.id(), verdict, entry);
        }
        self.shared.arbiter().proposal_finished(command.id());
    }

    fn apply_deletion(&self, database: &DatabaseName, entry: EntryId) {
        self.note_deletion(database, entry.index);
        // Recovery: files that hold a later entry belong to a newer database of this name, which programs may have open.
        if self.find(database).is_some_and(|found| found.store().applied().index > entry.index) {
            return;
        }
        self.last_index.lock().remove(database);
        // Rule 10: a database's files are removed only once the log's deletion would survive a power loss.
        if let Err(error) = self.shared.group.sync_committed_mark() {
            tracing::error!(%database, %error, "the log's mark cannot be synced; stopping");
            super::stop::stop_to_recover();
        }
        self.remove(database);
    }

    fn enqueue(
        &self,
        entry: EntryId,
        commit: &litefs_py_logic::cluster::Commit,
        incarnation: Incarnation,
    ) {
        let known = self.find(&commit.database).is_some();
        let new = commit.new;
        let payload = commit.payload.clone();
        let page_size = commit.page_size;
        let since = self.shared.now();
        let queued = Queued { entry, incarnation, new, page_size, payload, since };
        loop {
            let database = match self.make(&commit.database) {
                Ok(database) => database,
                Err(_logged) => super::stop::stop_to_recover(),
            };
            if !known {
                database.storage.note_commit(entry.index, commit);
            }
            // Recovery: files that already hold this entry are not changed by it again.
            if database.store().applied().index >= entry.index {
                return;
            }
            if database.enqueue(&queued) {
                break;
            }
            // An application has just removed an empty file of this name. Its database is about to disappear.
            std::thread::yield_now();
        }
    }

    pub(super) fn remove(&self, name: &DatabaseName) {
        let Some(database) = self.withdraw(name) else { return };
        if let Err(error) = self.store.delete(database.store()) {
            tracing::warn!(database = %name, %error, "files of a deleted database remain");
        }
        database.let_go();
    }

    /// Stops serving the name. Programs that have the database open get errors.
    pub(super) fn withdraw(&self, name: &DatabaseName) -> Option<Arc<Database>> {
        let database = self.by_name.write().remove(name)?;
        self.last_index.lock().remove(name);
        self.shared.proposer.leave_open(name);
        database.delete();
        Some(database)
    }

    pub(super) fn store(&self) -> &Store {
        &self.store
    }

    /// Records that a snapshot has replaced all entries up to that of `state`.
    pub(super) fn replica_is_at(&self, state: &State) {
        let mut last_index = self.last_index.lock();
        last_index.clear();
        last_index.extend(state.databases().map(|(name, at)| (name.clone(), at.index)));
        self.passed(state.applied());
    }

    /// Gives applications access once the log is replayed into the files. A database whose files do not match the log
    /// is set aside, and stays closed until [`AllDatabases::fetch_lost`] has fetched it (Rule 13).
    ///
    /// # Errors
    /// The files cannot be read or moved.
    pub fn begin_to_serve(&self) -> Result<(), StoreError> {
        // This comes first, so that a database that appears meanwhile is served at once.
        self.serving.store(true, Ordering::Release);
        for database in self.all() {
            // This node has no files of it.
            if database.is_lost() && database.store().incarnation().is_none() {
                self.tell_of_lost(&database.name, "its files are missing");
                continue;
            }
            match serve_when_ready(&database) {
                Ok(()) => {}
                Err(error) if error.is_damage() || database.is_lost() => {
                    tracing::error!(database = %database.name, %error, "not what the log says");
                    self.replace_damaged(&database, &error.to_string())?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// While a node catches up, it does not yet show everything that was committed when it started. A program may then
    /// see older data than it saw on this node before.
    pub fn set_catching_up(&self, catching_up: bool) {
        self.catching_up.store(catching_up, Ordering::Release);
    }

    pub fn is_catching_up(&self) -> bool {
        self.catching_up.load(Ordering::Acquire)
    }

    pub(super) fn is_serving(&self) -> bool {
        self.serving.load(Ordering::Acquire)
    }

    /// Waits until a new reader on this node sees all that was committed before the call
    /// (Rule 18). The answer is the index it waited for.
    ///
    /// # Errors
    /// The error names the step that did not finish within `timeout`.
    pub async fn barrier(&self, timeout: Duration) -> Result<u64, BarrierError> {
        let deadline = Instant::now() + timeout;
        let index = self.until_applied(timeout).await?;
        if tokio::time::timeout_at(deadline, self.until_all_show(index)).await.is_ok() {
            return Ok(index);
        }
        let late = self.unshown().into_iter().find(|database| !database.shows(index));
        let name = late.map_or_else(|| "a database".to_owned(), |late| late.name.to_string());
        Err(BarrierError::NotShown { name, index })
    }

    /// The first half of a barrier. It waits for this node's log but not for the databases, which a program may hold
    /// back.
    pub async fn until_applied(&self, timeout: Duration) -> Result<u64, BarrierError> {
        let deadline = Instant::now() + timeout;
        // The request is retried while there is no leader, or the leader keeps changing.
        let index = loop {
            let left = deadline.saturating_duration_since(Instant::now());
            match self.shared.group.read_index(left).await {
                Ok(index) => break index,
                Err(why) if Instant::now() + RETRY_DELAY >= deadline => {
                    return Err(BarrierError::NoReadIndex(why.into()));
                }
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        let mut applied = self.applied();
        let reached = applied.wait_for(|entry| entry.index >= index);
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(_)) => Ok(index),
            Ok(Err(_)) => Err(BarrierError::Stopping),
            Err(_) => Err(BarrierError::NotApplied { index }),
        }
    }

    /// Waits until a new reader sees all up to the entry of this index, which the log has applied (Rule 18).
    pub async fn until_all_show(&self, index: u64) {
        for database in self.unshown() {
            database.until_shown(index).await;
        }
    }

    /// How long the oldest applied entry of any database has been waiting to become visible.
    pub fn delay(&self) -> Duration {
        self.unshown().iter().map(|database| database.delay()).max().unwrap_or_default()
    }

    /// The databases that may lag behind the log. Looking only at these matters on a node with thousands.
    fn unshown(&self) -> Vec<Arc<Database>> {
        self.unshown.lock().values().cloned().collect()
    }
}

/// Waits until the current queue is applied, and gives applications access.
pub(super) fn serve_when_ready(database: &Arc<Database>) -> Result<(), StoreError> {
    while !database.begin_to_serve()? {
        database.wait_until_replayed();
    }
    // Applying goes on for as long as entries arrive, so this thread must not do it.
    database.apply_in_background();
    Ok(())
}

impl Holder for AllDatabases {
    fn recall(&self, term: u64, database: &DatabaseName, ticket: Ticket) {
        match self.find(database) {
            Some(database) => database.step(gate::Event::Recalled { ticket, term }),
            // The database was deleted meanwhile. A node that creates it again must not wait for us.
            None => self.shared.tell_release(database, term, ticket),
        }
    }

    fn is_granted(&self, node: NodeId, database: &DatabaseName) -> bool {
        self.shared.applications.borrow().may_write(node, database.as_str().as_bytes())
    }

    fn held(&self, term: u64) -> Vec<(DatabaseName, Ticket)> {
        self.all()
            .into_iter()
            .filter_map(|database| {
                Some((database.name.clone(), database.state.lock().gate.held_from(term)?))
            })
            .collect()
    }
}

impl file_api::Databases for AllDatabases {
    fn list(&self) -> Vec<Arc<dyn DatabaseFiles>> {
        self.all().into_iter().map(|database| database as Arc<dyn DatabaseFiles>).collect()
    }

    fn get(&self, name: &DatabaseName) -> Option<Arc<dyn DatabaseFiles>> {
        self.find(name).map(|database| database as Arc<dyn DatabaseFiles>)
    }

    fn create(&self, name: &DatabaseName) -> Result<Arc<dyn DatabaseFiles>, Errno> {
        if self.shared.is_read_only_for(name) && self.find(name).is_none() {
            return Err(Errno(libc::EROFS));
        }
        self.make(name).map(|database| database as Arc<dyn DatabaseFiles>)
    }

    fn unlink(&self, name: &DatabaseName, reply: Reply<()>) {
        let Some(database) = self.find(name) else { return reply(Err(Errno(libc::ENOENT))) };
        if self.shared.is_read_only_for(name) {
            return reply(Err(Errno(libc::EROFS)));
        }
        if database.delete_if_only_here() {
            self.remove(name);
            return reply(Ok(()));
        }
        // Its first commit is in progress, so it is not yet known whether the database will exist.
        let Some(incarnation) = database.incarnation() else {
            return reply(Err(Errno(libc::EBUSY)));
        };
        let gone = name.clone();
        let make = move |id| Command::Delete { id, database: gone, incarnation };
        let mut reply = Some(reply);
        let on_event = Box::new(move |_, event| {
            let Some(reply) = reply.take() else { return };
            reply(match event {
                Event::Verdict { verdict: Verdict::Accepted { .. }, .. } => Ok(()),
                Event::Verdict { .. } | Event::TimedOut | Event::NotProposed => {
                    Err(Errno(libc::EIO))
                }
            });
        });
        self.shared.proposer.submit(
            None,
            make,
            self.shared.settings.now().unlink_timeout,
            on_event,
        );
    }

    fn primary(&self) -> Option<String> {
        let leader = self.shared.group.leadership().borrow().leader?;
        (leader != self.shared.group.me()).then(|| self.shared.name_of(leader))?
    }

    fn lag_ms(&self) -> i64 {
        let delay = i64::try_from(self.delay().as_millis()).unwrap_or(i64::MAX);
        self.shared.group.lag_ms().max(delay)
    }
}
