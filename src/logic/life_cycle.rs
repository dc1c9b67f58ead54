//! Decides whether a name on the mount is an ordinary file or a database.
//!
//! The two are replicated differently: a file by its bytes, and a database by SQLite's transactions. Users do not
//! declare which is which, and to them a database has to stay a file (database-is-a-file). A call succeeds only if it
//! does what it would do on a local disk. So a name changes its [`Form`] only when no open handle or lock would be
//! deceived by that, and only because of what a program does, never because of what it is called.
//!
//! ```text
//!            SQLite locks an empty file                  its first commit
//!   File  ---------------------------->  EmptyDatabase  ---------------->  Database
//!    ^ |  <----------------------------                                     ^  |
//!    | |    its first page is not SQLite's, or another node fills the file  |  |
//!    | +--------------------------------------------------------------------+  |
//!    |      SQLite locks a sound file that nobody else has locked              |
//!    +-------------------------------------------------------------------------+
//!           a program writes it, or locks it for writing, without SQLite, while nobody uses it
//! ```
//!
//! Before a lock or a write, the crates `files` and `mount` observe the form, pass the [`Call`] to [`Form::step`], and
//! carry out the resulting [`Step`]. [`Reach`] covers a related question: whether a connection to a database can see
//! the WAL beside it.

use serde::{Deserialize, Serialize};

use crate::sqlite::DatabaseHeader;
use crate::sqlite::locks::{PENDING, SHARED_FIRST, SHARED_SIZE};
use litefs_py_base::ports::{ByteRange, LockKind};

/// The lock that a node holds on a file while it converts that into a database, so that no program gets another one. No
/// program can ask for this range, because the kernel's offsets are signed.
pub const CONVERSION_LOCK: ByteRange = ByteRange { start: 0, end: u64::MAX };

/// The bytes of the database header that are "reserved for expansion. Must be zero." (SQLite file format, 1.3)
const UNUSED_IN_HEADER: std::ops::Range<usize> = 72..92;

/// Whether a lock lies within SQLite's lock bytes. One that merely covers them, as `lockf` of a whole file does, is not
/// one of SQLite's.
pub fn is_sqlite_lock(range: ByteRange) -> bool {
    PENDING <= range.start && range.end < SHARED_FIRST + SHARED_SIZE
}

/// What a name stands for on one node, with everything that its next step depends on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Form {
    File(Content, FileUse),
    /// A database in which nothing is committed yet. The other nodes still see an empty file, and the [`FileUse`] says
    /// whether they use that.
    EmptyDatabase(FileUse, DatabaseUse),
    Database(DatabaseUse),
}

/// What an ordinary file holds, together with the WAL or journal beside it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Content {
    Empty,
    /// The file has SQLite's pages, and no other byte.
    Pages,
    Other,
}

/// What the programs of all nodes do with an ordinary file. If several variants apply, the last one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FileUse {
    Unused,
    /// A node is converting the file, and holds the [`CONVERSION_LOCK`].
    Converted,
    /// A program has a byte-range lock on the file, has its WAL or journal open, or has written to it while this node
    /// treats it as an empty database.
    Used,
}

impl FileUse {
    /// Returns the use that these byte-range locks show.
    pub fn from_locks(ranges: impl IntoIterator<Item = ByteRange>) -> Self {
        let use_of = |range| if range == CONVERSION_LOCK { Self::Converted } else { Self::Used };
        ranges.into_iter().map(use_of).max().unwrap_or(Self::Unused)
    }
}

/// What the programs of this node do with a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DatabaseUse {
    /// No handle has ever locked the database.
    Unused,
    /// The database has connections, of which none holds a lock now.
    Idle,
    /// A connection holds a lock.
    Locked,
}

/// What a program does to the main file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Call {
    /// The program locks some of SQLite's lock bytes.
    SqliteLock,
    /// The program takes an exclusive lock that SQLite never takes, so it means to write in its own way. Turso does
    /// that.
    OtherWriteLock,
    /// The program writes a header as SQLite does.
    SqliteHeader,
    /// The program writes anything else at the beginning of the file. SQLCipher does that.
    OtherHeader,
    /// The program writes further on, or changes the size.
    Change,
}

impl Call {
    /// Classifies a lock request. Returns `None` for one that can change no form.
    pub fn from_lock(kind: LockKind, range: ByteRange) -> Option<Self> {
        match kind {
            LockKind::Shared | LockKind::Exclusive if is_sqlite_lock(range) => {
                Some(Self::SqliteLock)
            }
            LockKind::Exclusive => Some(Self::OtherWriteLock),
            LockKind::Shared | LockKind::Unlock => None,
        }
    }

    /// Classifies a write. An encrypted database can leave the first 32 bytes readable, so the unused bytes of the
    /// header are checked too.
    pub fn from_write(offset: u64, bytes: &[u8]) -> Self {
        let is_plain = || {
            DatabaseHeader::parse(bytes).is_ok()
                && bytes[UNUSED_IN_HEADER].iter().all(|byte| *byte == 0)
        };
        match offset {
            0 if is_plain() => Self::SqliteHeader,
            0 => Self::OtherHeader,
            _ => Self::Change,
        }
    }
}

