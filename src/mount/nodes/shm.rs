//! Lets the applications and the daemon map the same memory for a database's `-shm` file, which is SQLite's wal-index.
//!
//! The daemon needs that memory because it appends the transactions of other nodes to the WAL, and has to make them
//! visible to readers. The handlers of OPEN and RELEASE use one of two ways to share it:
//!
//! - **Passthrough** (kernel 6.9 and later, with `CAP_SYS_ADMIN`): the kernel hands reads, writes and mappings to a
//!   backing file in the data directory, which the daemon maps as well. Locks still reach the daemon.
//! - **Through the mount** (otherwise): the kernel has one page cache of the shm, and the daemon shares it by opening
//!   the file through its own mount ([`when_opened`]).
//!
//! In both cases the daemon must have the shm before the first application does, because only the daemon may initialise
//! and repair a wal-index. Through the mount, that takes these steps:
//!
//! 1. An application's OPEN arrives, and its handler calls [`when_opened`] without answering.
//! 2. A new thread of the daemon opens the file. A FUSE worker cannot do that, because it would wait for itself.
//! 3. The OPEN of that thread arrives. Its handler recognises the thread ([`Shm::is_daemon_thread`]), and answers at once.
//! 4. The thread hands the file to the database, and then the application's OPEN is answered.
//!
//! The request in step 1 must not be a CREATE, during which the kernel holds the directory's lock, because step 2 needs
//! that lock. So the mount's lookups find the shm even before it exists.

use std::any::Any;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::nodes::database::KnownDatabase;
use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use crate::shared::SharedState;
use litefs_py_commit::file_api;
use litefs_py_fuse::{BackingId, Errno, FileHandle};

/// A callback that runs when the daemon has opened the shm, or has failed to.
pub(crate) type OpenCallback = Box<dyn FnOnce(Result<(), Errno>) + Send>;

/// No handle has this number.
const NO_HANDLE: u64 = 0;

/// How the shm of one database is shared.
pub(crate) struct Shm {
    state: Mutex<ShmState>,
    /// The handle with which the daemon itself has the shm open, or [`NO_HANDLE`]. It does not count as an
    /// application's.
    daemon_handle: AtomicU64,
}

/// How far the sharing of a shm has come.
#[derive(Default)]
pub(crate) enum ShmState {
    /// The shm is not shared yet.
    #[default]
    New,
    /// Applications have the shm open with passthrough.
    Passthrough(BackingFile),
    /// A thread of the daemon is opening the shm through the mount.
    Opening {
        /// The id of that thread, once it has started.
        thread: Option<u32>,
        /// The callbacks that answer the applications' opens.
        waiting: Vec<OpenCallback>,
    },
    /// The daemon has the shm open through the mount.
    Opened,
}

/// The backing file of a shm in passthrough. The kernel requires the same one for all handles of an inode that are open
/// at the same time.
pub(crate) struct BackingFile {
    /// The id under which the kernel knows the file. Dropping the last reference unregisters it.
    id: Arc<BackingId>,
    open_handles: u64,
    /// While this exists, the database does not replace the file, so the daemon keeps mapping the same one.
    _keeps_file: Arc<dyn Any + Send + Sync>,
}

impl Default for Shm {
    fn default() -> Self {
        Self { state: Mutex::default(), daemon_handle: AtomicU64::new(NO_HANDLE) }
    }
}

