//! Drives an *operation*: an addition, update, rollback or restore of an application, which makes a new *release*.
//!
//! The operation is a state machine in the Raft log, and this process is its *worker*. The worker sends each step as an
//! [`Action`], and renews a lease with the leader. An update goes like this:
//!
//! 1. `Operation::begin` makes this process the worker.
//! 2. `Operation::offer` announces the new *definition*, the stored description from which machines run the
//!    application.
//! 3. [`Operation::pause`] stops the application. The caller saves its data, and changes them within
//!    [`Operation::while_writing`].
//! 4. [`Action::Try`] starts the new release on *trial*: clients wait until it has passed a health check.
//! 5. [`Operation::await_start`] waits for the outcome. If the release fails, it is *taken back*: the cluster returns
//!    to the earlier definition, and the worker restores the saved data.
//!
//! # Rules
//!
//! - **The cluster can end any operation.** Each step is in the log, and the leader ends an operation whose worker is
//!   silent. Without this, an interrupted restore would leave the application stopped, and look like an operator's
//!   wish.
//! - **A worker never writes without its lease.** Once the leader has proposed that a worker's lease has lapsed, it
//!   never renews it, and a worker exits if its lease runs out while it changes data. Without this, a restore that was
//!   cut off would go on writing under the application that the cluster has started again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::cluster::{Cluster, Node, ProgressObserver, STOP_TIMEOUT};
use crate::definition::Definition;
use crate::error::Error;
use crate::local_copy::UndoCopy;
use crate::revert;
use crate::start::describe_placement;
use litefs_py_api::requests::{Json, ListApplications, Operate, Timeout};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::clock::since_boot;
use litefs_py_base::releases::{
    Before, Offer, OperationAction as Action, OperationPhase, OperationRequest, OperationStatus,
    ReleaseHistory, ReleaseKind, ReleaseOutcome, SavedState, WORKER_LEASE_MS,
};
use litefs_py_base::root_ticket::RootTicket;
use litefs_py_guard::one_line;

const LEASE: Duration = Duration::from_millis(WORKER_LEASE_MS);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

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
pub type Examine<'a> = &'a mut dyn FnMut(OperationPhase) -> Result<Option<String>, Error>;

/// This process's identity as a worker, with its connection to the node.
#[derive(Clone)]
struct Worker {
    node: Arc<dyn Node>,
    application: String,
    /// A random number, by which the cluster tells this worker from others.
    number: u32,
}

impl Worker {
    fn new(cluster: &Cluster<'_>) -> Self {
        Self {
            node: Arc::clone(&cluster.node),
            application: cluster.app_name.to_owned(),
            number: rand::random(),
        }
    }

    /// Sends one step, and returns the application's history after it. Only an offer needs a `ticket`.
    fn send(&self, action: Action, ticket: Option<&RootTicket>) -> Result<ReleaseHistory, Error> {
        let ticket = ticket.map(|ticket| ticket.secret().to_owned());
        let request = OperationRequest { worker: self.number, action, ticket };
        self.node.ask(&Operate {
            name: self.application.clone(),
            timeout: Timeout::MAX,
            body: Json(request),
        })
    }
}

/// Tells the cluster that this machine has the images of the definition that is offered for an application.
pub fn report_fetched(cluster: &Cluster<'_>) -> Result<(), Error> {
    Worker::new(cluster).send(Action::Fetched, None).map(drop)
}

/// The time for which the cluster leaves the operation to this process.
#[derive(Default)]
struct Lease {
    /// When it ends, in milliseconds of [`since_boot`].
    until_ms: AtomicU64,
    /// Whether the worker is changing the application's data.
    is_writing: AtomicBool,
}

