//! The errors of the backup, with their messages for the user.
//!
//! A *target* is the bucket or directory that has a backup, and its *catalog* is the index of what can be restored. A
//! `place` is the URL of a target, or of an object in it. A *moment* is a restore point.

use std::io;
use std::path::{Path, PathBuf};

use litefs_py_base::DatabaseName;
use litefs_py_base::date::{rfc3339, utc};
use litefs_py_blocks::BlockError;
use litefs_py_logic::ltx::LtxError;
use litefs_py_store::StoreError;

const TAKE_OVER: &str =
    "give this cluster a target of its own, or run litefs-py backup now --take-over";

/// Why a backup, a restore or a test restore has failed.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    // Input and output.
    #[error("{what} {} failed: {source}", path.display())]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error("{what} {place} failed: {why}")]
    Storage { what: &'static str, place: String, why: String },

    // The configuration of a target.
    #[error(
        "{url:?} is not a valid target: write file:// and the path of a directory, such as file:///mnt/backup, \
         or s3://BUCKET/PREFIX"
    )]
    InvalidUrl { url: String },
    #[error(
        "{url:?} is not a valid target: {why}; write s3://BUCKET/PREFIX?region=REGION, or \
         s3://BUCKET/PREFIX?endpoint=https://HOST:9000"
    )]
    BucketUrl { url: String, why: String },
    #[error(
        "{} has no {key} in its section [default]; rename the section that you want to use to [default]",
        path.display()
    )]
    CredentialsFile { path: PathBuf, key: &'static str },
    #[error(
        "there are no credentials for {place}: set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or \
         name a file that has them (`credentials` of the target)"
    )]
    NoCredentials { place: String },
    #[error("{} holds no key: {why}; create one with: head -c 32 /dev/urandom | base64", path.display())]
    KeyFile { path: PathBuf, why: String },
    /// The target is encrypted otherwise than the settings say.
    #[error("{place} {why}")]
    WrongKey { place: String, why: &'static str },
    #[error("{} is not there; is its disk mounted?", path.display())]
    NoDirectory { path: PathBuf },

    // Whose backup a target has.
    #[error(
        "{} cannot hold a backup: its file system has neither hard links nor RENAME_NOREPLACE, so two leaders could \
         overwrite each other; use NFS, SMB or a bucket, for example through rclone serve s3",
        path.display()
    )]
    NoAtomicCreate { path: PathBuf },
    /// The catalog was last written by a leader that this cluster does not know.
    #[error(
        "{place} has the backup of another cluster, named {name:?}, or this cluster was rolled back; {TAKE_OVER}"
    )]
    OtherCluster { place: String, name: String },
    /// The catalog was written by this cluster, but the two histories have diverged.
    #[error(
        "{place} has transactions that this cluster lacks, so it is a clone or was rolled back; {TAKE_OVER}"
    )]
    Fork { place: String },
    #[error("{place} belongs to the cluster that this one was restored from, {why}; {TAKE_OVER}")]
    OriginalStillRuns { place: String, why: String },
    #[error(
        "{place} holds a backup by Litestream {version}; litefs-py needs a directory of its own"
    )]
    Litestream { place: String, version: &'static str },
    #[error("{place} has no backup by litefs-py; check the URL")]
    NoCatalog { place: String },
    #[error("{place} was written by a later version of litefs-py; upgrade this one")]
    WrittenByNewerVersion { place: String },
    /// This leader is no longer the catalog's writer.
    #[error("another node has claimed {place}, or its catalog is gone")]
    Displaced { place: String },

    // Writing a backup.
    #[error("the backup waits for a quorum: {0}")]
    NoQuorum(String),
    #[error("no quorum has clocks within 10 s of each other; set the clocks (NTP)")]
    ClocksApart,
    #[error(
        "{place} was last written at {written}, and the clock says {now}; set the clocks (NTP), or use \
         a new target if the earlier time is the true one"
    )]
    ClockBehind { place: String, written: String, now: String },
    #[error("{} has {free} bytes free, and {needed} are needed; make room there", path.display())]
    NoRoom { path: PathBuf, needed: u64, free: u64 },
    /// The database cannot be read at the moment, and a later attempt may work.
    #[error("{0} cannot be read yet: a program locks it, or this node does not have all of it")]
    Busy(DatabaseName),
    #[error(
        "page {pgno} of {name} is damaged on this node; the backup continues when the page is repaired"
    )]
    CorruptPage { name: DatabaseName, pgno: u32 },
    #[error(transparent)]
    Block(#[from] BlockError),
    #[error(transparent)]
    Store(#[from] StoreError),

    // Restoring.
    #[error("there is no backup of {0} here; litefs-py backup list shows the available backups")]
    NoBackup(DatabaseName),
    #[error("{name} was deleted or excluded at {at}; name an earlier time")]
    Deleted { name: DatabaseName, at: String },
    #[error("the backup of {name} begins at {begins}")]
    TooEarly { name: DatabaseName, begins: String },
    #[error(
        "the backup has all databases only from {horizon} on; single databases may be restorable to an earlier time"
    )]
    Expired { horizon: String },
    #[error("the backup has no state of {name} at this position; the nearest one is {nearest}")]
    NoPosition { name: DatabaseName, nearest: String },
    /// The series of a database's change files has a hole.
    #[error(
        "{place} is missing files after transaction {after:016x}; was something removed by hand, or by a \
         lifecycle rule of the storage?"
    )]
    Gap { place: String, after: u64 },
    #[error("{place} is damaged: {why}")]
    Damaged { place: String, why: String },
    #[error("no restore point up to that time can be read: {0}")]
    NoMoment(String),
    /// A restore by time would give the state of `time_ms`, which is older than the one that the cluster had then.
    #[error(
        "the backup has only an older state than was asked for: {why}; to take that state, name its time, {}",
        rfc3339(*time_ms)
    )]
    OnlyOlderState { time_ms: i64, why: Shortfall },

    // Named restore points.
    #[error(
        "there is a restore point named {0:?} already; choose another name, or forget that one first"
    )]
    NameTaken(String),
    #[error("there is no restore point named {0:?}; litefs-py backup list shows them")]
    UnknownRestorePoint(String),
}

