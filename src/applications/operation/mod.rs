//! Drives an *operation*: an addition, update, rollback or restore of an application, which makes a new *release*.
//!
//! The operation is a state machine in the Raft log. This process is its *worker*: it sends each step as an [`Action`],
//! and holds a lease that the leader renews.
//!
//! | Phase | What happens | How the worker ends it |
//! |---|---|---|
//! | `Preparing` | The application still runs. The worker offers its new *definition*, which says how to run it. | [`Operation::pause`], or `Operation::roll` |
//! | `Paused` | The application stops, and the worker saves its data. | [`Action::Change`], or [`Action::Try`] |
//! | `Changing` | The worker changes the data, within [`Operation::while_writing`]. | [`Action::Try`] |
//! | `Trial` | The release starts, and clients wait until it has passed its health check. | [`Operation::await_outcome`] |
//! | `Verifying` | The worker compares a newly added application with how it ran before. | [`Operation::await_outcome_checking`] |
//! | `Rolling` | The leader replaces the release on one machine after the other, without a stop. | [`Operation::await_outcome`] |
//! | `Reverting` | The release has failed, and the worker puts the saved data back. | [`Operation::await_outcome`] |
//!
//! This file has the steps up to the start of the release. `outcome` and `reverting` have the rest.
//!
//! # Rules
//!
//! - **The cluster can end any operation.** Each step is in the log, and the leader ends an operation whose worker is
//!   silent. Without this, an interrupted restore would leave the application stopped, as if the operator had stopped it.
//! - **A worker never writes without its lease.** The leader renews no lease whose lapse it has proposed, and a worker
//!   exits if its lease runs out while it changes data. Without this, a restore that was cut off would go on writing
//!   under the application that the cluster has started again.

mod outcome;
mod reverting;
mod worker;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::context::{AppContext, STOP_TIMEOUT};
use crate::definition::Definition;
use crate::error::Error;
use litefs_py_api::requests::ListApplications;
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::releases::{
    Before, Offer, OperationAction as Action, OperationPhase, ReleaseHistory, ReleaseKind,
    SavedState,
};
use litefs_py_guard::one_line;
pub use outcome::{FindFailure, StartOutcome};
use worker::{Lease, Worker};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Tells the cluster that this machine has the images of the definition that is offered for an application.
/// Each machine sends this step, so the cluster accepts it from others than the operation's worker too.
pub fn report_fetched(context: &AppContext<'_>) -> Result<(), Error> {
    Worker::new(context).send(Action::Fetched, /* ticket */ None).map(drop)
}

/// An operation of which this process is the worker. If it is dropped before its pause, it leaves no trace.
pub struct Operation<'a> {
    pub(crate) context: &'a AppContext<'a>,
    worker: Worker,
    lease: Arc<Lease>,
    /// The number of the release that the operation makes.
    pub release: u64,
    /// Whether the application has been neither paused nor rolled yet, so that dropping this cancels the operation.
    is_preparing: AtomicBool,
}

impl<'a> Operation<'a> {
    /// Waits for any other operation, and begins one. `revision` counts the changes of the application's definition, as
    /// the caller saw it when it made its plan, so that the cluster can refuse an outdated plan. `software` names what
    /// the application runs now, for the history.
    pub(crate) fn begin(
        context: &'a AppContext<'a>,
        kind: ReleaseKind,
        revision: Option<u64>,
        software: &str,
    ) -> Result<Self, Error> {
        context.await_other_operation()?;
        let begin = Action::Begin { kind, revision, software: one_line(software) };
        Self::become_worker(context, begin)
    }

    /// Becomes the worker of an operation, by an action that begins one or takes one over.
    fn become_worker(context: &'a AppContext<'a>, action: Action) -> Result<Self, Error> {
        let worker = Worker::new(context);
        let Some(status) = worker.send(action, /* ticket */ None)?.operation else {
            return Err(Error::TryAgain("the operation has ended at once; try again".to_owned()));
        };
        let is_preparing = AtomicBool::new(status.phase == OperationPhase::Preparing);
        let lease = Lease::start(worker.clone(), context.app_name, context.observer);
        Ok(Self { context, worker, lease, release: status.release, is_preparing })
    }

    /// Records a step in the log, and returns the application's history after it.
    pub fn act(&self, action: Action) -> Result<ReleaseHistory, Error> {
        self.worker.send(action, /* ticket */ None)
    }

    /// Gives the operation the stored definition that is to replace the present one. A definition runs as root on all
    /// machines, so the node demands a ticket, which proves that this process can write to its data directory.
    pub(crate) fn offer(&self, id: &str, definition: &Definition) -> Result<(), Error> {
        let ticket = self.context.issue_ticket()?;
        let software = one_line(&definition.software());
        let offer = Offer { definition: id.to_owned(), software, changes_software: true };
        self.worker.send(Action::Offer(offer), Some(&ticket)).map(drop)
    }

    fn application(&self) -> Result<Option<ApplicationStatus>, Error> {
        let all = self.context.node.ask(&ListApplications {})?;
        Ok(all.into_iter().find(|one| one.name == self.context.app_name))
    }

    /// Stops the application, and returns when this node shows all that it has written. Clients wait from now on.
    pub fn pause(&self) -> Result<(), Error> {
        let name = self.context.app_name;
        let _progress = self.context.observer.step(format!("waiting for {name} to stop"));
        let began = Instant::now();
        self.is_preparing.store(false, Ordering::SeqCst);
        while began.elapsed() < STOP_TIMEOUT {
            // The node delays its answer to wait for the stop, so this loop needs no sleep.
            self.act(Action::Pause)?;
            if self.application()?.is_none_or(|it| it.has_stopped()) {
                return self.confirm_stopped();
            }
        }
        Err(Error::TryAgain(format!("{name} has not stopped in time")))
    }

    /// Ends the stopped application's permission to write to its directory, and waits until this node has its writes.
    fn confirm_stopped(&self) -> Result<(), Error> {
        // The cluster withdraws the permission when it gets a `Pause` after the stop. The caller's last `Pause` may have
        // arrived just before the stop, so one more is sent.
        self.act(Action::Pause)?;
        self.context.barrier().map(drop)
    }

    /// Tells the leader to replace the application on one machine after the other, without a stop. If the data were
    /// saved first, `saved` says where they are, and has their checksums.
    pub(crate) fn roll(&self, saved: Option<(Before, SavedState)>) -> Result<(), Error> {
        let (before, state) = saved.unzip();
        self.act(Action::Roll { before, state })?;
        self.is_preparing.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Runs `work`, which changes the application's data. The process exits if it loses its lease meanwhile.
    pub fn while_writing<T>(&self, work: impl FnOnce() -> T) -> Result<T, Error> {
        self.lease.while_writing(&self.worker, work)
    }
}

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        if *self.is_preparing.get_mut() {
            // If this fails, the lease runs out, with the same effect.
            let _ = self.act(Action::Cancel { why: String::new() });
        }
    }
}