impl Lease {
    /// Starts one thread that renews the lease, and one that ends the process if it runs out during a write. Both stop
    /// when the result is dropped.
    fn start(worker: Worker, name: &str, observer: &'static dyn ProgressObserver) -> Arc<Self> {
        let lease = Arc::new(Self::default());
        let (renewed, watched) = (Arc::downgrade(&lease), Arc::downgrade(&lease));
        std::thread::spawn(move || {
            std::thread::sleep(RENEW_INTERVAL);
            loop {
                let Some(lease) = renewed.upgrade() else { return };
                // After a failed renewal, the next round tries again.
                let _ = lease.renew(&worker);
                // The thread must not keep the lease alive while it sleeps.
                drop(lease);
                std::thread::sleep(RENEW_INTERVAL);
            }
        });
        let why = format!("the cluster cannot be reached, and takes the change of {name} back");
        std::thread::spawn(move || {
            while let Some(is_lost) = watched.upgrade().map(|lease| lease.is_lost_while_writing()) {
                if is_lost {
                    // The cluster is about to start the application, so this process must not change its data any more.
                    // `abort` ends it.
                    observer.abort(&why);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        });
        lease
    }

    /// Renews the lease. It counts from the moment of sending, because the answer may be delayed for any time.
    fn renew(&self, worker: &Worker) -> Result<(), Error> {
        let sent = since_boot();
        worker.send(Action::Renew, None)?;
        self.until_ms.fetch_max((sent + LEASE).as_millis() as u64, Ordering::SeqCst);
        Ok(())
    }

    fn is_lost_while_writing(&self) -> bool {
        self.is_writing.load(Ordering::SeqCst)
            && since_boot() > Duration::from_millis(self.until_ms.load(Ordering::SeqCst))
    }
}

/// An operation of which this process is the worker. If it is dropped before its pause, it leaves no trace.
pub struct Operation<'a> {
    pub(crate) cluster: &'a Cluster<'a>,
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
        cluster: &'a Cluster<'a>,
        kind: ReleaseKind,
        revision: Option<u64>,
        software: &str,
    ) -> Result<Self, Error> {
        cluster.await_other_operation()?;
        let begin = Action::Begin { kind, revision, software: one_line(software) };
        Self::become_worker(cluster, begin)
    }

    /// Takes over an operation whose command has died, and brings its data back.
    pub fn revert_abandoned(cluster: &'a Cluster<'a>) -> Result<(), Error> {
        let operation = Self::become_worker(cluster, Action::Claim)?;
        if let Some(status) = cluster.history()?.operation {
            operation.bring_data_back(&status)?;
        }
        UndoCopy::remove(&cluster.installation().undo_directory());
        Ok(())
    }

    /// Becomes the worker of an operation, by an action that begins one or takes one over.
    fn become_worker(cluster: &'a Cluster<'a>, action: Action) -> Result<Self, Error> {
        let worker = Worker::new(cluster);
        let Some(status) = worker.send(action, None)?.operation else {
            return Err(Error::TryAgain("the operation has ended at once; try again".to_owned()));
        };
        let is_preparing = AtomicBool::new(status.phase == OperationPhase::Preparing);
        let lease = Lease::start(worker.clone(), cluster.app_name, cluster.observer);
        Ok(Self { cluster, worker, lease, release: status.release, is_preparing })
    }

    /// Records a step in the log, and returns the application's history after it.
    pub fn act(&self, action: Action) -> Result<ReleaseHistory, Error> {
        self.worker.send(action, None)
    }

    /// Gives the operation the stored definition that is to replace the present one. A definition runs as root on all
    /// machines, so the node demands a ticket, which proves that this process can write to its data directory.
    pub(crate) fn offer(&self, id: &str, definition: &Definition) -> Result<(), Error> {
        let ticket = self.cluster.issue_ticket()?;
        let software = one_line(&definition.software());
        let offer = Offer { definition: id.to_owned(), software, changes_software: true };
        self.worker.send(Action::Offer(offer), Some(&ticket)).map(drop)
    }

    fn application(&self) -> Result<Option<ApplicationStatus>, Error> {
        let all = self.cluster.node.ask(&ListApplications {})?;
        Ok(all.into_iter().find(|one| one.name == self.cluster.app_name))
    }

    /// Stops the application, and returns when this node shows all that it has written. Clients wait from now on.
    pub fn pause(&self) -> Result<(), Error> {
        let name = self.cluster.app_name;
        let _progress = self.cluster.observer.step(format!("waiting for {name} to stop"));
        let began = Instant::now();
        self.is_preparing.store(false, Ordering::SeqCst);
        while began.elapsed() < STOP_TIMEOUT {
            // The node delays its answer to wait for the stop, so this loop needs no sleep.
            self.act(Action::Pause)?;
            if self.application()?.is_none_or(|it| it.has_stopped()) {
                // The answer above may have come just before the stop. Only a `Pause` that sees the stop ends the
                // period in which the application's machine may write to its directory, so the step is sent once more.
                self.act(Action::Pause)?;
                // The barrier waits until this node has applied all that is committed.
                return self.cluster.barrier().map(drop);
            }
        }
        Err(Error::TryAgain(format!("{name} has not stopped in time")))
    }

    /// Tells the leader to replace the application on one machine after the other, without a stop. `saved` is the restore
    /// point from before, if there is one.
    pub(crate) fn roll(&self, saved: Option<(Before, SavedState)>) -> Result<(), Error> {
        let (before, state) = saved.unzip();
        self.act(Action::Roll { before, state })?;
        self.is_preparing.store(false, Ordering::SeqCst);
        Ok(())
    }

