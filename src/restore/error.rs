//! The error types of a restore.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use litefs_py_backup::BackupError;
use litefs_py_files::FileError;
use litefs_py_store::SqliteFileError;

/// The result of a step of a restore.
pub type Result<T, E = RestoreError> = std::result::Result<T, E>;

/// The failure of a request to the node.
pub type NodeError = Box<dyn std::error::Error + Send + Sync>;

/// The paths whose backup is damaged, each with what is wrong.
pub type Damage = BTreeMap<PathBuf, String>;

/// Why a restore has failed.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error("the backup of the directories and files cannot be read: {0}")]
    Tree(#[from] FileError),
    #[error("the backup has no directories and files")]
    NoTree,
    #[error("that would download all ordinary files")]
    LargeTree,
    #[error("there is no backup of {what} in {place} {when}")]
    Absent { what: String, place: String, when: String },
    #[error("only a database has a position; name a time to restore a file or a directory")]
    PositionOfFiles,
    #[error(
        "nothing was changed, because {paths} cannot be restored: {why}; choose another time or target, or restore \
         the rest with --skip-damaged"
    )]
    Damaged { paths: String, why: String },
    #[error("cannot {what} {}: {why}", path.display())]
    File { what: &'static str, path: PathBuf, why: String },
    #[error("{} is there already; choose another name", .0.display())]
    Taken(PathBuf),
    #[error("{} is there already; name a new or an empty directory", .0.display())]
    NotEmpty(PathBuf),
    #[error("{} is not a directory any more; move it away, or restore it as a whole", .0.display())]
    NoDirectory(PathBuf),
    #[error(
        "nothing was changed, because only root can give {} back to its owner and its group; restore it as root",
        .0.display()
    )]
    NotOwner(PathBuf),
    #[error("another restore to the same place is using {}; wait for it", .0.display())]
    UnderWay(PathBuf),
    #[error("{} cannot be backed up first ({source}), and stays; --force replaces it for good", path.display())]
    NoUndo { path: PathBuf, source: NodeError },
    #[error(transparent)]
    Replace(#[from] SqliteFileError),
    #[error("{source}; the restore is incomplete, so run it again{}", or_undo(undo_at.as_deref()))]
    Incomplete { source: Box<Self>, undo_at: Option<String> },
}

impl RestoreError {
    /// Whether the user is likely to repeat the restore, and that could use what this one has downloaded.
    pub fn can_resume(&self) -> bool {
        use BackupError::{Io, NoDirectory, Storage};
        matches!(
            self,
            Self::Backup(Io { .. } | NoDirectory { .. } | Storage { .. })
                | Self::Damaged { .. }
                | Self::Incomplete { .. }
                | Self::NoUndo { .. }
                | Self::Replace(_)
        )
    }
}

fn or_undo(at: Option<&str>) -> String {
    at.map_or_default(|at| format!(", or take it back with --at {at}"))
}

/// Returns a function that turns an error into "cannot `what` `path`".
pub fn cannot<'a, E: Display>(
    what: &'static str,
    path: &'a Path,
) -> impl Fn(E) -> RestoreError + 'a {
    move |error| RestoreError::File { what, path: path.to_owned(), why: error.to_string() }
}
