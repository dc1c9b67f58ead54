//! Detects a connection that sees a database file, but not the WAL beside it.

use serde::{Deserialize, Serialize};

/// Whether the SQLite connection behind a file handle is known to see the database's directory.
///
/// If only the database file is bind-mounted into a container, SQLite in WAL mode creates its WAL inside the container,
/// and its commits reach no node. The mount detects that from the order of SQLite's calls (`sqlite3PagerSharedLock`,
/// pager.c):
///
/// 1. SQLite takes the SHARED lock. The handle is now [`Reach::Unproven`].
/// 2. It looks for a journal and a WAL. The mount gets those lookups only if the connection sees the directory, and
///    they make the handle [`Reach::Trusted`].
/// 3. It asks for the size of the file, and only then learns the journal mode from the first page. In WAL mode, a
///    handle that is still unproven is refused the size, and cannot change the file.
///
/// With a rollback journal no proof is needed, because each write shows whether its journal is on the mount.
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
    /// The handle asks for SHARED, and its lock owner does not hold that lock yet.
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
