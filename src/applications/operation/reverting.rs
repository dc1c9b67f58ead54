//! The worker's part in the phase `Reverting` of an [`Operation`]: the new release has failed, so the worker puts back
//! the data that were saved when the application was stopped.

use super::Operation;
use crate::context::AppContext;
use crate::error::Error;
use crate::local_copy::PlainCopy;
use crate::revert;
use litefs_py_base::releases::{OperationAction as Action, OperationPhase, OperationStatus};
use litefs_py_guard::one_line;

impl<'a> Operation<'a> {
    /// Takes over an operation whose command has died, and reverts its data.
    pub fn revert_abandoned(context: &'a AppContext<'a>) -> Result<(), Error> {
        let operation = Self::become_worker(context, Action::Claim)?;
        if let Some(status) = context.history()?.operation {
            operation.try_revert_data(&status)?;
        }
        // The attempt may have changed nothing, and the next one then needs the local copy of the earlier data.
        let status = context.history()?.operation;
        if status.is_none_or(|status| status.phase != OperationPhase::Reverting) {
            PlainCopy::remove(&context.installation().undo_directory());
        }
        Ok(())
    }

    /// Reverts the data, if the cluster lets this process do so. If it does not, the result is `Ok` too, and the
    /// operation stays in its phase.
    pub(super) fn try_revert_data(&self, status: &OperationStatus) -> Result<(), Error> {
        let stays_down = |why: &str| {
            Error::ReleaseFailed(format!(
                "{} stays down, because its data cannot be brought back: {why}; litefs-py status says what to do",
                self.context.app_name
            ))
        };
        // `Claim` makes this process the worker if the operation has lost its own, and changes nothing if it is the
        // worker already. It fails if there is another worker, or no connection. That is final only if an earlier
        // attempt to revert has given up, whose reason is in `trouble`.
        let Ok(history) = self.act(Action::Claim) else {
            return status.trouble.as_deref().map_or(Ok(()), |why| Err(stays_down(why)));
        };
        // Wait until the failed release has stopped.
        self.pause()?;
        let Some(application) = self.application()? else { return Ok(()) };
        let saved = history.saved.get(&status.release);
        let revert = || {
            revert::restore_saved_state(self.context, &application.options.directory, status, saved)
        };
        // The `?` is for a failure to renew the lease, and the arms are for the result of `revert`.
        match self.while_writing(revert)? {
            Ok(()) => self.act(Action::Reverted).map(drop),
            Err(failure) => {
                self.act(Action::GiveUp { why: one_line(&failure.to_string()) })?;
                Err(stays_down(&failure.to_string()))
            }
        }
    }
}
