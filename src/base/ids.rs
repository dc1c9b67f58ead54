//! Identifiers of nodes, databases, transactions and entries of the Raft log, which all crates share.
//!
//! Most are plain numbers. [`DatabaseName`] is a validated path on the FUSE mount through which applications reach the
//! replicated databases. The mount is compatible with that of LiteFS, and so reserves the same file names.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// A node's id in the Raft group. It is never reused for another node.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
pub struct NodeId(pub u64);

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// One run of a node's process: a counter in its data directory, which is incremented and synced at every start.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Boot(pub u64);

/// One life of a database, from its creation to its deletion. It is the Raft index of the entry
/// that created the database, so two databases of the same name have different incarnations.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    Serialize,
    Deserialize,
    JsonSchema,
)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// Stands for "no incarnation yet". `litefs-py convert` copies a node's databases from LiteFS before the node has a
    /// Raft log, so no entry has created these files. When the node then receives the cluster's database of the same
    /// name, that replaces them, and the pages that are equal are not transferred again.
    ///
    /// No real database has the incarnation 0, because entry 0 is the one that founds the Raft group.
    pub const UNASSIGNED: Self = Self(0);

    /// Whether local files of this incarnation belong to another database than that of `current`. They must then be
    /// moved out of the way, and not overwritten.
    #[must_use]
    pub fn conflicts_with(self, current: Self) -> bool {
        self != current && self != Self::UNASSIGNED
    }
}

impl fmt::Display for Incarnation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// Identifies a transaction by the node that proposed it, the run of that node's process, and a counter.
///
/// The database's transaction number and checksum would not do as an id. Two nodes can propose transactions that are
/// equal in both. Only one is committed, but both nodes would take it for their own, and report success.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct TransactionId {
    pub node: NodeId,
    pub boot: Boot,
    pub sequence: u64,
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.node.0, self.boot.0, self.sequence)
    }
}

/// Identifies a log entry by its Raft term and index.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct EntryId {
    pub term: u64,
    pub index: u64,
}

/// The name of a database: its path on the mount.
///
/// The file name has at most 255 bytes less the longest suffix SQLite adds (`-journal`), no control character, and none
/// of the suffixes that SQLite or the mount uses itself.
#[derive(
    Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, JsonSchema,
)]
#[serde(try_from = "String", into = "String")]
#[schemars(with = "String")]
pub struct DatabaseName(String);

/// Why a database name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    #[error("a database name cannot be empty")]
    Empty,
    #[error("the database name is {0} bytes long; at most {max} are possible", max = DatabaseName::MAX_LEN)]
    TooLong(usize),
    #[error("the database name {0:?} holds a slash, a NUL or a control character")]
    Character(String),
    #[error("the database name {0:?} begins with a dot; such names are reserved for the mount")]
    Dot(String),
    #[error("the database name {0:?} ends in {1:?}, which belongs to SQLite or to the mount")]
    Suffix(String, &'static str),
    #[error(
        "the database name {0:?} is not a path within the mount: write it as directory/file, in at most 512 bytes"
    )]
    Path(String),
}

impl DatabaseName {
    /// `NAME_MAX` less the length of `-journal`.
    pub const MAX_LEN: usize = 255 - 8;

    /// Suffixes of files that accompany a database. The first three are SQLite's, and the last two LiteFS's.
    pub const SUFFIXES: [&'static str; 5] = ["-journal", "-wal", "-shm", "-pos", "-lock"];

    /// The name of the *tree*, the internal database that stores the mount's directories and ordinary files.
    pub const TREE: &'static str = ".litefs-files";

    /// SQLite opens no longer path (`MAX_PATHNAME`, `os_unix.c`).
    const PATH_BYTES_MAX: usize = 512;

    /// Checks a name as LiteFS allows it: one file name, with no leading dot.
    ///
    /// # Errors
    /// Says which rule the name breaks.
    pub fn new(name: impl Into<String>) -> Result<Self, NameError> {
        match name.into() {
            name if name.contains('/') => Err(NameError::Character(name)),
            name if name.starts_with('.') => Err(NameError::Dot(name)),
            name => Self::from_path(name),
        }
    }

    /// Checks a name that may be a path with directories.
    pub fn from_path(path: impl Into<String>) -> Result<Self, NameError> {
        let name = Self(path.into());
        let file_name_len = name.split().1.len();
        let Self(name) = name;
        if name.is_empty() {
            return Err(NameError::Empty);
        }
        if file_name_len > Self::MAX_LEN {
            return Err(NameError::TooLong(file_name_len));
        }
        if name.chars().any(char::is_control) {
            return Err(NameError::Character(name));
        }
        if name.len() > Self::PATH_BYTES_MAX
            || name.split('/').any(|part| matches!(part, "" | "." | "..") || part.len() > 255)
        {
            return Err(NameError::Path(name));
        }
        // These names are reserved in the top directory. `.primary` and `.lag` are the mount's status files, as in LiteFS.
        // `.catalog` is the backup's index, which lies beside one directory for each database. `TREE` is allowed as the
        // name of the tree itself, but not as a directory.
        if matches!(name.split('/').next(), Some(".primary" | ".lag" | ".catalog" | Self::TREE))
            && name != Self::TREE
        {
            return Err(NameError::Dot(name));
        }
        if let Some(suffix) = Self::SUFFIXES.iter().find(|s| name.ends_with(**s)) {
            return Err(NameError::Suffix(name, suffix));
        }
        Ok(Self(name))
    }

    /// Returns the name [`Self::TREE`].
    pub fn tree() -> Self {
        Self(Self::TREE.to_owned())
    }

    pub fn is_tree(&self) -> bool {
        self.0 == Self::TREE
    }

    /// Whether this is a plain file name without a leading dot, as LiteFS requires.
    pub fn is_flat(&self) -> bool {
        !self.0.contains('/') && !self.0.starts_with('.')
    }

    /// Splits the name into its directory and its file name.
    pub fn split(&self) -> (&str, &str) {
        self.0.rsplit_once('/').unwrap_or(("", &self.0))
    }

    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for DatabaseName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl TryFrom<String> for DatabaseName {
    type Error = NameError;

    fn try_from(name: String) -> Result<Self, Self::Error> {
        Self::from_path(name)
    }
}

impl std::borrow::Borrow<str> for DatabaseName {
    fn borrow(&self) -> &str {
        &self.0
    }
}

impl From<DatabaseName> for String {
    fn from(name: DatabaseName) -> Self {
        name.0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_within_the_mount() {
        assert_eq!(DatabaseName::from_path(".a/b/c.db").unwrap().split(), (".a/b", "c.db"));
        for path in
            ["/a", "a/", "a//b", "../a", "a/./b", ".catalog/a", ".litefs-files/a", "a/b-wal"]
        {
            assert!(DatabaseName::from_path(path).is_err(), "{path}");
        }
    }

    #[test]
    fn names_are_checked() {
        assert!(DatabaseName::new("app.db").is_ok());
        assert_eq!(DatabaseName::new(""), Err(NameError::Empty));
        assert!(matches!(DatabaseName::new("a/b"), Err(NameError::Character(_))));
        assert!(matches!(DatabaseName::new(".primary"), Err(NameError::Dot(_))));
        assert!(matches!(DatabaseName::new("app.db-wal"), Err(NameError::Suffix(..))));
        assert!(matches!(DatabaseName::new("x".repeat(248)), Err(NameError::TooLong(248))));
    }
}
