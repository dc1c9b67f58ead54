//! Lets the applications and the daemon map the same memory for a database's shm.
//!
//! - **Passthrough** (kernel 6.9 and later, with `CAP_SYS_ADMIN`): the kernel hands reads, writes
//!   and mappings to the backing file, which the daemon maps as well. Locks still come here.
//! - **Through the mount** (otherwise): the kernel has one page cache of the shm, and the daemon shares it by opening
//!   the file through its own mount. The documentation of [`crate`] lists the precautions.
//!
//! Rule 3: in both cases, the daemon has the shm before the first application has it open. A FUSE worker cannot make
//! the daemon's own open, because it would wait for itself. So another thread makes it, and the application's open is
//! answered afterwards. That thread's lookup needs the directory's lock, which the application must not hold meanwhile.
//! Therefore a lookup finds the shm before it exists ([`directory`](crate::directory)), and the kernel sends OPEN
//! instead of CREATE.

use std::any::Any;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use litefs_py_commit::file_api;
use litefs_py_fuse::{BackingId, Errno, FileHandle};

/// A callback that runs when the daemon has the shm open.
pub(crate) type Waiting = Box<dyn FnOnce(Result<(), Errno>) + Send>;

/// No handle has this number.
const NONE: u64 = 0;

/// How the shm of one database is shared.
pub(crate) struct Shm {
    state: Mutex<State>,
    /// The daemon's own handle, which the write path does not know of.
    own: AtomicU64,
}

#[derive(Default)]
pub(crate) enum State {
    #[default]
    New,
    Passthrough(Backed),
    Opening {
        /// The thread whose OPEN is the daemon's own.
        thread: Option<u32>,
        waiting: Vec<Waiting>,
    },
    Opened,
}

/// The kernel requires the same backing file for all handles of an inode that are open at the same time.
pub(crate) struct Backed {
    backing: Arc<BackingId>,
    /// The number of open handles.
    open: u64,
    /// Makes the daemon keep the same file mapped.
    _keeps: Arc<dyn Any + Send + Sync>,
}

impl Default for Shm {
    fn default() -> Self {
        Self { state: Mutex::default(), own: AtomicU64::new(NONE) }
    }
}

impl Shm {
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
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
        if let State::Passthrough(backed) = &mut *state {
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
        let backed = Backed { backing: backing.clone(), open: 1, _keeps: keeps };
        *state = State::Passthrough(backed);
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
                *self.state() = State::Passthrough(Backed { backing, open, _keeps: keeps });
            }
            Err(error) => {
                tracing::error!(database = %files.name(), errno = error.0, "cannot resume the database's wal-index after the restart");
            }
        }
    }

    /// A handle was closed. After the last one, the kernel releases the backing file.
    pub(crate) fn closed(&self, files: &dyn file_api::DatabaseFiles) {
        let mut state = self.state();
        if let State::Passthrough(backed) = &mut *state {
            backed.open = backed.open.saturating_sub(1);
            if backed.open == 0 {
                files.set_backing_id(None);
                *state = State::New;
            }
        }
    }

    /// Whether this OPEN is the daemon's own.
    pub(crate) fn is_opener(&self, thread: u32) -> bool {
        matches!(&*self.state(), State::Opening { thread: Some(t), .. } if *t == thread)
    }

    pub(crate) fn set_own(&self, handle: FileHandle) {
        self.own.store(handle.0, Ordering::Release);
    }

    pub(crate) fn is_own(&self, handle: FileHandle) -> bool {
        handle.0 != NONE && self.own.load(Ordering::Acquire) == handle.0
    }

    pub(crate) fn finish(&self, result: Result<(), Errno>) {
        let next = if result.is_ok() { State::Opened } else { State::New };
        let before = std::mem::replace(&mut *self.state(), next);
        if let State::Opening { waiting, .. } = before {
            for then in waiting {
                then(result);
            }
        }
    }
}
