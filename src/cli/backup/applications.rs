//! Makes a restore an operation of each application whose directory it changes. The cluster then starts those again
//! whatever becomes of the command, and never on a mixture of two states.

use std::path::Path;

use super::live_mount::back_up_now;
use super::rewind::revert;
use crate::operation::{Operation, Start};
use crate::output::tell;
use crate::target::Target;
use crate::{Exit, Failure, block_on};
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::engine::Status;
use litefs_py_base::releases::{Before, OperationAction as Action, ReleaseKind};
use litefs_py_guard::one_line;

/// The applications that a restore affects.
pub struct Affected<'a> {
    node: &'a Target,
    /// Each with its application's directory.
    operations: Vec<(Operation, String)>,
}

impl<'a> Affected<'a> {
    /// `root` is the path on the mount that will be written. Nothing is stopped yet.
    pub fn begin(node: &'a Target, root: &Path) -> Result<Self, Failure> {
        let status: Status = block_on(async { node.client().await?.get("/cluster").await })?;
        let mut operations = Vec::new();
        for application in status.applications {
            let (name, directory) = (&application.name, application.options.directory);
            if !Path::new(&directory).starts_with(root) && !root.starts_with(&directory) {
                continue;
            }
            if application.state == ApplicationState::Stopped {
                tell(&format!(
                    "{name} is stopped, and stays so; litefs-py app start {name} starts it"
                ));
            }
            let operation =
                Operation::begin((node, name), (ReleaseKind::Restore, None), "", revert)?;
            operations.push((operation, directory));
        }
        Ok(Self { node, operations })
    }

    /// Brings the backup up to date while the applications still run.
    pub fn back_up(&self) -> Result<(), Failure> {
        self.operations
            .iter()
            .try_for_each(|(_, directory)| back_up_now(self.node, directory).map(drop))
    }

    /// Stops the applications, for a restore to the time `from_ms`. `way_back` is the outcome of [`Self::back_up`].
    pub fn pause(&self, from_ms: i64, way_back: &Result<(), Failure>) -> Result<(), Failure> {
        for (operation, _) in &self.operations {
            tell(&format!("stopping {} for the restore", operation.name()));
            operation.pause()?;
        }
        for (operation, directory) in &self.operations {
            // Without a backup, the restore itself decides whether it may go on.
            if way_back.is_ok()
                && let Ok(at_ms) = back_up_now(self.node, directory)
            {
                operation.act(Action::Save(Before::Backup { at_ms }))?;
            }
            operation.act(Action::Change { from_ms: Some(from_ms) })?;
        }
        Ok(())
    }

    /// Runs `work` under the leases of all operations.
    pub fn while_writing<T>(&self, work: impl FnOnce() -> T) -> Result<T, Failure> {
        fn under<T>(
            operations: &[(Operation, String)],
            work: Box<dyn FnOnce() -> T + '_>,
        ) -> Result<T, Failure> {
            match operations {
                [] => Ok(work()),
                [(first, _), rest @ ..] => first.while_writing(|| under(rest, work))?,
            }
        }
        under(&self.operations, Box::new(work))
    }

    /// Starts each application on the restored data, and returns the first failure.
    pub fn start_all(&self) -> Result<(), Failure> {
        let tried: Vec<_> = self.operations.iter().map(|(it, _)| it.act(Action::Try)).collect();
        let mut outcome = Ok(());
        for ((operation, _), tried) in self.operations.iter().zip(tried) {
            outcome = outcome.and(tried.and_then(|_| report_start(operation)));
        }
        outcome
    }

    /// After a restore that has changed nothing, starts the applications that ran before it.
    pub fn cancel(&self, why: &str) {
        self.operations
            .iter()
            .for_each(|(it, _)| it.give_up(Action::Cancel { why: one_line(why) }));
    }

    /// After a restore that has stopped halfway, brings the applications' earlier data back.
    pub fn take_back(&self, why: &str) {
        self.operations.iter().for_each(|(it, _)| it.give_up(Action::Fail { why: one_line(why) }));
    }
}

fn report_start(operation: &Operation) -> Result<(), Failure> {
    let name = operation.name();
    let why = match operation.await_start(&mut |_| Ok(None))? {
        Start::Untested => return Ok(()),
        Start::Passed => {
            tell(&format!("{name} is {}", operation.await_settled()?.word()));
            return Ok(());
        }
        Start::Failed { why } => format!(
            "{name} has the restored data, but does not work: {why}; see litefs-py app logs {name}"
        ),
        Start::TakenBack { why } => format!(
            "the restore of {name} was taken back, because it does not work with those data: {why}; to keep them, stop {name} first"
        ),
    };
    Err(Failure::new(Exit::Unavailable, why))
}
