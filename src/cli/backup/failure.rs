//! Turns the errors of backups and restores into failures with exit codes.

use crate::output::printable;
use crate::{Exit, Failure};
use litefs_py_backup::BackupError;
use litefs_py_restore::{Damage, NodeError, RestoreError};

/// Carries a [`Failure`] through the crates `restore` and `applications` as an opaque error, so that its exit code
/// survives.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
struct WrappedFailure(Failure);

/// Wraps a failure as an opaque error. [`failure_of`] unwraps it.
pub fn node_error(failure: Failure) -> NodeError {
    Box::new(WrappedFailure(failure))
}

/// Returns the failure that [`node_error`] has wrapped. Any other error gets the exit code "unavailable".
pub fn failure_of(error: &NodeError) -> Failure {
    let unknown = || Failure::new(Exit::Unavailable, error.to_string());
    error.downcast_ref().map_or_else(unknown, |WrappedFailure(failure)| failure.clone())
}

/// Returns a line for each damaged path. Control characters in names are replaced, because a terminal would interpret
/// them.
pub fn damage_lines(damage: &Damage) -> Vec<String> {
    let lines =
        damage.iter().map(|(path, why)| format!("{} was not restored: {why}", path.display()));
    lines.map(|line| printable(&line)).collect()
}

/// Converts the error of a restore whose downloads are kept. After an outage of the target, it adds the advice to resume.
pub fn with_advice(error: RestoreError) -> Failure {
    let is_outage = matches!(error, RestoreError::Backup(_)) && error.can_resume();
    let mut failure = Failure::from(error);
    if is_outage {
        failure.message += "; run the same command again to resume";
    }
    failure
}

impl From<RestoreError> for Failure {
    fn from(error: RestoreError) -> Self {
        use RestoreError as E;
        let message = printable(&error.to_string());
        let exit = match error {
            E::Backup(error) => Self::from(error).exit,
            E::Incomplete { source, .. } => Self::from(*source).exit,
            E::NoUndo { source, .. } => failure_of(&source).exit,
            E::Tree(_) | E::LargeTree | E::Damaged { .. } => Exit::Data,
            E::NoTree => Exit::Software,
            E::Absent { .. } => Exit::NoInput,
            E::PositionOfFiles => Exit::Usage,
            E::File { .. } => Exit::Io,
            E::NotOwner(_) => Exit::NoPermission,
            E::Taken(_) | E::NotEmpty(_) | E::NoDirectory(_) => Exit::CannotCreate,
            E::UnderWay(_) | E::Replace(_) => Exit::TryAgain,
        };
        Self::new(exit, message)
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        use BackupError as E;
        let exit = match error {
            E::InvalidUrl { .. } | E::BucketUrl { .. } => Exit::Usage,
            E::NoDirectory { .. }
            | E::NoCatalog { .. }
            | E::NoBackup(_)
            | E::Deleted { .. }
            | E::TooEarly { .. }
            | E::Expired { .. }
            | E::UnknownRestorePoint(_)
            | E::NoPosition { .. } => Exit::NoInput,
            E::OtherCluster { .. }
            | E::Fork { .. }
            | E::OriginalStillRuns { .. }
            | E::CredentialsFile { .. }
            | E::NoCredentials { .. }
            | E::KeyFile { .. }
            | E::WrongKey { .. }
            | E::NoAtomicCreate { .. }
            | E::ClocksApart
            | E::ClockBehind { .. } => Exit::Config,
            E::Litestream { .. }
            | E::WrittenByNewerVersion { .. }
            | E::Gap { .. }
            | E::Damaged { .. }
            | E::NoMoment(_)
            | E::OnlyOlderState { .. }
            | E::CorruptPage { .. } => Exit::Data,
            E::NameTaken(_) => Exit::CannotCreate,
            E::Io { .. } | E::NoRoom { .. } | E::Store(_) => Exit::Io,
            E::Storage { .. } | E::Displaced { .. } | E::NoQuorum(_) | E::Busy(_) | E::Block(_) => {
                Exit::Unavailable
            }
        };
        Self::new(exit, error.to_string())
    }
}
