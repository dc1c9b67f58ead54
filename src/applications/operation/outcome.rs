//! Waits for the end of an [`Operation`] whose new release is starting, and returns the [`StartOutcome`].
//!
//! An operation, such as an update of an application, is a state machine in the Raft log. It makes a *release*, a new
//! version of the application's code, options or data. This process is its *worker*, which sends the steps. It holds a
//! lease on the operation, and the cluster ends the operation if that runs out. [`Operation`] is the worker's handle:
//! `release` is the number of the new release, `act` sends a step, and `context.observer` prints for the user.
//!
//! The cluster checks the release's health, while [`Operation::poll_until_ended`] does the worker's part of each phase:
//!
//! | Phase | Meaning | The worker |
//! |---|---|---|
//! | `Trial` | The release starts, and clients wait. | sends `Fail` if its own check finds a failure |
//! | `Rolling` | The release starts on one machine after the other. | does the same |
//! | `Verifying` | The release has passed the cluster's health check. | sends `Fail`, or else `Confirm` |
//! | `Reverting` | The release has failed, and is *taken back*: the earlier one returns. | [puts back the saved data](super::reverting) |
//!
//! [`Operation::outcome_of`] then reads the result from the application's *history*, its list of releases. If the
//! release was taken back, it also waits until the earlier one has started ([`Operation::await_settled`]).

use std::time::{Duration, Instant};

use super::worker::LEASE;
use super::{Operation, POLL_INTERVAL};
use crate::context::AppContext;
use crate::error::Error;
use crate::start::describe_placement;
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::releases::{
    OperationAction as Action, OperationPhase, Release, ReleaseKind, ReleaseOutcome,
};
use litefs_py_guard::one_line;

/// How long [`Operation::await_settled`] waits for an application that makes no visible progress. It spans several
/// leases, so that the cluster has time to end an operation whose worker has died.
const WAITING_TIMEOUT: Duration = LEASE.saturating_mul(6);

/// The outcome of starting a new release.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartOutcome {
    /// It has passed its first check, and clients are let in.
    Passed,
    /// It is in effect, but was not started, as when an operator had stopped the application.
    Untested,
    /// It has not passed, but stays in effect, because clients may have reached it.
    Failed { why: String },
    /// It has not passed, and the state from before the operation is back.
    TakenBack { why: String },
    /// It was taken back, but the application stays stopped until the operator acts, because the earlier code is gone.
    Halted { why: String, advice: String },
}

/// A callback that examines a starting release in the given phase. It returns why the release has failed, or `None`.
pub type FindFailure<'a> = &'a mut dyn FnMut(OperationPhase) -> Result<Option<String>, Error>;

