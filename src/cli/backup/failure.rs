//! The exit codes of failed backups and restores.

use crate::output::printable;
use crate::{Exit, Failure};
use litefs_py_backup::BackupError;
use litefs_py_restore::{Damage, NodeError, RestoreError};

/// Carries a failure through a restore, with its exit code.
#[derive(Debug, thiserror::Error)]
#[error("{}", .0.message)]
struct Carried(Failure);

pub fn node_error(failure: Failure) -> NodeError {
    Box::new(Carried(failure))
}

/// The failure that [`node_error`] has wrapped.
pub fn failure_of(error: &NodeError) -> Failure {
    let unknown = || Failure::new(Exit::Unavailable, error.to_string());
    error.downcast_ref().map_or_else(unknown, |Carried(failure)| failure.clone())
}

/// One line for each path. A name may contain control characters, which a terminal would interpret.
pub fn damage_lines(damage: &Damage) -> Vec<String> {
    let lines =
        damage.iter().map(|(path, why)| format!("{} was not restored: {why}", path.display()));
    lines.map(|line| printable(&line)).collect()
}

/// The failure of a restore whose downloads are kept.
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
            E::Url { .. } | E::BucketUrl { .. } => Exit::Usage,
            E::NoDirectory { .. }
            | E::NoCatalog { .. }
            | E::NoBackup(_)
            | E::Deleted { .. }
            | E::TooEarly { .. }
            | E::Expired { .. }
            | E::NoName(_)
            | E::NoPosition { .. } => Exit::NoInput,
            E::OtherCluster { .. }
            | E::Fork { .. }
            | E::OriginalLives { .. }
            | E::CredentialsFile { .. }
            | E::NoCredentials { .. }
            | E::KeyFile { .. }
            | E::Key { .. }
            | E::NoExclusiveName { .. }
            | E::ClocksApart
            | E::ClockBehind { .. } => Exit::Config,
            E::Litestream { .. }
            | E::Newer { .. }
            | E::Gap { .. }
            | E::Damaged { .. }
            | E::NoMoment(_)
            | E::Older { .. }
            | E::CorruptPage { .. } => Exit::Data,
            E::NameTaken(_) => Exit::CannotCreate,
            E::Io { .. } | E::NoRoom { .. } | E::Store(_) => Exit::Io,
            E::Storage { .. }
            | E::Displaced { .. }
            | E::NoMajority(_)
            | E::Busy(_)
            | E::Block(_) => Exit::Unavailable,
        };
        Self::new(exit, error.to_string())
    }
}
