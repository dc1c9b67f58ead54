//! Keeps the wal-index of each database in place while LiteFS may rewrite it.
//!
//! SQLite's last connection deletes the wal-index, and the next one creates an empty file. On a replica, LiteFS extends
//! that file without the kernel's knowledge, and then invalidates the inode (`updateSHM`, db.go). The kernel discards the
//! answer to a GETATTR that an invalidation overtakes (`attr_version`, fs/fuse/inode.c), but `fstat` still reports it. So
//! SQLite maps a region that lies beyond the kernel's end of the file, and its program dies of SIGBUS.
//!
//! The daemon therefore holds the locks of an idle connection: SHARED on the database, so that no connection is the
//! last, and DMS on the wal-index, so that none is the first (`sqlite3WalClose` in wal.c, `unixLockSharedMemory` in
//! `os_unix.c`). It maps nothing. It holds no lock on the primary, where a change of the journal mode needs the
//! exclusive one.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc::{F_RDLCK, F_WRLCK, SEEK_SET, c_int, c_short, flock};
use tokio::time::timeout;

use super::node::Litefs;
use super::positions::{Positions, is_existing};
use litefs_py_base::Position;
use litefs_py_logic::sqlite::locks::{DMS, SHARED_FIRST, SHARED_SIZE};
use litefs_py_logic::sqlite::wal_index::REGION_SIZE;
use litefs_py_logic::sqlite::{DatabaseHeader, header};

/// How long a caller waits for the mount, which can hang with LiteFS.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(1);

/// The databases whose journal mode is known, by name.
#[derive(Default)]
pub struct WalIndexes(BTreeMap<String, Journal>);

enum Journal {
    /// Closing the files releases their locks. If the database is deleted, LiteFS cannot create it again before that, so
    /// the deletion is always noticed.
    Wal { _database: File, _index: File },
    /// The database had no wal-index at this position.
    Rollback(Position),
}

impl Litefs {
    /// Takes or releases the locks, as the node's role and its databases now require.
    pub(super) async fn update_wal_indexes(self: &Arc<Self>) {
        let update = async {
            let mut indexes = Arc::clone(&self.wal_indexes).lock_owned().await;
            let mount = self.settings.mount.clone();
            let positions = self.replicated_databases();
            tokio::task::spawn_blocking(move || indexes.update(&mount, &positions)).await
        };
        if timeout(MOUNT_TIMEOUT, update).await.is_err() {
            tracing::debug!("LiteFS's mount is slow to lock or unlock the wal-indexes");
        }
    }

    /// The databases that LiteFS may change by itself. A primary does that too when it hands over.
    fn replicated_databases(&self) -> Positions {
        let is_handing_over = self.switchover.try_lock().is_err();
        let mut status = self.seen();
        let stays_primary = status.primary && !is_handing_over && self.holds_lease();
        // An open file would keep LiteFS from unmounting.
        let is_serving = status.running && self.mounted() && !self.tasks.stopping.is_cancelled();
        status.positions.retain(|_, at| is_serving && !stays_primary && is_existing(at));
        status.positions
    }
}

impl WalIndexes {
    /// Holds the wal-indexes of exactly these databases. One that is locked at the moment waits for the next call. Blocks.
    fn update(&mut self, mount: &Path, positions: &Positions) {
        self.0.retain(|name, journal| match journal {
            Journal::Wal { .. } => positions.contains_key(name),
            Journal::Rollback(at) => positions.get(name) == Some(at),
        });
        for (name, at) in positions {
            if self.0.contains_key(name) {
                continue;
            }
            match hold(mount, name, *at) {
                Ok(journal) => drop(self.0.insert(name.clone(), journal)),
                Err(error) => tracing::debug!(database = name, %error, "cannot hold the wal-index"),
            }
        }
    }
}

/// Opens a database as SQLite does, up to the point where it would map the wal-index.
fn hold(mount: &Path, name: &str, at: Position) -> io::Result<Journal> {
    let database = File::open(mount.join(name))?;
    lock(&database, F_RDLCK, SHARED_FIRST, SHARED_SIZE)?;
    let mut bytes = [0; header::SIZE];
    database.read_exact_at(&mut bytes, 0)?;
    if !DatabaseHeader::parse(&bytes).is_ok_and(|header| header.is_wal()) {
        return Ok(Journal::Rollback(at));
    }
    let path = mount.join(format!("{name}-shm"));
    let index = File::options().read(true).write(true).create(true).truncate(false).open(path)?;
    // The first user discards the old content. Otherwise a connection or LiteFS is at work, and sets the size.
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