impl Shm {
    pub(crate) fn state(&self) -> MutexGuard<'_, ShmState> {
        self.state.lock()
    }

    /// Counts one more handle that uses passthrough, and returns the kernel's id of the backing file. For the first
    /// handle, `register` makes the file known to the kernel. Each successful call needs a later
    /// [`Self::release_backing`].
    pub(crate) fn acquire_backing(
        &self,
        files: &dyn file_api::DatabaseFiles,
        register: impl FnOnce(&File) -> io::Result<BackingId>,
    ) -> Result<Arc<BackingId>, Errno> {
        let mut state = self.state();
        if let ShmState::Passthrough(backing) = &mut *state {
            backing.open_handles += 1;
            return Ok(backing.id.clone());
        }
        let file_api::ShmBacking { file, guard: keeps } =
            files.shm_backing().map_err(|e| Errno::from_i32(e.0))?;
        let backing_id = register(&file).map(Arc::new).map_err(|error| {
            tracing::error!(database = %files.name(), %error, "the kernel refused the shm for passthrough");
            Errno::EIO
        })?;
        // The database saves the id, so that the next daemon can `resume` with it after a restart.
        files.set_backing_id(Some(backing_id.id));
        let backing = BackingFile { id: backing_id.clone(), open_handles: 1, _keeps_file: keeps };
        *state = ShmState::Passthrough(backing);
        Ok(backing_id)
    }

    /// Adopts a backing file that the previous daemon registered, and that applications still have open.
    pub(crate) fn resume(
        &self,
        backing_id: BackingId,
        open_handles: u64,
        files: &dyn file_api::DatabaseFiles,
    ) {
        match files.shm_backing() {
            Ok(file_api::ShmBacking { guard: keeps, .. }) => {
                let backing =
                    BackingFile { id: Arc::new(backing_id), open_handles, _keeps_file: keeps };
                *self.state() = ShmState::Passthrough(backing);
            }
            Err(error) => {
                tracing::error!(database = %files.name(), errno = error.0, "cannot resume the database's wal-index after the restart");
            }
        }
    }

    /// Counts one handle less, and unregisters the backing file after the last one. Without passthrough, it does
    /// nothing.
    pub(crate) fn release_backing(&self, files: &dyn file_api::DatabaseFiles) {
        let mut state = self.state();
        if let ShmState::Passthrough(backing) = &mut *state {
            backing.open_handles = backing.open_handles.saturating_sub(1);
            if backing.open_handles == 0 {
                files.set_backing_id(None);
                *state = ShmState::New;
            }
        }
    }

    /// Whether this thread is the one that opens the shm for the daemon.
    pub(crate) fn is_daemon_thread(&self, thread: u32) -> bool {
        matches!(&*self.state(), ShmState::Opening { thread: Some(opener), .. } if *opener == thread)
    }

    pub(crate) fn set_daemon_handle(&self, handle: FileHandle) {
        self.daemon_handle.store(handle.0, Ordering::Release);
    }

    pub(crate) fn is_daemon_handle(&self, handle: FileHandle) -> bool {
        handle.0 != NO_HANDLE && self.daemon_handle.load(Ordering::Acquire) == handle.0
    }

    /// Leaves the state [`ShmState::Opening`], and passes the result of the daemon's own open to the waiting callbacks.
    pub(crate) fn finish_opening(&self, result: Result<(), Errno>) {
        let next = if result.is_ok() { ShmState::Opened } else { ShmState::New };
        let previous = std::mem::replace(&mut *self.state(), next);
        if let ShmState::Opening { waiting, .. } = previous {
            for callback in waiting {
                callback(result);
            }
        }
    }
}

/// Calls `callback` once the daemon has the shm open through the mount. The first caller starts the thread that opens
/// it.
pub(crate) fn when_opened(
    shared: &Arc<SharedState>,
    database: &Arc<KnownDatabase>,
    callback: OpenCallback,
) {
    let mut state = database.shm.state();
    match &mut *state {
        ShmState::Opening { waiting, .. } => return waiting.push(callback),
        ShmState::New => *state = ShmState::Opening { thread: None, waiting: vec![callback] },
        ShmState::Opened | ShmState::Passthrough(_) => {
            drop(state);
            return callback(Ok(()));
        }
    }
    drop(state);
    let shared = shared.clone();
    let database_for_thread = database.clone();
    let thread = std::thread::Builder::new()
        .name("shm-open".into())
        .spawn(move || run_opener(&shared, &database_for_thread));
    if let Err(error) = thread {
        tracing::error!(%error, "cannot start a thread to open a shm through the mount");
        database.shm.finish_opening(Err(Errno::EAGAIN));
    }
}

/// Runs on the opening thread. It records its thread id, by which the mount recognises the daemon's own OPEN.
fn run_opener(shared: &SharedState, database: &KnownDatabase) {
    let thread = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
    if let ShmState::Opening { thread: opener, .. } = &mut *database.shm.state() {
        *opener = Some(thread);
    }
    let result = open_through_mount(shared, database);
    if let Err(error) = result {
        tracing::error!(database = %database.name, error = error.code(), "cannot open the shm through the mount");
    }
    database.shm.finish_opening(result);
}

/// Opens the shm as any program would, and hands the file to the database, which uses it as its wal-index from now on.
fn open_through_mount(shared: &SharedState, database: &KnownDatabase) -> Result<(), Errno> {
    let path = shared.mount_point.join(format!("{}{}", database.name, Part::Shm.suffix()));
    let file = File::options().read(true).write(true).open(path)?;
    // The database may have been deleted and created again meanwhile.
    let expected = Inode::Part { slot: database.slot, part: Part::Shm }.number();
    if Some(file.metadata()?.ino()) != expected.map(|number| number.0) {
        return Err(Errno::ESTALE);
    }
    database.storage.map_shm_through_mount(file).map_err(|e| Errno::from_i32(e.0))
}
