//! Follows an [`Operation`] from the start of its new release to its end, and returns the [`StartOutcome`].
//!
//! An operation, such as an update of an application, is a state machine in the Raft log, and this process is the
//! *worker* that sends its steps. The cluster checks the release's health, while the worker polls the phase:
//!
//! - While the release starts, the worker may find a failure of its own, and reports it.
//! - A failed release is *taken back*: the cluster returns to the earlier one. The worker's part in that is to *revert*
//!   the data, which means to put back what it has saved when it stopped the application.

use std::time::{Duration, Instant};

use super::worker::LEASE;
use super::{Operation, POLL_INTERVAL};
use crate::cluster::AppContext;
use crate::error::Error;
use crate::local_copy::PlainCopy;
use crate::revert;
use crate::start::describe_placement;
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::releases::{
    OperationAction as Action, OperationPhase, OperationStatus, Release, ReleaseKind,
    ReleaseOutcome,
};
use litefs_py_guard::one_line;

/// How long [`Operation::await_settled`] waits for an application that makes no visible progress.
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

impl<'a> Operation<'a> {
    /// Waits for the end of the operation, and calls `find_failure` repeatedly while the release starts.
    pub fn follow(&self, find_failure: FindFailure<'_>) -> Result<StartOutcome, Error> {
        let release = self.poll_until_ended(find_failure)?;
        self.cluster.observer.progress("");
        self.outcome_of(release.as_ref())
    }

    /// Like [`Self::follow`], but leaves all checks to the cluster.
    pub fn await_outcome(&self) -> Result<StartOutcome, Error> {
        self.follow(&mut |_| Ok(None))
    }

    /// Takes the operation back after a failure of this process, and waits for that. `ending` is [`Action::Cancel`] if
    /// the data are unchanged, and otherwise [`Action::Fail`]. The caller reports its own failure, so this only prints
    /// what has become of the application.
    pub fn take_back(&self, ending: Action) {
        // If this fails, the lease runs out, with the same effect.
        let _ = self.act(ending);
        if let Err(failure) = self.await_outcome() {
            self.cluster.observer.print_line(&failure.to_string());
        }
    }

    /// Does the worker's part of each phase. Returns the history's entry for the release, unless it has left none.
    fn poll_until_ended(&self, find_failure: FindFailure<'_>) -> Result<Option<Release>, Error> {
        let name = self.cluster.app_name;
        let began = Instant::now();
        loop {
            let advice = || {
                format!("the cluster goes on by itself, and litefs-py app history {name} shows how")
            };
            let mut history = self.cluster.history().map_err(|it| it.with_advice(advice()))?;
            // Once the operation has left the history, its release has the outcome.
            let Some(status) = history.operation.take().filter(|it| it.release == self.release)
            else {
                return Ok(history.numbered(self.release).cloned());
            };
            let action = match status.phase {
                OperationPhase::Reverting => {
                    self.revert_data(&status)?;
                    None
                }
                phase @ (OperationPhase::Trial
                | OperationPhase::Verifying
                | OperationPhase::Rolling) => match find_failure(phase)? {
                    Some(why) => Some(Action::Fail { why: one_line(&why) }),
                    // In this phase, the release has passed its health check, and the cluster waits for the worker's
                    // own approval.
                    None if phase == OperationPhase::Verifying => Some(Action::Confirm),
                    None => None,
                },
                _ => None,
            };
            // An action is refused if the cluster has decided meanwhile, which the next round sees.
            let has_acted = match action {
                Some(action) => self.act(action).is_ok(),
                None => false,
            };
            if !has_acted {
                self.cluster
                    .observer
                    .progress(&format!("waiting for {name}: {} s", began.elapsed().as_secs()));
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }

    /// Derives the outcome from the history's entry for the release.
    fn outcome_of(&self, release: Option<&Release>) -> Result<StartOutcome, Error> {
        let why = release.and_then(|it| it.failure.clone());
        let why = why.unwrap_or_else(|| "its command has lost contact with the cluster".to_owned());
        let Some(release) = release else { return Ok(StartOutcome::TakenBack { why }) };
        match release.outcome {
            ReleaseOutcome::Passed => Ok(StartOutcome::Passed),
            ReleaseOutcome::Untested => Ok(StartOutcome::Untested),
            ReleaseOutcome::Failed => Ok(StartOutcome::Failed { why }),
            // An addition has no earlier release that would start again.
            _ if release.kind == ReleaseKind::Add => Ok(StartOutcome::TakenBack { why }),
            _ => self.await_earlier_release(why),
        }
    }

    /// After the new release was taken back because of `why`, waits for the earlier one, and prints how it does.
    fn await_earlier_release(&self, why: String) -> Result<StartOutcome, Error> {
        let AppContext { observer, app_name: name, .. } = self.cluster;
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

    /// Waits until the application is running, stopped or failed, and returns its state. Gives up, and returns
    /// `Waiting`, after `WAITING_TIMEOUT` in that state. Starting and stopping on a single machine have no limit.
    pub fn await_settled(&self) -> Result<ApplicationState, Error> {
        use ApplicationState::{Failed, Running, Stopped, Waiting};
        let _progress =
            self.cluster.observer.step(format!("waiting for {} to start", self.cluster.app_name));
        let mut waiting_since = Instant::now();
        loop {
            let state = match self.application()? {
                Some(application) if !application.has_changing_instance() => application.state,
                // An application that is unknown, or whose instances are being started or replaced, counts as waiting
                // too.
                _ => Waiting,
            };
            if matches!(state, Running | Stopped | Failed)
                || waiting_since.elapsed() > WAITING_TIMEOUT
            {
                return Ok(state);
            }
            if state != Waiting {
                waiting_since = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Takes over an operation whose command has died, and reverts its data.
    pub fn revert_abandoned(cluster: &'a AppContext<'a>) -> Result<(), Error> {
        let operation = Self::become_worker(cluster, Action::Claim)?;
        if let Some(status) = cluster.history()?.operation {
            operation.revert_data(&status)?;
        }
        PlainCopy::remove(&cluster.installation().undo_directory());
        Ok(())
    }

    /// Reverts the data, if the cluster lets this process do so. Otherwise the caller has to keep polling.
    fn revert_data(&self, status: &OperationStatus) -> Result<(), Error> {
        let stays_down = |why: &str| {
            Error::ReleaseFailed(format!(
                "{} stays down, because its data cannot be brought back: {why}; litefs-py status says what to do",
                self.cluster.app_name
            ))
        };
        // `Claim` makes this process the worker if the operation has lost its own, and changes nothing if it is the
        // worker already. It fails if there is another worker, or no connection. That is final only if an earlier
        // attempt to revert has given up, whose reason is in `trouble`.
        let Ok(history) = self.act(Action::Claim) else {
            return status.trouble.as_deref().map_or(Ok(()), |why| Err(stays_down(why)));
        };
        self.pause()?;
        let Some(application) = self.application()? else { return Ok(()) };
        let saved = history.saved.get(&status.release);
        let revert = || {
            revert::restore_saved_state(self.cluster, &application.options.directory, status, saved)
        };
        match self.while_writing(revert)? {
            Ok(()) => self.act(Action::Reverted).map(drop),
            Err(failure) => {
                self.act(Action::GiveUp { why: one_line(&failure.to_string()) })?;
                Err(stays_down(&failure.to_string()))
            }
        }
    }
}
