//! Decides whether a name on the mount is an ordinary file or a database.
//!
//! The two are replicated differently: a file by its bytes, and a database by SQLite's transactions. Users do not
//! declare which is which, and file names play no part. A name changes its [`Form`] because of what programs do with
//! it. To them a database has to behave like any file on a local disk, so the form changes only while no open handle
//! or lock depends on the old one.
//!
//! For example, a program creates `app.db`, which is an empty file. SQLite locks it, which makes it an empty database
//! on this node alone. The first commit then makes it a database on all nodes.
//!
//! | From | To | Cause |
//! |---|---|---|
//! | `File` | `EmptyDatabase` | SQLite locks an empty file. |
//! | `File` | `Database` | SQLite locks a file of valid pages that nobody else has locked. |
//! | `EmptyDatabase` | `Database` | SQLite begins the first commit. |
//! | `EmptyDatabase` | `File` | It is written without SQLite, or its first page is not SQLite's. |
//! | `Database` | `File` | A program writes or write-locks it without SQLite, while SQLite does not have it open. |
//!
//! Before a lock or a write, the crates `files` and `mount` observe the form, pass the [`Call`] to [`Form::step`], and
//! carry out the resulting [`Step`].
//!
//! [`directory_proof`] makes a related decision: whether a process that locks a database also sees its directory.

mod directory_proof;

pub use directory_proof::{Evidence, Reach};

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
    /// The file is a valid SQLite database, with nothing after its last page.
    Pages,
    /// Anything else, such as text or an encrypted database.
    Other,
}

/// What the programs of all nodes do with an ordinary file. If several variants apply, the one declared last counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum FileUse {
    Unused,
    /// A node is converting the file, and holds the [`CONVERSION_LOCK`].
    BeingConverted,
    /// A program has a byte-range lock on the file, has its WAL or journal open, or has written to it while this node
    /// treats it as an empty database.
    Used,
}

impl FileUse {
    /// Returns the use that these byte-range locks show.
    pub fn from_locks(ranges: impl IntoIterator<Item = ByteRange>) -> Self {
        let use_of =
            |range| if range == CONVERSION_LOCK { Self::BeingConverted } else { Self::Used };
        ranges.into_iter().map(use_of).max().unwrap_or(Self::Unused)
    }
}

/// What the programs of this node do with a database.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DatabaseUse {
    /// SQLite is not connected: none of the open handles has locked the database, and no file beside it is open.
    Unused,
    /// A handle has locked the database before, so SQLite is connected, but no lock is held now.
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
    WriteOrTruncate,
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
            _ => Self::WriteOrTruncate,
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
            // An ordinary file changes its form only when SQLite locks it, and only if nobody else uses it.
            Self::File(content, file_use) => match (call, content, file_use) {
                (Call::SqliteLock, _, FileUse::BeingConverted) => Step::Wait,
                (Call::SqliteLock, Content::Empty, FileUse::Unused) => Step::ToEmptyDatabase,
                (Call::SqliteLock, Content::Pages, FileUse::Unused) => Step::ToDatabase,
                _ => Step::Stay,
            },
            Self::EmptyDatabase(file_use, database_use) => {
                step_of_empty_database(call, file_use, database_use)
            }
            // No SQLite connection uses the database, and another program writes it or locks it, as `cp` over it does.
            Self::Database(DatabaseUse::Unused) if call != Call::SqliteLock => Step::ToFile,
            // Such a program (Turso) would write its commits into a log of its own, which is not replicated.
            Self::Database(_) if call == Call::OtherWriteLock => Step::Refuse,
            Self::Database(_) => Step::Stay,
        }
    }
}

/// Decides what has to happen before `call` on a [`Form::EmptyDatabase`].
fn step_of_empty_database(call: Call, file_use: FileUse, database_use: DatabaseUse) -> Step {
    if file_use == FileUse::Used {
        // Somebody has used the name as an ordinary file meanwhile.
        return match (database_use, call) {
            (DatabaseUse::Unused | DatabaseUse::Idle, _) => Step::ToFile,
            // The write belongs to the transaction of the connection that holds the lock.
            (DatabaseUse::Locked, Call::WriteOrTruncate) => Step::Stay,
            // That connection has seen the database empty, so it has to begin again.
            (DatabaseUse::Locked, _) => Step::Refuse,
        };
    }
    // SQLite locks before it writes, so a write while it is not connected comes from another program.
    match (call, database_use) {
        // The first page begins the first commit.
        (Call::SqliteHeader, DatabaseUse::Idle | DatabaseUse::Locked) => {
            if file_use == FileUse::BeingConverted { Step::Wait } else { Step::ToDatabase }
        }
        (Call::SqliteLock, _)
        | (Call::WriteOrTruncate, DatabaseUse::Idle | DatabaseUse::Locked) => Step::Stay,
        // The name cannot become a file for another program while a connection holds a lock.
        (Call::OtherWriteLock, DatabaseUse::Locked) => Step::Refuse,
        // The call is not SQLite's. A foreign header makes the name a file even while it is locked: the holder of the
        // lock is then the writer itself (SQLCipher), and its locks move to the file.
        (Call::SqliteHeader | Call::WriteOrTruncate, DatabaseUse::Unused)
        | (Call::OtherWriteLock, DatabaseUse::Unused | DatabaseUse::Idle)
        | (Call::OtherHeader, _) => Step::ToFile,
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
        assert_eq!(FileUse::from_locks([CONVERSION_LOCK]), FileUse::BeingConverted);
        assert_eq!(FileUse::from_locks([ByteRange { start: 0, end: whole }]), FileUse::Used);
    }

    #[test]
    fn a_header_that_is_readable_only_at_its_start_is_not_sqlites() {
        let mut page = [&MAGIC[..], &[16, 0, 1, 1, 0, 64, 32, 32], &[0; 488]].concat();
        assert_eq!(Call::from_write(0, &page), Call::SqliteHeader);
        assert_eq!(Call::from_write(512, &page), Call::WriteOrTruncate);
        assert_eq!(Call::from_write(0, &page[..99]), Call::OtherHeader);
        page[32..].fill(0xa7);
        assert_eq!(Call::from_write(0, &page), Call::OtherHeader);
    }
}