/// Why the state that the backup has for a time is not the one that the cluster had then.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Shortfall {
    /// A later restore point cannot be read, or the object that names the newest one cannot.
    #[error("{0}")]
    Damaged(String),
    #[error("the changes from {} on had not all been uploaded", utc(*since_ms))]
    Incomplete { since_ms: i64 },
    #[error("the cluster was down or did not reach the target after {}", utc(*since_ms))]
    Outage { since_ms: i64 },
    /// The database has a later state, but no restore point combines that with the other databases.
    #[error("it has {name} as of {}, but only for a restore by itself", utc(*time_ms))]
    LaterStateOfOneDatabase { name: DatabaseName, time_ms: i64 },
    #[error("beyond backup.keep, only daily, weekly, monthly and named states are kept")]
    Expired,
}

impl BackupError {
    /// Whether the target holds something wrong, so that a retry would fail in the same way.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Gap { .. } | Self::Damaged { .. } | Self::NoMoment(_))
    }

    /// Whether the database was not in the backup at that time.
    pub fn is_absence(&self) -> bool {
        matches!(self, Self::NoBackup(_) | Self::Deleted { .. } | Self::TooEarly { .. })
    }

    /// The error for a file that could not be read to its end. Invalid data count as damage.
    pub(super) fn reading(place: String, error: &io::Error) -> Self {
        let why = error.to_string();
        match error.kind() {
            io::ErrorKind::InvalidData => Self::Damaged { place, why },
            _ => Self::Storage { what: "reading", place, why },
        }
    }

    /// The error for an LTX file that could not be decoded.
    pub(super) fn decoding(place: String, error: &LtxError) -> Self {
        match error {
            LtxError::Read { source, .. } => Self::reading(place, source),
            error => Self::Damaged { place, why: error.to_string() },
        }
    }
}

/// Returns a function that adds the action and the path to an I/O error.
pub fn io_at<'a>(what: &'static str, path: &'a Path) -> impl Fn(io::Error) -> BackupError + 'a {
    move |source| BackupError::Io { what, path: path.to_owned(), source }
}
