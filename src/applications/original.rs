//! Starts the *original* of an application again, as it ran before `app add`, if the cluster has taken the addition back.
//!
//! The addition stores an undo plan on this machine before it stops the original. The command carries that out, or the
//! machine's `app serve` service does if the command has died.

use crate::context::{AppContext, STOP_TIMEOUT};
use crate::definition::{AdditionReached, StoredUndoPlan};
use crate::error::Error;
use crate::remove::finish_removal;
use litefs_py_base::releases::ReleaseOutcome;

/// Carries out or removes the undo plan that an earlier addition has left on this machine, if there is one.
pub fn finish_interrupted_addition(context: &AppContext<'_>) -> Result<(), Error> {
    StoredUndoPlan::lock_and_read(&context.installation())?
        .map_or(Ok(()), |stored| restart_if_taken_back(context, stored))
}

/// Carries out the undo plan if the addition was taken back, and removes it. Does nothing while the addition is under
/// way.
pub fn restart_if_taken_back(
    context: &AppContext<'_>,
    stored: StoredUndoPlan,
) -> Result<(), Error> {
    let name = context.app_name;
    let undo_plan = &stored.undo_plan;
    context.barrier()?;
    let history = context.history()?;
    if history.operation.is_some() {
        return Ok(());
    }
    let approval = context.approval()?;
    let is_taken_back = history
        .release_by_number(undo_plan.release)
        .is_some_and(|it| it.outcome == ReleaseOutcome::TakenBack);
    if !is_taken_back || approval.as_ref().is_some_and(|it| it.definition.is_some()) {
        return Ok(stored.remove()?);
    }
    let was_approved = approval.is_some_and(|it| it.revision > undo_plan.revision);
    let successor =
        if was_approved { AdditionReached::Installed } else { AdditionReached::Stopped };
    if successor == AdditionReached::Installed {
        context
            .observer
            .print_line(&format!("{name} does not work as it did before, so it is removed again"));
        context.wait("the stop", STOP_TIMEOUT, |_, one| one.is_none_or(|it| it.node.is_none()))?;
        finish_removal(context)?;
    }
    if undo_plan.restart_original(name, successor)? {
        context.observer.print_line(&format!("{name} runs again as it did before"));
    }
    // If the application was never installed, the copies stay, and a repeated command overwrites them.
    if successor == AdditionReached::Installed
        && let Some(kept) = undo_plan.clear_mount()?
    {
        context
            .observer
            .print_line(&format!("what it has written meanwhile is in {}", kept.display()));
    }
    Ok(stored.remove()?)
}
