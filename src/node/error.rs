//! The errors with which a node fails to start or has to stop, and their categories for the exit code.

use super::data_directory::DataDirectoryError;
use litefs_py_base::accounts::UnknownAccount;
use litefs_py_members::{DuplicateNode, OtherEngine, TlsFileError};

/// An error that keeps a node from starting, or stops it. Each message says what failed, on what, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum NodeError {
    #[error(transparent)]
    DataDirectory(#[from] DataDirectoryError),
    #[error(transparent)]
    Store(#[from] litefs_py_store::StoreError),
    #[error(transparent)]
    Files(#[from] TlsFileError),
    #[error(transparent)]
    Mesh(#[from] litefs_py_mesh::MeshError),
    #[error(transparent)]
    Raft(#[from] litefs_py_raft::RaftError),
    #[error(transparent)]
    Mount(#[from] litefs_py_mount::MountError),
    #[error(transparent)]
    Api(#[from] litefs_py_api::ApiError),
    #[error(transparent)]
    Account(#[from] UnknownAccount),
    #[error(transparent)]
    Litefs(#[from] litefs_py_litefs::LitefsError),
    #[error(
        "mount.owner, group and mode do not let this node's user write to LiteFS's mount; make that user the owner, or \
         a member of the group"
    )]
    LockedOut,
    #[error(transparent)]
    OtherEngine(#[from] OtherEngine),
    #[error(
        "this node's data directory has no log, and its cluster was created before, with no other member that \
         is known ({remembered}): put its data back from a backup; or begin a new cluster with litefs-py \
         init --replace; or, if others are members, litefs-py member remove it there, and litefs-py join \
         --replace"
    )]
    Lost { remembered: String },
    #[error(transparent)]
    Duplicate(#[from] DuplicateNode),
    #[error("cannot {what}: {source}")]
    Io { what: &'static str, source: std::io::Error },
    #[error("another program has ended the mount {0}; the node stops")]
    MountEnded(String),
    #[error("the application (litefs.exec or before_exec) has ended with exit code {code}")]
    Application { code: i32 },
    #[error("{0}")]
    Stopped(String),
    #[error("a part of the node has failed; its log says which")]
    Failed,
}

/// The kind of cause of a [`NodeError`], which determines the exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorCause {
    /// The configuration, or what it names: certificates, accounts, the mount point.
    Configuration,
    /// Another process has the data directory or the mount.
    InUse,
    /// The machine lacks something: a free port, /dev/fuse.
    Unavailable,
    /// The disk, or a file on it.
    Disk,
    /// The node itself.
    Node,
}

impl NodeError {
    /// For `map_err`: an error of the system, while the node did `what`.
    pub fn io(what: &'static str) -> impl FnOnce(std::io::Error) -> Self {
        move |source| NodeError::Io { what, source }
    }

    /// Classifies the error, for the exit code.
    pub fn cause_kind(&self) -> ErrorCause {
        use litefs_py_mesh::MeshError;
        use litefs_py_mount::MountError;
        match self {
            NodeError::DataDirectory(DataDirectoryError::InUse(_))
            | NodeError::Duplicate(_)
            | NodeError::Mount(MountError::InUse { .. } | MountError::BareInUse { .. }) => {
                ErrorCause::InUse
            }
            NodeError::Mount(MountError::NoDevice { .. } | MountError::Mount { .. })
            | NodeError::Mesh(MeshError::PortInUse { .. } | MeshError::Listen { .. })
            | NodeError::Litefs(litefs_py_litefs::LitefsError::Port { .. })
            | NodeError::Api(_) => ErrorCause::Unavailable,
            NodeError::Files(_)
            | NodeError::DataDirectory(
                DataDirectoryError::Removed { .. } | DataDirectoryError::Converting(_),
            )
            | NodeError::Account(_)
            | NodeError::LockedOut
            | NodeError::OtherEngine(_)
            | NodeError::Lost { .. }
            | NodeError::Raft(litefs_py_raft::RaftError::Halted(_))
            | NodeError::Mesh(_)
            | NodeError::Mount(
                MountError::Missing { .. }
                | MountError::NotADirectory { .. }
                | MountError::NotEmpty { .. },
            ) => ErrorCause::Configuration,
            NodeError::DataDirectory(_) | NodeError::Io { .. } => ErrorCause::Disk,
            _ => ErrorCause::Node,
        }
    }
}

/// Runs work that waits for disks, on a thread that may block.
pub async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, NodeError> {
    tokio::task::spawn_blocking(work).await.map_err(|_panicked| NodeError::Failed)
}
