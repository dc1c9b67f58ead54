//! The operations that the backup needs of a directory or a bucket.

use std::io::{Read, Seek};
use std::ops::Range;
use std::sync::Arc;

use super::retry::OutageCallback;
use crate::error::BackupError;

/// The range of a whole file.
pub const ALL: Range<u64> = 0..u64::MAX;

/// A stream of a stored file's bytes.
pub type Reader = Box<dyn Read + Send>;

/// What is put into a storage: a file, or bytes.
pub trait Content: Read + Seek {}

impl<T: Read + Seek> Content for T {}

/// Litestream has two ways to name the directory for one compaction level of a database's LTX files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LevelNames {
    OfDirectory,
    OfBucket,
}

impl LevelNames {
    /// The relative path of a level's directory.
    pub fn directory(self, level: u8) -> String {
        match self {
            Self::OfDirectory => format!("ltx/{level}"),
            Self::OfBucket => format!("{level:04x}"),
        }
    }
}

/// A store of files, whose names are paths with slashes. A file appears whole or not at all. A write that has failed
/// may still take effect.
pub trait Storage: Send + Sync {
    /// The URL of a name, as people and Litestream write it.
    fn url_of(&self, name: &str) -> String;

    /// The same storage, with requests that are retried through an outage. Returns `None` if this kind retries nothing.
    fn with_long_retries(&self, _on_outage: OutageCallback) -> Option<Arc<dyn Storage>> {
        None
    }

    /// How Litestream expects the levels to be named here.
    fn level_names(&self) -> LevelNames;

    /// The sorted names in a directory that come after `after`. The list is empty if there is no such directory.
    fn list(&self, directory: &str, after: &str) -> Result<Vec<String>, BackupError>;

    /// Writes a file. `time_ms` becomes its time, by which Litestream restores.
    fn put(&self, name: &str, content: &mut dyn Content, time_ms: i64) -> Result<(), BackupError>;

    /// Writes a file unless the name is taken. Returns whether it did.
    fn create(&self, name: &str, bytes: &[u8]) -> Result<bool, BackupError>;

    /// Copies a file within the storage. `time_ms` is its time.
    fn copy(&self, from: &str, to: &str, time_ms: i64) -> Result<(), BackupError>;

    /// Reads a range that begins within a file. Returns `None` if there is no such file.
    fn read(&self, name: &str, range: Range<u64>) -> Result<Option<Reader>, BackupError>;

    /// Removes files. A missing file is not an error.
    fn remove(&self, names: &[String]) -> Result<(), BackupError>;

    /// Removes a directory with everything in it.
    fn remove_directory(&self, directory: &str) -> Result<(), BackupError>;
}
