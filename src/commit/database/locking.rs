//! Lock requests of applications: from the mount to the gate, to the leader, and back.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::exclusive_use;
use super::leader_calls::LeaderCalls;
use super::lifecycle::{Database, Deferred};
use super::lock_caches::{self, READ_LOCKS};
use super::lock_holder::{self, LockHolder};
use super::open_transaction::{Follow, OpenTransaction};
use super::state::State;
use crate::consensus::group::Leadership;
use crate::consensus::rpc::{self, Program};
use crate::counters::count;
use crate::file_api::{Errno, Handle, LockRequest, Owner, Reply};
use litefs_py_base::ports::{ByteRange, LockFile, LockKind};
use litefs_py_base::procfs;
use litefs_py_logic::cluster::Ticket;
use litefs_py_logic::gate::{Answer, Event, RequestId};
use litefs_py_store::LockCache;

/// The delay between two attempts of a blocking lock request.
const BLOCKING_RETRY_DELAY: Duration = Duration::from_millis(20);

/// The delay before the next call when the leader did not answer.
const LEADER_RETRY_DELAY: Duration = Duration::from_millis(15);

/// SQLite opens the wal-index at once, and that waits at most [`super::file_operations::SHM_TIMEOUT`]. A program that
/// has not opened it after this time uses a foreign one.
const INDEX_OPEN_TIMEOUT: Duration = Duration::from_secs(15);

impl Database {
    pub(super) fn lock_request(self: &Arc<Self>, request: LockRequest, reply: Reply<()>) {
        if self.shared.leaves(request) {
            return self.shared.left_requests.lock().push(reply);
        }
        self.with_state(|state, deferred| {
            self.recall(state, lock_caches::affected_by(request), deferred);
            if request.kind == LockKind::Unlock {
                self.step_in(state, Event::Unlock(request), deferred);
                deferred.answer(reply, Ok(()));
            } else if state.journal_choice.locks_out(request) || self.is_fenced_off(state, request)
            {
                deferred.answer(reply, Err(Errno(libc::EAGAIN)));
            } else {
                state.suspend_wal_for_writer(&self.storage, request);
                exclusive_use::note_shared_index(state, request);
                state.handles.note_locker(request, self.storage.mode());
                let id = state.requests.add(request, reply);
                self.step_in(state, Event::Lock { id, request }, deferred);
            }
        });
    }

    /// `F_SETLKW`: retries until the lock is free. Answers `EAGAIN` after the time that a COMMIT may take
    /// (bounded-answer).
    ///
    /// SQLite does not use it, but programs that lock a database file themselves do. The kernel does not tell us that
    /// the waiting process got a signal (`fuse` answers INTERRUPT with ENOSYS), and cannot end the process before we
    /// answer. So we poll the process. `EINTR` lets the kernel deliver the signal, and repeat the request if the
    /// program wants that (`fuse_setlk`, fs/fuse/file.c).
    pub(super) fn lock_when_free(self: &Arc<Self>, request: LockRequest, reply: Reply<()>) {
        let deadline = Instant::now() + self.shared.settings.now().commit_timeout;
        self.try_until(deadline, request, reply);
    }

    fn try_until(self: &Arc<Self>, deadline: Instant, request: LockRequest, reply: Reply<()>) {
        let me = Arc::clone(self);
        let answered = move |result| {
            if result != Err(Errno(libc::EAGAIN)) || Instant::now() >= deadline {
                return reply(result);
            }
            me.after(BLOCKING_RETRY_DELAY, move |database| {
                if procfs::has_signal(request.pid) {
                    reply(Err(Errno(libc::EINTR)));
                } else {
                    database.try_until(deadline, request, reply);
                }
            });
        };
        self.lock_request(request, Box::new(answered));
    }

    /// Rule 54: whether this is a request for the write lock through a handle that must not write.
    fn is_fenced_off(&self, state: &State, request: LockRequest) -> bool {
        let is_fenced_off = request.is_to_write()
            && (state.handles.is_fenced(request) || !self.shared.is_granted(&self.name));
        if is_fenced_off {
            let why = "this database belongs to an application that runs elsewhere, or that has moved since the \
                       program opened it; litefs-py app list shows where it runs";
            self.storage.refuse("no grant", request.pid, why);
        }
        is_fenced_off
    }

    pub(super) fn unlock_all(self: &Arc<Self>, file: LockFile, handle: Handle, owner: Owner) {
        let request =
            LockRequest::unlock(handle, owner, file, ByteRange { start: 0, end: u64::MAX });
        self.with_state(|state, deferred| {
            self.recall(state, lock_caches::affected_by(request), deferred);
            self.step_in(state, Event::Unlock(request), deferred);
        });
    }

