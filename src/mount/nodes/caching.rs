//! What the kernel may cache of each file, and for how long.
//!
//! | file | data | attributes | because |
//! |---|---|---|---|
//! | database | page cache, kept between opens | never | Readers share it, and the daemon invalidates what it changes (Rule 16). A cached size could be from before the last checkpoint. |
//! | WAL | never | never | Cached writes arrive split, and COMMIT can succeed although one of them failed. |
//! | journal | never | never | Its deletion is a commit point, which other processes must see at once. |
//! | shm | passthrough, or page cache | never | The daemon shares the mapping. A cached size makes SQLite zero a hash table that is in use. |
//! | `-pos`, `.primary`, `.lag` | never | never | They are generated on each read. |
//!
//! `FUSE_WRITEBACK_CACHE` is never used, because a COMMIT would return before the daemon has seen its writes.

use std::time::Duration;

use crate::nodes::names::Part;
use litefs_py_fuse::FopenFlags;

/// How long the kernel caches the directory's attributes, which do not change.
pub(crate) const DIRECTORY_TTL: Duration = Duration::from_secs(1);

/// For all files, because other processes or this daemon may change them at any time. Reads from the page cache do not
/// ask for attributes.
pub(crate) const NO_CACHING: Duration = Duration::ZERO;

/// The flags for a file that is generated on each read. It has no locks, so it needs no FLUSH.
pub(crate) const GENERATED_FILE: FopenFlags =
    FopenFlags::FOPEN_DIRECT_IO.union(FopenFlags::FOPEN_NOFLUSH);

/// The flags with which a file is opened, except for a shm in passthrough.
pub(crate) fn open_flags(part: Part) -> FopenFlags {
    match part {
        // Both need FLUSH, because it releases POSIX locks.
        Part::Database | Part::Shm => FopenFlags::FOPEN_KEEP_CACHE,
        // Without the parallel flag each write would wait for the one before it, which may be
        // withheld at its commit point.
        Part::Wal => {
            FopenFlags::FOPEN_DIRECT_IO
                | FopenFlags::FOPEN_PARALLEL_DIRECT_WRITES
                | FopenFlags::FOPEN_NOFLUSH
        }
        Part::Journal | Part::Position => GENERATED_FILE,
    }
}

/// The flags for the daemon's own open of a shm through the mount. With FLUSH, closing the file would wait for an
/// answer from this very process. A killed daemon cannot give one, and would hang in the kernel forever.
pub(crate) const OWN_SHM: FopenFlags =
    FopenFlags::FOPEN_KEEP_CACHE.union(FopenFlags::FOPEN_NOFLUSH);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn invisible_until_committed_neither_wal_nor_journal_is_cached() {
        for part in [Part::Wal, Part::Journal] {
            assert!(open_flags(part).contains(FopenFlags::FOPEN_DIRECT_IO));
            assert!(!open_flags(part).contains(FopenFlags::FOPEN_KEEP_CACHE));
        }
    }

    #[test]
    fn files_with_posix_locks_are_flushed() {
        for part in [Part::Database, Part::Shm] {
            assert!(!open_flags(part).contains(FopenFlags::FOPEN_NOFLUSH));
        }
    }
}