impl Operation<'_> {
    /// Waits for the end of the operation, and calls `find_failure` repeatedly while the release starts.
    pub fn await_outcome_checking(
        &self,
        find_failure: FindFailure<'_>,
    ) -> Result<StartOutcome, Error> {
        let release = self.poll_until_ended(find_failure)?;
        self.context.observer.clear_progress();
        self.outcome_of(release.as_ref())
    }

    /// Waits for the end of the operation, and leaves all checks to the cluster.
    pub fn await_outcome(&self) -> Result<StartOutcome, Error> {
        self.await_outcome_checking(&mut |_| Ok(None))
    }

    /// Takes the operation back after a failure of this process, and waits for that. `ending` is [`Action::Cancel`] if
    /// the data are unchanged, and otherwise [`Action::Fail`]. The caller reports its own failure, so this only prints
    /// what has become of the application.
    pub fn abort_with(&self, ending: Action) {
        // If this fails, the lease runs out, with the same effect.
        let _ = self.act(ending);
        if let Err(failure) = self.await_outcome() {
            self.context.observer.print_line(&failure.to_string());
        }
    }

    /// Does the worker's part of each phase. Returns the history's entry for the release, unless it has left none.
    fn poll_until_ended(&self, find_failure: FindFailure<'_>) -> Result<Option<Release>, Error> {
        let name = self.context.app_name;
        let began = Instant::now();
        loop {
            let advice = || {
                format!("the cluster goes on by itself, and litefs-py app history {name} shows how")
            };
            let mut history = self.context.history().map_err(|it| it.with_advice(advice()))?;
            // `history.operation` is the operation under way. If that is no longer this one, this one has ended, and
            // the entry of its release has the outcome.
            let Some(status) = history.operation.take().filter(|it| it.release == self.release)
            else {
                return Ok(history.release_by_number(self.release).cloned());
            };
            let action = match status.phase {
                OperationPhase::Reverting => {
                    self.try_revert_data(&status)?;
                    None
                }
                phase @ (OperationPhase::Trial
                | OperationPhase::Verifying
                | OperationPhase::Rolling) => match find_failure(phase)? {
                    Some(why) => Some(Action::Fail { why: one_line(&why) }),
                    None if phase == OperationPhase::Verifying => Some(Action::Confirm),
                    None => None,
                },
                OperationPhase::Preparing | OperationPhase::Paused | OperationPhase::Changing => {
                    None
                }
            };
            // An action is refused if the cluster has decided meanwhile, which the next round sees.
            let has_acted = match action {
                Some(action) => self.act(action).is_ok(),
                None => false,
            };
            if !has_acted {
                self.context
                    .observer
                    .progress(&format!("waiting for {name}: {} s", began.elapsed().as_secs()));
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Derives the outcome from the history's entry for the release. An operation that was taken back early has none.
    fn outcome_of(&self, release: Option<&Release>) -> Result<StartOutcome, Error> {
        // If a release was taken back without a recorded reason, this process is taken to have lost its lease.
        let why = release.and_then(|it| it.failure.clone());
        let why = why.unwrap_or_else(|| "its command has lost contact with the cluster".to_owned());
        let Some(release) = release else { return Ok(StartOutcome::TakenBack { why }) };
        match release.outcome {
            ReleaseOutcome::Passed => Ok(StartOutcome::Passed),
            ReleaseOutcome::Untested => Ok(StartOutcome::Untested),
            ReleaseOutcome::Failed => Ok(StartOutcome::Failed { why }),
            ReleaseOutcome::TakenBack | ReleaseOutcome::UnderWay => match release.kind {
                // An addition has no earlier release that would start again.
                ReleaseKind::Add => Ok(StartOutcome::TakenBack { why }),
                _ => self.await_earlier_release(why),
            },
        }
    }

    /// After the new release was taken back because of `why`, waits for the earlier one, and prints how it does.
    fn await_earlier_release(&self, why: String) -> Result<StartOutcome, Error> {
        let AppContext { observer, app_name: name, .. } = self.context;
        let state = self.await_settled()?;
        match self.application()? {
            Some(application) if application.is_halted => {
                return Ok(StartOutcome::Halted { why, advice: application.advice_on_halt() });
            }
            // Only an application that runs on every machine has `instances`.
            Some(application) if application.instances.is_some() => {
                observer.print_line(&describe_placement(&application));
            }
            _ if state == ApplicationState::Running => {
                observer.print_line(&format!("{name} runs again as it did before"));
            }
            _ => {}
        }
        Ok(StartOutcome::TakenBack { why })
    }

    /// Waits until the application is running, stopped or failed, and returns its state.
    ///
    /// It gives up after [`WAITING_TIMEOUT`] in the state `Waiting`. The time that the application spends starting or
    /// stopping on one machine does not count.
    pub fn await_settled(&self) -> Result<ApplicationState, Error> {
        use ApplicationState::{Failed, Running, Stopped, Waiting};
        let _progress =
            self.context.observer.step(format!("waiting for {} to start", self.context.app_name));
        let mut waiting_since = Instant::now();
        loop {
            let state = self.application_state()?;
            if matches!(state, Running | Stopped | Failed)
                || waiting_since.elapsed() > WAITING_TIMEOUT
            {
                return Ok(state);
            }
            if state != Waiting {
                // It is starting or stopping.
                waiting_since = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// The application's state. It counts as `Waiting` while the cluster does not know the application, and, if that runs
    /// on every machine, while one of its instances is being started or replaced.
    fn application_state(&self) -> Result<ApplicationState, Error> {
        Ok(match self.application()? {
            Some(application) if !application.has_changing_instance() => application.state,
            _ => ApplicationState::Waiting,
        })
    }
}