    pub(super) fn answer(
        self: &Arc<Self>,
        state: &mut State,
        id: RequestId,
        answer: Answer,
        deferred: &mut Deferred,
    ) {
        let Some((request, reply)) = state.requests.take(id) else { return };
        let errno = match answer {
            Answer::Granted
                if request.is_to_read()
                    && self.is_wal()
                    && state.handles.may_use_foreign_index(state.gate.locks(), request) =>
            {
                return self.answer_reader_without_index(request, reply, deferred);
            }
            Answer::Granted => {
                state.lock_caches.note_granted(state.gate.locks(), request);
                return deferred.answer(reply, Ok(()));
            }
            Answer::Busy => libc::EAGAIN,
            Answer::Taken => {
                state.holders.warn_if_held_long(&self.storage, &state.gate, request.pid);
                libc::EAGAIN
            }
            Answer::NotInTime => {
                state.holders.warn_if_held_long(&self.storage, &state.gate, request.pid);
                count(&self.shared.counters.locks_busy);
                libc::EAGAIN
            }
            Answer::Deleted => libc::EIO,
        };
        deferred.answer(reply, Err(Errno(errno)));
    }

    pub(super) fn begin_write(
        self: &Arc<Self>,
        state: &mut State,
        id: RequestId,
        deferred: &mut Deferred,
    ) {
        let Some((request, reply)) = state.requests.take(id) else { return };
        // The request may have waited for the cluster's lock since before the restart began.
        if self.shared.leaves(request) {
            self.step_in(state, Event::WriteFailed(request), deferred);
            return self.shared.left_requests.lock().push(reply);
        }
        self.is_writer_fenced.store(state.handles.is_fenced(request), Ordering::SeqCst);
        let file = state.gate.hold.as_ref().map_or(request.file, |hold| hold.file);
        let has_own_index = state.gate.locks().has_own_index(request.owner);
        // SQLite also takes this lock when it finds the header damaged, and then reads the header again
        // (`walIndexReadHdr`, wal.c).
        let repaired = if file == LockFile::Shm { self.store.repair_header() } else { Ok(()) };
        let follow = repaired
            .and_then(|()| if has_own_index { self.store.match_wal_to_index() } else { Ok(()) })
            .map_err(|error| self.storage.errno(&error))
            .and_then(|()| Follow::begin(&self.storage, file));
        match follow {
            Ok(follow) => {
                let transaction = OpenTransaction::new(self.store.head(), follow);
                state.transaction = Some(OpenTransaction { has_own_index, ..transaction });
                count(&self.shared.counters.locks_granted);
                deferred.answer(reply, Ok(()));
            }
            Err(errno) => {
                self.step_in(state, Event::WriteFailed(request), deferred);
                count(&self.shared.counters.locks_busy);
                deferred.answer(reply, Err(errno));
            }
        }
    }

    /// Makes the kernel drop the first page before the answer, so that the next read of it reaches the daemon.
    /// Rule 16: that must not happen on a FUSE worker.
    fn answer_reader_without_index(
        self: &Arc<Self>,
        request: LockRequest,
        reply: Reply<()>,
        deferred: &mut Deferred,
    ) {
        deferred.task(self, move |database| {
            database.storage.kernel_cache().invalidate(0, 1);
            reply(Ok(()));
        });
        // The page may be in the cache nevertheless, if another program reads it at that moment.
        self.after(INDEX_OPEN_TIMEOUT, move |database| database.check_for_foreign_index(request));
    }

    fn check_for_foreign_index(self: &Arc<Self>, request: LockRequest) {
        let is_foreign = {
            let state = &mut *self.state.lock();
            state.handles.confirm_foreign_index(state.gate.locks(), request)
        };
        if is_foreign {
            self.storage.refuse_foreign_index(request.pid);
            let database = Arc::clone(self);
            self.shared
                .runtime
                .spawn_blocking(move || database.storage.kernel_cache().invalidate(0, 0));
        }
    }

    pub(super) fn begin_lock_cache(self: &Arc<Self>, request: LockRequest) -> Option<File> {
        // A cache exists already if the kernel has repeated the request, or the program has loaded the library twice.
        self.end_lock_caches(|cache| lock_caches::is_of(cache, request));
        let state = &mut *self.state.lock();
        state.lock_caches.create(&self.storage, state.gate.locks(), request)
    }

