//! Lets the applications and the daemon map the same memory for a database's `-shm` file, which is SQLite's wal-index.
//!
//! The daemon needs that memory because it appends the transactions of other nodes to the WAL, and has to make them
//! visible to readers. The handlers of OPEN and RELEASE use one of two ways to share it:
//!
//! - **Passthrough** (kernel 6.9 and later, with `CAP_SYS_ADMIN`): the kernel hands reads, writes and mappings to a
//!   backing file in the data directory, which the daemon maps as well. Locks still reach the daemon.
//! - **Through the mount** (otherwise): the kernel has one page cache of the shm, and the daemon shares it by opening
//!   the file through its own mount ([`when_opened`]). The documentation of [`crate`] lists the precautions.
//!
//! In both cases the daemon has the shm before the first application has it open, because only the daemon may initialise
//! and repair a wal-index. A FUSE worker cannot make the daemon's own open, because it would wait for itself. So another
//! thread makes it, and the application's open is answered afterwards. That thread's lookup needs the directory's lock,
//! which the kernel holds during a CREATE. Therefore a lookup finds the shm before it exists ([`crate::lookup`]), and
//! the application's kernel request is OPEN instead of CREATE.

use std::any::Any;
use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::nodes::inodes::Inode;
use crate::nodes::names::Part;
use crate::nodes::table::KnownDatabase;
use crate::shared::SharedState;
use litefs_py_commit::file_api;
use litefs_py_fuse::{BackingId, Errno, FileHandle};

/// A callback that runs when the daemon has opened the shm, or has failed to.
pub(crate) type OpenCallback = Box<dyn FnOnce(Result<(), Errno>) + Send>;

/// No handle has this number.
const NONE: u64 = 0;

/// How the shm of one database is shared.
pub(crate) struct Shm {
    state: Mutex<ShmState>,
    /// The handle with which the daemon itself has the shm open, or [`NONE`]. It does not count as an application's.
    own: AtomicU64,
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
    backing: Arc<BackingId>,
    /// The number of open handles.
    open: u64,
    /// While this exists, the daemon keeps the same file mapped.
    _keeps: Arc<dyn Any + Send + Sync>,
}

impl Default for Shm {
    fn default() -> Self {
        Self { state: Mutex::default(), own: AtomicU64::new(NONE) }
    }
}

impl Shm {
    pub(crate) fn state(&self) -> MutexGuard<'_, ShmState> {
        self.state.lock()
    }

    /// Returns the kernel's id of the backing file, which `register` creates at the first open. Each call must be
    /// followed by one of [`Self::closed`].
    pub(crate) fn backing(
        &self,
        files: &dyn file_api::DatabaseFiles,
        register: impl FnOnce(&File) -> io::Result<BackingId>,
    ) -> Result<Arc<BackingId>, Errno> {
        let mut state = self.state();
        if let ShmState::Passthrough(backed) = &mut *state {
            backed.open += 1;
            return Ok(backed.backing.clone());
        }
        let file_api::ShmBacking { file, keeps } =
            files.shm_backing().map_err(|e| Errno::from_i32(e.0))?;
        let backing = register(&file).map(Arc::new).map_err(|error| {
            tracing::error!(database = %files.name(), %error, "the kernel refused the shm for passthrough");
            Errno::EIO
        })?;
        files.set_backing_id(Some(backing.id));
        let backed = BackingFile { backing: backing.clone(), open: 1, _keeps: keeps };
        *state = ShmState::Passthrough(backed);
        Ok(backing)
    }

    /// Adopts a backing file that the previous daemon registered. `open` is the number of open handles.
    pub(crate) fn resume(
        &self,
        backing: BackingId,
        open: u64,
        files: &dyn file_api::DatabaseFiles,
    ) {
        match files.shm_backing() {
            Ok(file_api::ShmBacking { keeps, .. }) => {
                let backing = Arc::new(backing);
                *self.state() = ShmState::Passthrough(BackingFile { backing, open, _keeps: keeps });
            }
            Err(error) => {
                tracing::error!(database = %files.name(), errno = error.0, "cannot resume the database's wal-index after the restart");
            }
        }
    }

    /// Records that a handle was closed. After the last one, the kernel releases the backing file.
    pub(crate) fn closed(&self, files: &dyn file_api::DatabaseFiles) {
        let mut state = self.state();
        if let ShmState::Passthrough(backed) = &mut *state {
            backed.open = backed.open.saturating_sub(1);
            if backed.open == 0 {
                files.set_backing_id(None);
                *state = ShmState::New;
            }
        }
    }

    /// Whether this thread is the one that opens the shm for the daemon.
    pub(crate) fn is_opener(&self, thread: u32) -> bool {
        matches!(&*self.state(), ShmState::Opening { thread: Some(t), .. } if *t == thread)
    }

    pub(crate) fn set_own(&self, handle: FileHandle) {
        self.own.store(handle.0, Ordering::Release);
    }

    pub(crate) fn is_own(&self, handle: FileHandle) -> bool {
        handle.0 != NONE && self.own.load(Ordering::Acquire) == handle.0
    }

    /// Ends the daemon's own open, and passes its result to the waiting callbacks.
    pub(crate) fn finish(&self, result: Result<(), Errno>) {
        let next = if result.is_ok() { ShmState::Opened } else { ShmState::New };
        let before = std::mem::replace(&mut *self.state(), next);
        if let ShmState::Opening { waiting, .. } = before {
            for then in waiting {
                then(result);
            }
        }
    }
}

/// Calls `then` once the daemon has the shm open through the mount. The first caller starts the thread that opens it.
pub(crate) fn when_opened(
    shared: &Arc<SharedState>,
    known: &Arc<KnownDatabase>,
    then: OpenCallback,
) {
    let mut state = known.shm.state();
    match &mut *state {
        ShmState::Opening { waiting, .. } => return waiting.push(then),
        ShmState::New => *state = ShmState::Opening { thread: None, waiting: vec![then] },
        ShmState::Opened | ShmState::Passthrough(_) => {
            drop(state);
            return then(Ok(()));
        }
    }
    drop(state);
    let shared = shared.clone();
    let opened = known.clone();
    let thread =
        std::thread::Builder::new().name("shm-open".into()).spawn(move || open(&shared, &opened));
    if let Err(error) = thread {
        tracing::error!(%error, "cannot start a thread to open a shm through the mount");
        known.shm.finish(Err(Errno::EAGAIN));
    }
}

/// Runs on the opening thread. It records its thread id, by which the mount recognises the daemon's own OPEN.
fn open(shared: &SharedState, known: &KnownDatabase) {
    let thread = rustix::thread::gettid().as_raw_nonzero().get().unsigned_abs();
    if let ShmState::Opening { thread: opener, .. } = &mut *known.shm.state() {
        *opener = Some(thread);
    }
    let result = open_through_mount(shared, known);
    if let Err(error) = result {
        tracing::error!(database = %known.name, error = error.code(), "cannot open the shm through the mount");
    }
    known.shm.finish(result);
}

fn open_through_mount(shared: &SharedState, known: &KnownDatabase) -> Result<(), Errno> {
    let path = shared.path.join(format!("{}{}", known.name, Part::Shm.suffix()));
    let file = File::options().read(true).write(true).open(path)?;
    // The database may have been deleted and created again meanwhile.
    let expected = Inode::Part { slot: known.slot, part: Part::Shm }.number();
    if Some(file.metadata()?.ino()) != expected.map(|number| number.0) {
        return Err(Errno::ESTALE);
    }
    known.files.use_shm(file).map_err(|e| Errno::from_i32(e.0))
}
