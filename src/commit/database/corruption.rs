//! Pages that a read found rotten: the reader waits a moment while they are mended with what another node
//! has, and is told an error rather than wrong bytes if they are not.

use std::time::{Duration, Instant};

use super::state::Database;
use crate::commit::counters::count;
use crate::commit::file_api::{Errno, FileKind, Reply};

/// How long a read waits (bounded-answer).
const READ_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the page is looked at.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Database {
    /// Whether these bytes, read from the database file, hold a page that the disk changed. `EUCLEAN`: it is being
    /// mended, or was just changed; `EIO`: it cannot be, for now.
    pub(in crate::commit) fn check_rot(&self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let Some(pgno) = self.store.suspect(offset, bytes) else { return Ok(()) };
        match self.store.is_rotten(pgno) {
            Ok(true) => {}
            // It was mended since these bytes were read, or a transaction changed it: they are read again.
            Ok(false) => return Err(Errno(libc::EUCLEAN)),
            // Writers in the way: then it was one of them.
            Err(_) => return Ok(()),
        }
        Err(Errno(if self.report_rot(pgno) { libc::EUCLEAN } else { libc::EIO }))
    }

    /// Has a page mended. Returns whether there is hope.
    pub(in crate::commit) fn report_rot(&self, pgno: u32) -> bool {
        let incarnation = self.store.incarnation().unwrap_or_default();
        let (new, hope) = self.shared.corrupt.add((self.name.clone(), incarnation, pgno));
        if new {
            count(&self.shared.counters.rotten);
            tracing::error!(
                database = %self.name, pgno,
                "a page that is read is not what was written: the disk changed it; asking the other nodes"
            );
        }
        hope
    }

    /// Reads again what [`Database::check_rot`] refused, until it is mended.
    pub(in crate::commit) fn read_mended(&self, offset: u64, len: u32, reply: Reply<Vec<u8>>) {
        let Some(me) = self.me.upgrade() else { return reply(Err(Errno(libc::EIO))) };
        self.shared.runtime.spawn_blocking(move || {
            let deadline = Instant::now() + READ_TIMEOUT;
            let read = loop {
                match me.read_bytes(FileKind::Database, offset, len) {
                    Err(Errno(libc::EUCLEAN)) if Instant::now() < deadline => {
                        std::thread::sleep(POLL_INTERVAL);
                    }
                    Err(Errno(libc::EUCLEAN)) => break Err(Errno(libc::EIO)),
                    read => break read,
                }
            };
            reply(read);
        });
    }
}