/// What has to happen before a call is carried out.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Step {
    /// Nothing has to happen. The call is carried out on the present form.
    Stay,
    /// Another conversion is under way. The call is decided again when that has ended.
    Wait,
    /// The call fails, and changes nothing.
    Refuse,
    /// The name becomes an empty database, on this node alone.
    ToEmptyDatabase,
    /// The node takes the [`CONVERSION_LOCK`], and keeps it until the database has its first commit.
    ToDatabase,
    /// The name becomes an ordinary file, which takes over the database's content, and all handles and locks of this
    /// node. That fails if a committed database is open on another node, whose COMMIT the file could lack.
    ToFile,
}

impl Form {
    /// Decides what has to happen before `call`. A name changes its form only if nobody goes on using the old one.
    pub fn step(self, call: Call) -> Step {
        match self {
            Self::File(content, used) => match (call, content, used) {
                (Call::SqliteLock, _, FileUse::Converted) => Step::Wait,
                (Call::SqliteLock, Content::Empty, FileUse::Unused) => Step::ToEmptyDatabase,
                (Call::SqliteLock, Content::Pages, FileUse::Unused) => Step::ToDatabase,
                _ => Step::Stay,
            },
            Self::EmptyDatabase(file_use, used) => match (call, file_use, used) {
                (Call::Change, _, DatabaseUse::Locked) => Step::Stay,
                // Somebody has used the file meanwhile. Those who hold a lock have seen it empty, and have to begin
                // again.
                (_, FileUse::Used, DatabaseUse::Locked) => Step::Refuse,
                (_, FileUse::Used, _) | (Call::OtherHeader, ..) => Step::ToFile,
                (Call::SqliteLock, ..) => Step::Stay,
                (_, _, DatabaseUse::Unused) | (Call::OtherWriteLock, _, DatabaseUse::Idle) => {
                    Step::ToFile
                }
                (Call::SqliteHeader, FileUse::Converted, _) => Step::Wait,
                (Call::SqliteHeader, FileUse::Unused, _) => Step::ToDatabase,
                (Call::OtherWriteLock, ..) => Step::Refuse,
                (Call::Change, ..) => Step::Stay,
            },
            Self::Database(DatabaseUse::Unused) if call != Call::SqliteLock => Step::ToFile,
            // The holder of that lock would keep a log of its own, whose commits the database never gets.
            Self::Database(_) if call == Call::OtherWriteLock => Step::Refuse,
            Self::Database(_) => Step::Stay,
        }
    }
}

/// Whether the connection behind a handle of a database is known to see the files beside it. In WAL mode, an unproven
/// handle does not get the size of the file, and cannot change it.
///
/// If the file alone is bound into a container, SQLite in WAL mode creates a WAL there, and its commits reach no node.
/// After it has taken SHARED, SQLite looks for a journal and a WAL, then asks for the size of the file, and only then
/// learns the journal mode from the first page (`sqlite3PagerSharedLock`, pager.c). The mount gets those lookups only
/// from a connection that sees the directory. With a rollback journal no proof is needed, because each write shows
/// whether its journal is here.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Reach {
    /// The handle has not locked, or has no need to prove anything.
    #[default]
    Trusted,
    /// The handle has asked for SHARED, and its process has not looked beside the file since.
    Unproven,
}

/// What changes the [`Reach`] of a handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Evidence {
    /// The handle asks for SHARED, which its owner does not hold.
    BeginsToRead,
    /// The handle gets SHARED while the database has a rollback journal. Nobody else can change the mode until it
    /// unlocks.
    ReadsWithJournal,
    /// The handle's process looks for a file beside the database.
    LooksBeside,
}

impl Reach {
    /// Returns the reach of a handle after this evidence.
    pub fn after(evidence: Evidence) -> Self {
        match evidence {
            Evidence::BeginsToRead => Self::Unproven,
            Evidence::ReadsWithJournal | Evidence::LooksBeside => Self::Trusted,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sqlite::header::MAGIC;

    #[test]
    fn a_lock_is_told_by_its_bytes() {
        let call = |kind, start, end| Call::from_lock(kind, ByteRange { start, end });
        let whole = i64::MAX.cast_unsigned();
        assert_eq!(call(LockKind::Shared, PENDING, PENDING), Some(Call::SqliteLock));
        assert_eq!(call(LockKind::Exclusive, 0, whole), Some(Call::OtherWriteLock));
        assert_eq!(call(LockKind::Shared, 0, whole), None);
        assert_eq!(call(LockKind::Unlock, PENDING, PENDING), None);
        assert_eq!(FileUse::from_locks([]), FileUse::Unused);
        assert_eq!(FileUse::from_locks([CONVERSION_LOCK]), FileUse::Converted);
        assert_eq!(FileUse::from_locks([ByteRange { start: 0, end: whole }]), FileUse::Used);
    }

    #[test]
    fn a_header_that_is_readable_only_at_its_start_is_not_sqlites() {
        let mut page = [&MAGIC[..], &[16, 0, 1, 1, 0, 64, 32, 32], &[0; 488]].concat();
        assert_eq!(Call::from_write(0, &page), Call::SqliteHeader);
        assert_eq!(Call::from_write(512, &page), Call::Change);
        assert_eq!(Call::from_write(0, &page[..99]), Call::OtherHeader);
        page[32..].fill(0xa7);
        assert_eq!(Call::from_write(0, &page), Call::OtherHeader);
    }
}
