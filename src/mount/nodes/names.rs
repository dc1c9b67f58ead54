//! Parses a path on the mount into the database that it belongs to, and the kind of file.
//!
//! The handlers for lookups, creations and removals of database files call [`parse`]. Besides SQLite's own files, the
//! mount shows three generated text files, as LiteFS does: `DB-pos` for each database, `.primary` and `.lag`. The
//! *primary* is the cluster's leader.

use std::ffi::OsStr;

use litefs_py_base::{DatabaseName, NameError};
use litefs_py_commit::file_api::FileKind;

/// One of the files that the mount shows for each database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    /// The main file.
    Main,
    Journal,
    Wal,
    Shm,
    /// `<db>-pos` is read-only text with the database's *position*: its transaction number and checksum.
    Position,
}

impl Part {
    pub(crate) const ALL: [Part; 5] =
        [Part::Main, Part::Journal, Part::Wal, Part::Shm, Part::Position];

    /// The suffix that follows the database's name.
    pub(crate) fn suffix(self) -> &'static str {
        match self {
            Part::Main => "",
            Part::Journal => "-journal",
            Part::Wal => "-wal",
            Part::Shm => "-shm",
            Part::Position => "-pos",
        }
    }

    /// Returns the kind under which the crate `commit` stores this file, or `None` for `-pos`, which the mount generates.
    pub(crate) fn stored_kind(self) -> Option<FileKind> {
        match self {
            Part::Main => Some(FileKind::Database),
            Part::Journal => Some(FileKind::Journal),
            Part::Wal => Some(FileKind::Wal),
            Part::Shm => Some(FileKind::Shm),
            Part::Position => None,
        }
    }
}

/// The generated files in the root directory, which belong to no database.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Special {
    /// `.primary` has the primary's name. It exists only while another node is the primary.
    Primary,
    /// `.lag` says how many milliseconds this node is behind the primary.
    Lag,
}

impl Special {
    pub(crate) const ALL: [Special; 2] = [Special::Primary, Special::Lag];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Special::Primary => ".primary",
            Special::Lag => ".lag",
        }
    }
}

/// What a path on the mount refers to.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Name {
    Special(Special),
    File(DatabaseName, Part),
}

/// Why a name is invalid on the mount.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BadName {
    #[error("the name is not UTF-8")]
    Encoding,
    #[error(
        "a transaction over several attached databases cannot be atomic here: its super-journal \
         is refused; use WAL mode, or one transaction for each database"
    )]
    SuperJournal,
    #[error(transparent)]
    Name(#[from] NameError),
}

/// Parses a path within the mount.
pub(crate) fn parse(name: &OsStr) -> Result<Name, BadName> {
    let database = |name: &str| {
        // The internal database that stores the directories and ordinary files is not shown.
        if name == DatabaseName::TREE {
            return Err(NameError::Dot(name.to_owned()));
        }
        DatabaseName::from_path(name)
    };
    let name = name.to_str().ok_or(BadName::Encoding)?;
    if let Some(special) = Special::ALL.into_iter().find(|s| s.name() == name) {
        return Ok(Name::Special(special));
    }
    if database_of_super_journal(name).is_some() {
        return Err(BadName::SuperJournal);
    }
    for part in Part::ALL {
        if part != Part::Main
            && let Some(base) = name.strip_suffix(part.suffix())
        {
            return Ok(Name::File(database(base)?, part));
        }
    }
    Ok(Name::File(database(name)?, Part::Main))
}

/// If `name` is that of a super-journal, returns the name of its database. SQLite names a super-journal
/// `"%s-mj%06X9%02X"` (`vdbeCommit` in vdbeaux.c). That gives nine hexadecimal digits. Any nine are accepted here.
pub(crate) fn database_of_super_journal(name: &str) -> Option<&str> {
    let (database, digits) = name.rsplit_once("-mj")?;
    (digits.len() == 9 && digits.bytes().all(|b| b.is_ascii_hexdigit())).then_some(database)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Result<Name, BadName> {
        parse(OsStr::new(text))
    }

    fn file(base: &str, part: Part) -> Name {
        Name::File(DatabaseName::new(base).unwrap(), part)
    }

    #[test]
    fn files_of_a_database_are_told_apart() {
        assert_eq!(name("app.db"), Ok(file("app.db", Part::Main)));
        assert_eq!(name("app.db-journal"), Ok(file("app.db", Part::Journal)));
        assert_eq!(name("app.db-wal"), Ok(file("app.db", Part::Wal)));
        assert_eq!(name("app.db-shm"), Ok(file("app.db", Part::Shm)));
        assert_eq!(name("app.db-pos"), Ok(file("app.db", Part::Position)));
        assert_eq!(name(".primary"), Ok(Name::Special(Special::Primary)));
        assert_eq!(name(".lag"), Ok(Name::Special(Special::Lag)));
    }

    #[test]
    fn invalid_names_are_not_parsed() {
        assert_eq!(name("app.db-mj0A1B2C9FF"), Err(BadName::SuperJournal));
        assert!(matches!(name("app.db-mj0A1B2C9F"), Ok(Name::File(..))), "eight digits");
        assert!(matches!(name(DatabaseName::TREE), Err(BadName::Name(NameError::Dot(_)))));
        assert!(matches!(name("-wal"), Err(BadName::Name(NameError::Empty))));
        assert!(matches!(name("app.db-wal-wal"), Err(BadName::Name(NameError::Suffix(..)))));
        assert!(matches!(name(&"x".repeat(248)), Err(BadName::Name(NameError::TooLong(248)))));
        let journal = format!("{}-journal", "x".repeat(247));
        assert!(matches!(name(&journal), Ok(Name::File(_, Part::Journal))));
    }

    proptest::proptest! {
        #[test]
        fn any_bytes_are_read_without_panic(
            bytes in proptest::collection::vec(proptest::prelude::any::<u8>(), 0..40)
        ) {
            use std::os::unix::ffi::OsStrExt;
            let _ = parse(OsStr::from_bytes(&bytes));
        }
    }
}
