//! The error type of this crate.

use litefs_py_api::ClientError;
use litefs_py_backup::BackupError;
use litefs_py_base::UpgradeUnfinished;
use litefs_py_guard::GuardError;
use litefs_py_restore::{NodeError, RestoreError};

/// Why an application cannot be changed. Each message says what has failed, on what, and what to do.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The request cannot be carried out as it is.
    #[error("{0}")]
    Usage(String),
    /// The request contradicts what has happened meanwhile.
    #[error("{0}")]
    Conflict(String),
    #[error("{0}")]
    Missing(String),
    #[error("{0}")]
    Exists(String),
    #[error("{0}")]
    NoPermission(String),
    /// This machine or the cluster is not set up for the request.
    #[error("{0}")]
    Config(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    TryAgain(String),
    #[error("{0}")]
    System(String),
    /// A release has failed, and the one before it runs again.
    #[error("{0}")]
    TakenBack(String),
    /// A release has failed, and the operator has to act.
    #[error("{0}")]
    ReleaseFailed(String),
    #[error("{source}; {advice}")]
    WithAdvice { source: Box<Self>, advice: String },
    #[error(transparent)]
    Node(NodeError),
    #[error(transparent)]
    Api(#[from] ClientError),
    #[error(transparent)]
    Guard(#[from] GuardError),
    #[error(transparent)]
    Restore(#[from] RestoreError),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Upgrade(#[from] UpgradeUnfinished),
}

impl Error {
    pub(crate) fn with_advice(self, advice: impl Into<String>) -> Self {
        Self::WithAdvice { source: Box::new(self), advice: advice.into() }
    }
}
