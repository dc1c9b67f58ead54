//! Watches a new release of an application start, in three stages.
//!
//! 1. [`await_start`] waits for the first passed health check. Until then, the cluster can still *take the release
//!    back*, which means returning to the earlier one and its data.
//! 2. [`await_steadiness`] waits until the application has worked for some seconds.
//! 3. [`await_standbys`] waits until the other machines are ready to take over.
//!
//! [`confirm_release`] runs the last two for an update or a rollback. `describe` has the texts for the user.

mod describe;
mod standbys;
mod steadiness;

use std::time::{Duration, Instant};

use crate::context::{AppContext, block_on, warnings};
use crate::definition::Adoption;
use crate::error::Error;
use crate::local_copy::PlainCopy;
use crate::operation::{Operation, StartOutcome};
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::engine::Status;
use litefs_py_base::releases::OperationPhase;

pub use describe::{
    advice_on_failed_release, describe_notes, describe_placement, describe_problem,
    not_running_error,
};
pub use standbys::{Placement, await_standbys};
pub use steadiness::{Steadiness, SteadinessCheck, await_running, await_steadiness};

/// A new release has failed if no machine has been able to start it for this long, and one says why.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(10);

/// Waits until the new release has passed its first check, or the operation has ended otherwise. For a newly added
/// application, `original` describes how it ran outside the cluster, and the new instance has to match that.
pub fn await_start(
    context: &AppContext<'_>,
    operation: &Operation<'_>,
    original: Option<&Adoption>,
) -> Result<StartOutcome, Error> {
    let mut blocked_since = None;
    // The callback is polled, and returns the reason if the release has to count as failed.
    operation.await_outcome_checking(&mut |phase| {
        if let Some(adoption) = original
            && phase == OperationPhase::Verifying
        {
            // The health check has passed. Any difference from the original, such as a missing file, is a failure.
            return block_on(adoption.first_difference());
        }
        let Some(warning) = blocking_warning(&context.status()?, context.app_name) else {
            blocked_since = None;
            return Ok(None);
        };
        let since = blocked_since.get_or_insert_with(Instant::now);
        Ok((since.elapsed() > BLOCKED_TIMEOUT).then_some(warning))
    })
}

/// The first warning about the application, while no machine can start it. A machine can, or soon will, if it has a
/// *guard* (the process that supervises the application there) or is still fetching images.
fn blocking_warning(status: &Status, name: &str) -> Option<String> {
    let may_start_soon = |application: &ApplicationStatus| {
        application.name == name
            && (!application.guards.is_empty()
                || application.machines.values().any(|findings| findings.is_fetching))
    };
    let warning = warnings(status, Some(name)).next()?;
    if status.applications.iter().any(may_start_soon) { None } else { Some(warning.clone()) }
}

/// Watches a release that has passed its first check, and waits for its standbys. If it fails now, clients may have
/// written to it, so nothing is taken back, and the operator chooses. Otherwise the local copy of the earlier data is
/// removed.
pub fn confirm_release(context: &AppContext<'_>, release: u64) -> Result<Placement, Error> {
    let name = context.app_name;
    await_steadiness(context, |why| {
        let advice = advice_on_failed_release(context, release);
        Error::ReleaseFailed(format!("{name} has failed after its first check: {why}\n{advice}"))
    })?;
    PlainCopy::remove(&context.installation().undo_directory());
    await_standbys(context)
}
