//! Keeps SQLite's wal-index (the `-shm` file) of each database in place while LiteFS may rewrite it. The daemon calls
//! [`WalIndexes::update`] after each poll of LiteFS, and before a switchover or a stop.
//!
//! SQLite's last connection deletes the wal-index, and the next one creates an empty file. On a replica, that can crash
//! the application:
//!
//! 1. LiteFS applies a transaction. It extends the empty file without the kernel's knowledge, and then invalidates the
//!    inode (`updateSHM`, db.go).
//! 2. Meanwhile SQLite calls `fstat`. The kernel does not cache the answer to a GETATTR that an invalidation overtakes
//!    (`attr_version`, fs/fuse/inode.c), but `fstat` still reports the new size.
//! 3. SQLite maps a region that lies beyond the kernel's end of the file, and its program dies of SIGBUS.
//!
//! The daemon therefore holds the locks of an idle connection. Its SHARED lock on the database keeps any other
//! connection from being the last. Its read lock on the wal-index's "dead man switch" (DMS) keeps any from being the
//! first (`sqlite3WalClose` in wal.c, `unixLockSharedMemory` in `os_unix.c`). It maps nothing. It holds no lock on the
//! primary, where a change of the journal mode needs the exclusive lock.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, F_WRLCK, SEEK_SET, c_int, c_short, flock};
use tokio::sync::Mutex;
use tokio::time::timeout;

use super::positions::Positions;
use litefs_py_base::Position;
use litefs_py_logic::sqlite::locks::{DMS, SHARED_FIRST, SHARED_SIZE};
use litefs_py_logic::sqlite::wal_index::REGION_SIZE;
use litefs_py_logic::sqlite::{DatabaseHeader, header};

/// How long a caller waits for the mount, which can hang with LiteFS.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// The open files and locks with which the daemon keeps the wal-indexes in place.
#[derive(Default)]
pub struct WalIndexes {
    /// An update keeps this locked until it ends, even if its caller no longer waits for it.
    journals: Arc<Mutex<Journals>>,
}

/// The databases whose journal mode is known, by name.
#[derive(Default)]
struct Journals(BTreeMap<String, Journal>);

/// The journal mode of one database, with the files that are kept open for it.
enum Journal {
    /// The database is in WAL mode, and the open files hold the locks. If the database is deleted, LiteFS cannot create it
    /// again until they are closed. So an update always sees the deletion, and the files never belong to an older database
    /// of the same name.
    Wal { _database: File, _index: File },
    /// The database was not in WAL mode at this position (its last transaction), so no lock is needed. Only another
    /// transaction can change the mode, so it is looked at again when the position changes.
    Rollback(Position),
}

impl WalIndexes {
    /// Takes and releases locks, so that it holds the wal-indexes of exactly the databases that `wanted` returns. It calls
    /// `wanted` only when all earlier updates have ended, so that it never acts on an outdated list.
    pub async fn update(&self, mount: &Path, wanted: impl FnOnce() -> Positions) {
        let update = async {
            let mut journals = Arc::clone(&self.journals).lock_owned().await;
            let mount = mount.to_owned();
            let positions = wanted();
            tokio::task::spawn_blocking(move || journals.update(&mount, &positions)).await
        };
        if timeout(MOUNT_TIMEOUT, update).await.is_err() {
            tracing::debug!("LiteFS's mount is slow to lock or unlock the wal-indexes");
        }
    }
}

impl Journals {
    /// Holds the wal-indexes of exactly these databases. A database that somebody has locked exclusively at the moment is
    /// tried again in the next call. This call blocks.
    fn update(&mut self, mount: &Path, positions: &Positions) {
        self.0.retain(|name, journal| match journal {
            Journal::Wal { .. } => positions.contains_key(name),
            Journal::Rollback(checked_at) => positions.get(name) == Some(checked_at),
        });
        for (name, position) in positions {
            if self.0.contains_key(name) {
                continue;
            }
            match hold(mount, name, *position) {
                Ok(journal) => drop(self.0.insert(name.clone(), journal)),
                Err(error) => tracing::debug!(database = name, %error, "cannot hold the wal-index"),
            }
        }
    }
}

/// Opens a database as SQLite does, up to the point where it would map the wal-index.
fn hold(mount: &Path, name: &str, position: Position) -> io::Result<Journal> {
    let database = File::open(mount.join(name))?;
    lock(&database, F_RDLCK, SHARED_FIRST, SHARED_SIZE)?;
    let mut bytes = [0; header::SIZE];
    database.read_exact_at(&mut bytes, 0)?;
    if !DatabaseHeader::parse(&bytes).is_ok_and(|header| header.is_wal()) {
        return Ok(Journal::Rollback(position));
    }
    let path = mount.join(format!("{name}-shm"));
    let index = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    // The write lock succeeds only for the wal-index's first user, which has to discard the old content. Otherwise another
    // connection or LiteFS is using the file, and sets its size. Either way, the lock then becomes a read lock.
    if lock(&index, F_WRLCK, DMS, 1).is_ok() {
        index.set_len(0)?;
        index.set_len(REGION_SIZE as u64)?;
    }
    lock(&index, F_RDLCK, DMS, 1)?;
    Ok(Journal::Wal { _database: database, _index: index })
}

/// Sets a POSIX lock without waiting.
fn lock(file: &File, kind: c_int, start: u64, len: u64) -> io::Result<()> {
    let range = flock {
        l_type: kind as c_short,
        l_whence: SEEK_SET as c_short,
        l_start: start.cast_signed(),
        l_len: len.cast_signed(),
        l_pid: 0,
    };
    fcntl(file, FcntlArg::F_SETLK(&range))?;
    Ok(())
}
