//! The shm: how the applications and the daemon come to map the same memory.
//!
//! - **Passthrough** (kernel 6.9 and later, with `CAP_SYS_ADMIN`): the kernel hands reads, writes
//!   and mappings to the backing file, which the daemon maps as well. Locks still come here.
//! - **Through the mount** (elsewhere): the kernel keeps one page cache of the shm, and the daemon
//!   uses that one, by opening the file through its own mount; the room's head says with what care.
//!
//! Rule 3: in both cases before the first application has it open. The daemon's own open cannot
//! be made by a FUSE worker, which would wait for itself; a thread makes it, and the application's
//! open is answered afterwards. That an application holds no lock of the folder meanwhile, which
//! the thread's own lookup needs, is why a shm is looked up as present before it is there
//! ([`folder`](crate::mount::folder)): then the kernel asks for OPEN, never for CREATE.

use std::any::Any;
use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use crate::commit::file_api;
use crate::fuse::{BackingId, Errno, FileHandle};

/// What waits until the daemon has the shm open.
pub(in crate::mount) type Waiting = Box<dyn FnOnce(Result<(), Errno>) + Send>;

/// No handle has this number.
const NONE: u64 = 0;

/// How the shm of one database is shared.
pub(in crate::mount) struct Shm {
    state: Mutex<State>,
    /// The daemon's own handle, of which the write path is told nothing.
    own: AtomicU64,
}

#[derive(Default)]
pub(in crate::mount) enum State {
    #[default]
    New,
    Passthrough(Backed),
    Opening {
        /// Which thread's OPEN is the daemon's own.
        thread: Option<u32>,
        waiting: Vec<Waiting>,
    },
    Opened,
}

/// The kernel demands the same one of every open of an inode, as long as any is open.
pub(in crate::mount) struct Backed {
    backing: Arc<BackingId>,
    /// How many are.
    open: u64,
    /// The daemon maps the same file meanwhile.
    _keeps: Arc<dyn Any + Send + Sync>,
}

impl Default for Shm {
    fn default() -> Self {
        Self { state: Mutex::default(), own: AtomicU64::new(NONE) }
    }
}

impl Shm {
    pub(in crate::mount) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// The backing file's number in the kernel, made by `register` at the first open. Each is followed by
    /// [`Self::closed`].
    pub(in crate::mount) fn backing(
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

    /// The kernel knows the backing file since before this daemon was started, and so many have the shm open.
    pub(in crate::mount) fn go_on(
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
                tracing::error!(database = %files.name(), errno = error.0, "its wal-index cannot be gone on with");
            }
        }
    }

    /// One of those that have it open closed it. After the last the kernel lets go of the file.
    pub(in crate::mount) fn closed(&self, files: &dyn file_api::DatabaseFiles) {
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
    pub(in crate::mount) fn is_opener(&self, thread: u32) -> bool {
        matches!(&*self.state(), State::Opening { thread: Some(t), .. } if *t == thread)
    }

    pub(in crate::mount) fn set_own(&self, handle: FileHandle) {
        self.own.store(handle.0, Ordering::Release);
    }

    pub(in crate::mount) fn is_own(&self, handle: FileHandle) -> bool {
        handle.0 != NONE && self.own.load(Ordering::Acquire) == handle.0
    }

    pub(in crate::mount) fn finish(&self, result: Result<(), Errno>) {
        let next = if result.is_ok() { State::Opened } else { State::New };
        let before = std::mem::replace(&mut *self.state(), next);
        if let State::Opening { waiting, .. } = before {
            for then in waiting {
                then(result);
            }
        }
    }
}
