//! Drives an *operation*: an addition, update, rollback or restore of an application, which makes a new *release*.
//!
//! The operation is a state machine in the Raft log, and this process is its *worker*. The worker sends each step as an
//! [`Action`], and renews a lease with the leader. Typically it *offers* a new definition of the application, pauses
//! the application, changes its data, and starts a *trial*, in which clients wait for the first passed health check. A
//! release that fails its trial is *taken back*, and the worker restores the data from before.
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
    /// It is in effect, and was not started.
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

    /// Sends one step, and returns the application's history after it.
    fn ask(&self, action: Action, ticket: Option<&RootTicket>) -> Result<ReleaseHistory, Error> {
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
    Worker::new(cluster).ask(Action::Fetched, None).map(drop)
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
    fn keep(worker: Worker, name: &str, observer: &'static dyn ProgressObserver) -> Arc<Self> {
        let lease = Arc::new(Self::default());
        let (renewed, watched) = (Arc::downgrade(&lease), Arc::downgrade(&lease));
        std::thread::spawn(move || {
            std::thread::sleep(RENEW_INTERVAL);
            // After a failed renewal, the next round tries again.
            while renewed.upgrade().map(|lease| lease.renew(&worker)).is_some() {
                std::thread::sleep(RENEW_INTERVAL);
            }
        });
        let why = format!("the cluster cannot be reached, and takes the change of {name} back");
        std::thread::spawn(move || {
            while let Some(is_lost) = watched.upgrade().map(|lease| lease.is_lost_while_writing()) {
                if is_lost {
                    // The cluster is about to start the application, so this process must not change its data any more.
                    observer.abort(&why);
                }
                std::thread::sleep(POLL_INTERVAL);
            }
        });
        lease
    }

    /// The lease counts from the moment of sending, because the answer may be delayed for any time.
    fn renew(&self, worker: &Worker) -> Result<(), Error> {
        let sent = since_boot();
        worker.ask(Action::Renew, None)?;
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
    /// Waits for any other operation, and begins one. `revision` is that of the approved definition on which the plan
    /// rests, so that the cluster can refuse an outdated plan. `software` names what the application runs now, for the
    /// history.
    pub(crate) fn begin(
        cluster: &'a Cluster<'a>,
        kind: ReleaseKind,
        revision: Option<u64>,
        software: &str,
    ) -> Result<Self, Error> {
        cluster.await_other_operation()?;
        Self::take(cluster, Action::Begin { kind, revision, software: one_line(software) })
    }

    /// Takes over an operation whose command has died, and brings its data back.
    pub fn revert_abandoned(cluster: &'a Cluster<'a>) -> Result<(), Error> {
        let operation = Self::take(cluster, Action::Claim)?;
        cluster.history()?.operation.iter().try_for_each(|it| operation.bring_data_back(it))?;
        UndoCopy::remove(&cluster.installation().undo_directory());
        Ok(())
    }

    /// Becomes the worker of an operation, by an action that begins one or takes one over.
    fn take(cluster: &'a Cluster<'a>, action: Action) -> Result<Self, Error> {
        let worker = Worker::new(cluster);
        let Some(status) = worker.ask(action, None)?.operation else {
            return Err(Error::TryAgain("the operation has ended at once; try again".to_owned()));
        };
        let is_preparing = AtomicBool::new(status.phase == OperationPhase::Preparing);
        let lease = Lease::keep(worker.clone(), cluster.app_name, cluster.observer);
        Ok(Self { cluster, worker, lease, release: status.release, is_preparing })
    }

    /// Records a step in the log, and returns the application's history after it.
    pub fn act(&self, action: Action) -> Result<ReleaseHistory, Error> {
        self.worker.ask(action, None)
    }

    /// Gives the operation the stored definition that is to replace the present one. A definition runs as root on all
    /// machines, so the node demands a ticket, which proves that this process can write to its data directory.
    pub(crate) fn offer(&self, id: &str, definition: &Definition) -> Result<(), Error> {
        let ticket = self.cluster.issue_ticket()?;
        let software = one_line(&definition.software());
        let offer = Offer { definition: id.to_owned(), software, changes_software: true };
        self.worker.ask(Action::Offer(offer), Some(&ticket)).map(drop)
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
            self.act(Action::Pause)?;
            if self.application()?.is_none_or(|it| it.has_stopped()) {
                // The last answer may have come just before the stop. It then has not closed the epoch, the period in
                // which the application's machine may write, so the step is sent once more.
                self.act(Action::Pause)?;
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

    /// Takes the operation back after a failure of this process, and waits for that. `ending` is [`Action::Fail`] or
    /// [`Action::Cancel`]. The caller reports its own failure, so this only prints what has become of the application.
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
                    None if phase == OperationPhase::Verifying => Some(Action::Confirm),
                    None => None,
                },
                _ => None,
            };
            // The action is refused if the cluster has decided meanwhile, which the next round sees.
            if action.is_none_or(|action| self.act(action).is_err()) {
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
            Some((_, ReleaseKind::Add)) | None => StartOutcome::TakenBack { why },
            Some(_) => {
                let state = self.await_settled()?;
                let application = self.application()?;
                if let Some(halted) = application.as_ref().filter(|it| it.is_halted) {
                    return Ok(StartOutcome::Halted { why, advice: halted.advice_on_halt() });
                } else if let Some(spread) = application.filter(|it| it.instances.is_some()) {
                    self.cluster.observer.print_line(&describe_placement(&spread));
                } else if state == ApplicationState::Running {
                    self.cluster
                        .observer
                        .print_line(&format!("{name} runs again as it did before"));
                }
                StartOutcome::TakenBack { why }
            }
        })
    }

    /// Waits until the application is running, stopped or failed, and returns its state. Gives up once it has been
    /// waiting for a machine, or changing its instances, for six leases in a row.
    pub fn await_settled(&self) -> Result<ApplicationState, Error> {
        use ApplicationState::{Failed, Running, Stopped, Waiting};
        let _progress =
            self.cluster.observer.step(format!("waiting for {} to start", self.cluster.app_name));
        let mut wanted_since = Instant::now();
        loop {
            let state = match self.application()? {
                Some(application) if !application.has_changing_instance() => application.state,
                _ => Waiting,
            };
            if matches!(state, Running | Stopped | Failed) || wanted_since.elapsed() > LEASE * 6 {
                return Ok(state);
            }
            if state != Waiting {
                wanted_since = Instant::now();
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
