//! Finds the reasons why an ordinary file cannot become a replicated database, and remembers the last one.
//!
//! The file is judged together with its *parts*: the main file and any `-wal`, `-journal` and `-shm` beside it. Each is
//! an [`Entry`] of the tree, the internal database of all ordinary files.

use parking_lot::Mutex;

use super::parts::{PARTS, Parts};
use crate::error::Result;
use crate::tables::{Entry, FileId, Tables};
use litefs_py_base::{DatabaseName, SQLITE_MAGIC};
use litefs_py_store::DatabaseHeader;

/// Why a file cannot be a database. SQLite then uses it as an ordinary file, and gives its own answers.
pub struct Rejection(pub String);

/// The reason for a file with bytes after its last page, which a conversion would drop. One wrong bit in the header can
/// put most of a database there.
pub const UNEVEN_END: &str = "it does not end with the last page that its header names";
/// The reason for a file that a conversion would take away from its other users.
pub const IN_USE: &str = "another program or connection has locked it as an ordinary file";

/// Returns the name of the database at this path, if the path is allowed for one.
pub fn name_of(path: &[u8]) -> std::result::Result<DatabaseName, Rejection> {
    let Ok(path) = str::from_utf8(path) else {
        return Err(Rejection("its path is not UTF-8".to_owned()));
    };
    DatabaseName::from_path(path).map_err(|why| Rejection(why.to_string()))
}

/// Returns what keeps these files from being one database, as far as that can be told without copying them.
///
/// A conversion recovers and removes the files beside the main one. The daemon does that only for a caller, the user
/// `uid`, whose own SQLite would be allowed to. `writes` says whether the caller has opened the main file for writing.
pub fn find_rejection(
    tables: &Tables<'_>,
    main: &Entry,
    parts: &Parts,
    uid: u32,
    writes: bool,
) -> Result<Option<Rejection>> {
    if main.extra_names > 0 {
        return Ok(Some(Rejection("it has several names".to_owned())));
    }
    for (suffix, entry) in PARTS.iter().zip(parts).skip(1) {
        let Some(entry) = entry else { continue };
        // SQLite gives these files the permissions of the main file, which the caller was allowed to open.
        let has_main_permissions = entry.permissions == main.permissions;
        let has_rights = has_main_permissions || entry.permissions.uid == uid || uid == 0;
        if !writes || !entry.is_file() || !has_rights {
            return Ok(Some(Rejection(format!(
                "it has a {suffix} that this connection may not remove"
            ))));
        }
    }
    // Content is stored in pieces of 64 KiB. A file without any is empty, and can become a database.
    let pieces = tables.entries().pieces(main.id)?;
    let Some(first_id) = pieces.first() else { return Ok(None) };
    let first_piece = tables.pieces().read(*first_id)?;
    if !first_piece.starts_with(SQLITE_MAGIC) {
        return Ok(Some(Rejection("it is encrypted, or not a database".to_owned())));
    }
    // With a WAL or a journal beside it, the main file's header may be outdated, so the size proves nothing.
    let is_alone = parts.iter().flatten().count() == 1;
    let is_uneven = is_alone && size_in_header(&first_piece).is_some_and(|size| size != main.size);
    Ok(is_uneven.then(|| Rejection(UNEVEN_END.to_owned())))
}

/// The size of the database in bytes, if its header has a valid one.
fn size_in_header(first_page: &[u8]) -> Option<u64> {
    let header = DatabaseHeader::parse(first_page).ok()?;
    Some(u64::from(header.pages?) * u64::from(header.page_size))
}

/// Why certain versions of a file's parts are no database.
struct RejectedVersions {
    /// Version numbers come from one counter for all files, so they also identify the file.
    versions: Vec<i64>,
    why: String,
}

/// Remembers the last file that was found to be no database, because SQLite asks again with each transaction.
#[derive(Default)]
pub struct LastRejection {
    rejected: Mutex<Option<RejectedVersions>>,
    /// The file about which the last warning was logged.
    logged: Mutex<FileId>,
}

impl LastRejection {
    /// Returns the remembered reason, if the parts still have these versions.
    pub fn reason_for(&self, versions: &[i64]) -> Option<String> {
        match &*self.rejected.lock() {
            Some(rejected) if rejected.versions == versions => Some(rejected.why.clone()),
            _ => None,
        }
    }

    pub fn note(&self, versions: Vec<i64>, why: &str) {
        *self.rejected.lock() = Some(RejectedVersions { versions, why: why.to_owned() });
    }

    /// Notes that the last warning is about this file. Returns the file that the previous one was about.
    pub fn replace_logged(&self, file: FileId) -> FileId {
        std::mem::replace(&mut *self.logged.lock(), file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::ROOT;
    use crate::tables::fixtures::{FILE, on, tree};
    use crate::to_database::parts::find_parts;

    fn file_with(tables: &Tables<'_>, name: &[u8], bytes: &[u8]) -> Entry {
        let mut file = tables.entries().insert(ROOT, name, FILE, b"").unwrap();
        tables.contents().append(&mut file, bytes, (1, bytes.len() as u64)).unwrap();
        file
    }

    fn is_convertible(tables: &Tables<'_>, main: &Entry, writes: bool) -> bool {
        let Ok(name) = name_of(&main.name) else { return false };
        let parts = find_parts(tables, &name).unwrap();
        find_rejection(tables, main, &parts, 1000, writes).unwrap().is_none()
    }

    #[test]
    fn only_an_empty_file_or_one_of_sqlite_becomes_a_database() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let writes = true;
        let converts =
            |name, bytes| is_convertible(&tables, &file_with(&tables, name, bytes), writes);
        assert!(converts(b"empty", b"") && converts(b"db", SQLITE_MAGIC));
        assert!(!converts(b"text", b"text") && !converts(b"\xff", SQLITE_MAGIC));
    }

    #[test]
    fn a_reader_does_not_absorb_a_wal() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let main = file_with(&tables, b"db", SQLITE_MAGIC);
        let writes = false;
        assert!(is_convertible(&tables, &main, writes));
        file_with(&tables, b"db-wal", b"frames");
        assert_eq!(
            [true, false].map(|writes| is_convertible(&tables, &main, writes)),
            [true, false]
        );
    }
}
