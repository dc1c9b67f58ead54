//! Converts a stopped node's data from one engine to the other, for `litefs-py convert`.
//!
//! An *engine* replicates the databases. The embedded one sends transactions through the node's Raft log. The other one
//! is LiteFS, which keeps them as LTX files, and needs Raft only for the lease of its primary.
//!
//! [`convert`] reads one directory without changing it, and fills another, which must be empty: [`to_embedded`] or
//! [`to_litefs`]. New files get their final names only when all are complete. The bytes and the *position* (transaction
//! number and checksum) of each database stay the same, because both engines use the same checksum.
//!
//! The two engines have no log in common, so a conversion also begins a new Raft group ([`new_group`]).

mod directories;
mod new_group;
mod to_embedded;
mod to_litefs;

use std::io;
use std::path::{Path, PathBuf};

use serde::Serialize;

use super::data_directory::DataDirectoryError;
use litefs_py_base::{Checksum, DatabaseName, Position};
use litefs_py_config::{Config, EngineKind};
use litefs_py_raft::RaftError;
use litefs_py_store::{SqliteFile, SqliteFileError, StoreError};
pub(super) use new_group::{InitialDatabase, configured_members, initial_state};

/// The arguments of [`convert`].
#[derive(Debug)]
pub struct Conversion<'a> {
    /// The engine to convert to.
    pub to: EngineKind,
    /// The source: a data directory of LiteFS or of a node.
    pub from: PathBuf,
    /// The destination: a data directory of a node or of LiteFS.
    pub into: PathBuf,
    /// The node's configuration, with either engine.
    pub config: &'a Config,
    /// Whether each new file is checked for corruption by SQLite.
    pub check: bool,
}

/// The result of a conversion, as the command reports it.
#[derive(Debug, Clone, Serialize)]
pub struct Converted {
    pub from: PathBuf,
    pub into: PathBuf,
    /// The node's role in the new group. It is set only if the new engine is the embedded one.
    #[serde(rename = "part")]
    pub role: Option<GroupRole>,
    pub databases: Vec<ConvertedDatabase>,
}

/// The node's role in its new Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupRole {
    /// The group starts with its databases.
    Founder,
    /// It gets the founder's databases, and keeps those of its own pages that are the same.
    Newcomer,
}

/// One converted database. Its checksum was computed again from the new file.
#[derive(Debug, Clone, Serialize)]
pub struct ConvertedDatabase {
    pub name: DatabaseName,
    pub position: String,
    pub pages: u32,
    pub bytes: u64,
    pub checksum_before: String,
    pub checksum_after: String,
    /// Whether the last transaction in the WAL was left out, because it has no LTX file. That happens if LiteFS was
    /// stopped while an application was writing.
    #[serde(rename = "cut")]
    pub has_dropped_transaction: bool,
}

/// Why a conversion has failed. The source is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    #[error("{0} is in use by a litefs-py node; stop it first")]
    InUse(PathBuf),
    #[error("{0} was written to meanwhile: LiteFS runs; stop it first")]
    Changed(PathBuf),
    #[error("{path} already holds {what}, which is not overwritten: choose another directory")]
    NotEmpty { path: PathBuf, what: String },
    #[error("{} and {} lie within each other; choose another directory", from.display(), into.display())]
    Nested { from: PathBuf, into: PathBuf },
    #[error("{path} is not a data directory of {of}: {why}")]
    NoSource { path: PathBuf, of: &'static str, why: &'static str },
    #[error("{0} holds no database; there is nothing to convert")]
    Nothing(PathBuf),
    #[error(
        "LiteFS has no directories and no ordinary files, so it cannot take {0}; export the databases instead"
    )]
    NotFlat(DatabaseName),
    #[error(
        "{name}: the log says {log}, and its file is at {file}: the node was not stopped cleanly; start \
         it, and stop it in order"
    )]
    Behind { name: DatabaseName, log: Position, file: String },
    #[error("cannot {what} {path}: {source}")]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    Database(#[from] SqliteFileError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error(transparent)]
    DataDirectory(#[from] DataDirectoryError),
    #[error("the databases do not form a valid state for a new log")]
    Impossible,
}

/// A database that is to be converted.
struct SourceDatabase {
    name: DatabaseName,
    position: Position,
    opened: SqliteFile,
}

/// Converts the data. Blocks until it is done.
///
/// # Errors
/// [`ConvertError`] says why the conversion has failed.
pub fn convert(conversion: &Conversion<'_>) -> Result<Converted, ConvertError> {
    match conversion.to {
        EngineKind::Embedded => to_embedded::convert(conversion),
        EngineKind::Litefs => to_litefs::convert(conversion),
    }
}

impl SourceDatabase {
    /// Describes the converted database. `after` is the checksum of its new file.
    fn describe(&self, after: Checksum) -> ConvertedDatabase {
        ConvertedDatabase {
            name: self.name.clone(),
            position: self.position.to_string(),
            pages: self.opened.pages(),
            bytes: self.opened.bytes(),
            checksum_before: format!("{:016x}", self.position.checksum.0),
            checksum_after: format!("{:016x}", after.0),
            // The WAL is read only up to a limit if its last transaction has no LTX file.
            has_dropped_transaction: self.opened.has_wal_limit(),
        }
    }
}

/// Returns a function for `map_err` that says what failed on which path.
pub(super) fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ConvertError {
    let path = path.to_owned();
    move |source| ConvertError::Io { what, path, source }
}