    /// Runs `work`, which changes the application's data. The process exits if it loses its lease meanwhile.
    pub fn while_writing<T>(&self, work: impl FnOnce() -> T) -> Result<T, Error> {
        self.lease.renew(&self.worker)?;
        self.lease.is_writing.store(true, Ordering::SeqCst);
        let done = work();
        self.lease.is_writing.store(false, Ordering::SeqCst);
        Ok(done)
    }

    /// Takes the operation back after a failure of this process, and waits for that. `ending` is [`Action::Cancel`] if
    /// the data are unchanged, and otherwise [`Action::Fail`]. The caller reports its own failure, so this only prints
    /// what has become of the application.
    pub fn give_up(&self, ending: Action) {
        // If this fails, the lease runs out, with the same effect.
        let _ = self.act(ending);
        if let Err(failure) = self.await_start(&mut |_| Ok(None)) {
            self.cluster.observer.print_line(&failure.to_string());
        }
    }

    /// Follows the operation to its end, and calls `examine` repeatedly while the release starts. If the data have to be
    /// brought back, this process does that.
    pub fn await_start(&self, examine: Examine<'_>) -> Result<StartOutcome, Error> {
        let name = self.cluster.app_name;
        let began = Instant::now();
        let release = loop {
            let advice = || {
                format!("the cluster goes on by itself, and litefs-py app history {name} shows how")
            };
            let mut history = self.cluster.history().map_err(|it| it.with_advice(advice()))?;
            // Once the operation has left the history, its release has the outcome.
            let Some(status) = history.operation.take().filter(|it| it.release == self.release)
            else {
                break history.numbered(self.release).cloned();
            };
            let action = match status.phase {
                OperationPhase::Reverting => {
                    self.bring_data_back(&status)?;
                    None
                }
                phase @ (OperationPhase::Trial
                | OperationPhase::Verifying
                | OperationPhase::Rolling) => match examine(phase)? {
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
        };
        self.cluster.observer.progress("");
        let why = release.as_ref().and_then(|it| it.failure.clone());
        let why = why.unwrap_or_else(|| "its command has lost contact with the cluster".to_owned());
        Ok(match release.as_ref().map(|it| (it.outcome, it.kind)) {
            Some((ReleaseOutcome::Passed, _)) => StartOutcome::Passed,
            Some((ReleaseOutcome::Untested, _)) => StartOutcome::Untested,
            Some((ReleaseOutcome::Failed, _)) => StartOutcome::Failed { why },
            // An addition has no earlier release that would start again. Without a release, the operation has left no
            // trace.
            Some((_, ReleaseKind::Add)) | None => StartOutcome::TakenBack { why },
            // The release was taken back. Wait for the earlier one, and tell the user how it does.
            Some(_) => {
                let state = self.await_settled()?;
                let application = self.application()?;
                if let Some(halted) = application.as_ref().filter(|it| it.is_halted) {
                    return Ok(StartOutcome::Halted { why, advice: halted.advice_on_halt() });
                } else if let Some(on_every_machine) =
                    application.filter(|it| it.instances.is_some())
                {
                    self.cluster.observer.print_line(&describe_placement(&on_every_machine));
                } else if state == ApplicationState::Running {
                    self.cluster
                        .observer
                        .print_line(&format!("{name} runs again as it did before"));
                }
                StartOutcome::TakenBack { why }
            }
        })
    }

    /// Waits until the application is running, stopped or failed, and returns its state. A start may take any time. But
    /// after a minute (six leases) in the state `Waiting`, this gives up, and returns that state.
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
            if matches!(state, Running | Stopped | Failed) || waiting_since.elapsed() > LEASE * 6 {
                return Ok(state);
            }
            if state != Waiting {
                waiting_since = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Restores the data that were saved at the stop. Does nothing if another worker is doing that.
    fn bring_data_back(&self, status: &OperationStatus) -> Result<(), Error> {
        let stays_down = |why: &str| {
            Error::ReleaseFailed(format!(
                "{} stays down, because its data cannot be brought back: {why}; litefs-py status says what to do",
                self.cluster.app_name
            ))
        };
        // `Claim` makes this process the one that restores the data. If that is refused, `trouble` says whether the
        // cluster knows of an obstacle. Without one, the caller keeps waiting.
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

impl Drop for Operation<'_> {
    fn drop(&mut self) {
        if *self.is_preparing.get_mut() {
            // If this fails, the lease runs out, with the same effect.
            let _ = self.act(Action::Cancel { why: String::new() });
        }
    }
}