    pub(super) fn end_lock_caches(self: &Arc<Self>, ends: impl Fn(&LockCache) -> bool) {
        self.with_state(|state, deferred| {
            for cache in state.lock_caches.take_matching(ends) {
                self.recall_from(state, &cache, READ_LOCKS, deferred);
                if let Err(error) = self.store.remove_lock_cache(&cache) {
                    tracing::warn!(
                        database = %self.name, %error,
                        "cannot remove a lock cache; the next start removes it"
                    );
                }
            }
        });
    }

    /// Recalls the cached locks that `bytes` names for each owner.
    pub(super) fn recall(
        self: &Arc<Self>,
        state: &mut State,
        bytes: impl Fn(Owner) -> Option<ByteRange>,
        deferred: &mut Deferred,
    ) {
        for (bytes, cache) in state.lock_caches.select(bytes) {
            self.recall_from(state, &cache, bytes, deferred);
        }
    }

    fn recall_from(
        self: &Arc<Self>,
        state: &mut State,
        cache: &LockCache,
        bytes: ByteRange,
        deferred: &mut Deferred,
    ) {
        for byte in bytes.start..=bytes.end {
            let Some(lock) = lock_caches::lock_of(cache, byte).filter(|lock| lock.recall()) else {
                continue;
            };
            let range = ByteRange { start: byte, end: byte };
            let unlock =
                LockRequest::unlock(Handle(cache.handle), Owner(cache.owner), LockFile::Shm, range);
            self.step_in(state, Event::Unlock(unlock), deferred);
            lock.clear();
        }
    }

    fn leader_calls(&self) -> LeaderCalls<'_> {
        LeaderCalls { shared: &self.shared, name: &self.name }
    }

    /// Asks the current leader once for the cluster's write lock, and tells the gate the result.
    pub(super) async fn call_leader(self: Arc<Self>, ticket: Ticket) {
        let mut leadership = self.shared.group.leadership();
        let now = *leadership.borrow_and_update();
        let calls = self.leader_calls();
        let answer = match now.leader {
            Some(leader) => {
                let silent = self.state.lock().silent_leader.other_than(leader);
                if let Some(silent) = silent
                    && !calls.report_silent_leader(now.term, leader, silent).await
                {
                    rpc::Answer::NotLeader
                } else {
                    calls.request_lock(&mut leadership, now.term, leader, ticket).await
                }
            }
            None => rpc::Answer::NotLeader,
        };
        self.state.lock().silent_leader.note_answer(now.leader, &answer);
        match answer {
            rpc::Answer::Granted { index } => {
                return self.step(Event::Granted { ticket, term: now.term, index });
            }
            rpc::Answer::Waiting => self.learn_who_writes(now),
            _ => {
                let _either = tokio::time::timeout(LEADER_RETRY_DELAY, leadership.changed()).await;
            }
        }
        self.step(Event::NotGranted { ticket });
    }

    /// Tells the gate when this node's log has applied the entry of this index.
    pub(super) fn tell_when_applied(self: &Arc<Self>, index: u64) {
        let database = Arc::clone(self);
        let mut applied = self.shared.applied.subscribe();
        self.shared.runtime.spawn(async move {
            let reached = applied.wait_for(|entry| entry.index >= index);
            let reached = tokio::time::timeout(database.shared.settings.now().lock_wait, reached);
            // The result has a read lock of `applied`. The step takes that lock again, and would deadlock with a writer
            // on another thread, so the result is consumed first.
            if reached.await.is_ok_and(|reached| reached.is_ok()) {
                database.step(Event::LogApplied);
            }
        });
    }

    /// Finds out in the background which program on which other node holds the lock.
    fn learn_who_writes(self: &Arc<Self>, now: Leadership) {
        let Some(leader) = now.leader else { return };
        let database = Arc::clone(self);
        self.shared.runtime.spawn(async move {
            let found = database.leader_calls().ask_who_writes(leader).await;
            let holder = found.map(|(node, program)| LockHolder::of(node, program));
            database.state.lock().holders.set_remote(holder);
        });
    }

    /// The program that holds the write lock. One on another node is known only while a program here waits for the
    /// lock.
    pub fn writer(&self) -> Option<LockHolder> {
        let state = self.state.lock();
        state.holders.current(&self.shared, &state.gate)
    }

    /// The program on this node that holds the write lock.
    pub(crate) fn own_writer(&self) -> Option<Program> {
        lock_holder::local_holder(&self.shared, &self.state.lock().gate)
    }

    /// Rule 54: no handle that is open now may write again.
    pub(crate) fn fence_open_handles(&self) {
        let mut state = self.state.lock();
        state.handles.fence_all();
        self.is_writer_fenced.store(true, Ordering::SeqCst);
        state.record_for_restart(&self.storage, false);
    }
}
