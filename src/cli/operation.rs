//! This process as the worker of an operation: it tells the cluster each step of an addition, an update, a rollback or a
//! restore, so that the cluster can end the operation without it (Rule 159).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use crate::application_control::{STOP_TIMEOUT, WAIT};
use crate::output::{show_progress, tell};
use crate::progress::Progress;
use crate::target::Target;
use crate::{Exit, Failure, block_on};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::clock::since_boot;
use litefs_py_base::exec_ticket::ExecTicket;
use litefs_py_base::releases::{
    Offer, OperationAction as Action, OperationPhase, OperationRequest, OperationStatus,
    ReleaseHistory, ReleaseKind, ReleaseOutcome, WORKER_LEASE_MS,
};
use litefs_py_guard::one_line;
use litefs_py_mesh::http::percent_encode;

const LEASE: Duration = Duration::from_millis(WORKER_LEASE_MS);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How a new release has fared.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Start {
    /// It has passed its first check, and clients are let in.
    Passed,
    /// It is in effect, and was not started.
    Untested,
    /// It has not passed, and stays.
    Failed {
        why: String,
    },
    TakenBack {
        why: String,
    },
}

/// Brings back the data that an application had before this operation.
pub type Revert = fn(&Target, &ApplicationStatus, &OperationStatus) -> Result<(), Failure>;

/// Looks at a release that is on trial. Returns why it has failed.
pub type Examine<'a> = &'a mut dyn FnMut(OperationPhase) -> Result<Option<String>, Failure>;

/// One worker, as its node knows it.
#[derive(Clone)]
struct Worker {
    target: Target,
    name: String,
    number: u32,
}

/// The worker's lease, which a thread renews until this is dropped.
struct Lease {
    /// The time of [`since_boot`] until which the cluster leaves the operation to this process.
    until: watch::Sender<Duration>,
    is_writing: Arc<AtomicBool>,
}

/// An operation that is dropped before its pause leaves no trace.
pub struct Operation {
    worker: Worker,
    lease: Lease,
    revert: Revert,
    pub release: u64,
    is_preparing: AtomicBool,
}

fn path_of(name: &str) -> String {
    format!("/applications/{}", percent_encode(name))
}

pub fn history(target: &Target, name: &str) -> Result<ReleaseHistory, Failure> {
    block_on(async { target.client().await?.get(&format!("{}/history", path_of(name))).await })
}

/// Waits until an earlier operation has ended, or cannot end by itself.
pub fn await_turn(target: &Target, name: &str) -> Result<(), Failure> {
    let began = Instant::now();
    while let Some(other) = history(target, name)?.operation.filter(|it| it.trouble.is_none()) {
        if began.elapsed() > STOP_TIMEOUT {
            break;
        }
        let (kind, seconds) = (other.kind.word(), began.elapsed().as_secs());
        show_progress(&format!("waiting for the {kind} from {} to end: {seconds} s", other.node));
        std::thread::sleep(POLL_INTERVAL);
    }
    show_progress("");
    Ok(())
}

impl Worker {
    fn new(target: &Target, name: &str) -> Self {
        Self { target: target.clone(), name: name.to_owned(), number: rand::random() }
    }

    async fn ask(&self, action: Action) -> Result<ReleaseHistory, Failure> {
        self.send(OperationRequest { worker: self.number, action, ticket: None }).await
    }

    async fn send(&self, request: OperationRequest) -> Result<ReleaseHistory, Failure> {
        let path = format!("{}/operation?{WAIT}", path_of(&self.name));
        let body = serde_json::json!(request);
        self.target.client().await?.post(&path, Some(&body)).await
    }

    /// The lease counts from the moment of sending, because the answer may be delayed for any time.
    async fn renew(&self) -> Result<Duration, Failure> {
        let sent = since_boot();
        self.ask(Action::Renew).await.map(|_| sent + LEASE)
    }
}

/// Tells the cluster that this machine has the images of the definition that is offered for an application.
pub fn report_fetched(target: &Target, name: &str) -> Result<(), Failure> {
    block_on(Worker::new(target, name).ask(Action::Fetched)).map(drop)
}

impl Lease {
    fn keep(worker: Worker) -> Self {
        let (until, granted) = watch::channel(Duration::ZERO);
        let is_writing = Arc::new(AtomicBool::new(false));
        let lease = Self { until, is_writing: Arc::clone(&is_writing) };
        std::thread::spawn(move || {
            let renewed = std::cell::Cell::new(Duration::ZERO);
            let renew = async {
                loop {
                    tokio::time::sleep(RENEW_INTERVAL).await;
                    renewed.set(worker.renew().await.unwrap_or(renewed.get()));
                }
            };
            let watch = async {
                while granted.has_changed().is_ok() {
                    let is_lost = since_boot() > renewed.get().max(*granted.borrow());
                    if is_lost && is_writing.load(Ordering::SeqCst) {
                        // Rule 160: the cluster is about to start the application, whose data this must not change then.
                        tell(&format!(
                            "litefs-py: the cluster cannot be reached, and takes the change of {} back",
                            worker.name
                        ));
                        std::process::exit(Exit::TryAgain as i32);
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            block_on(async {
                tokio::select! { () = renew => {}, () = watch => {} }
                Ok(())
            })
        });
        lease
    }
}

impl Operation {
    /// `revision` is that of the approval on which the plan rests, and `software` is what the application runs now.
    pub fn begin(
        (target, name): (&Target, &str),
        (kind, revision): (ReleaseKind, Option<u64>),
        software: &str,
        revert: Revert,
    ) -> Result<Self, Failure> {
        await_turn(target, name)?;
        let begin = Action::Begin { kind, revision, software: one_line(software) };
        Self::take(Worker::new(target, name), begin, revert)
    }

    /// Takes over an operation whose data have to be brought back.
    pub fn claim(target: &Target, name: &str, revert: Revert) -> Result<Self, Failure> {
        Self::take(Worker::new(target, name), Action::Claim, revert)
    }

    fn take(worker: Worker, action: Action, revert: Revert) -> Result<Self, Failure> {
        let Some(status) = block_on(worker.ask(action))?.operation else {
            return Err(Failure::new(Exit::TryAgain, "the operation has ended at once; try again"));
        };
        let is_preparing = AtomicBool::new(status.phase == OperationPhase::Preparing);
        let lease = Lease::keep(worker.clone());
        Ok(Self { worker, lease, revert, release: status.release, is_preparing })
    }

    pub fn name(&self) -> &str {
        &self.worker.name
    }

    pub fn act(&self, action: Action) -> Result<ReleaseHistory, Failure> {
        block_on(self.worker.ask(action))
    }

    /// Rule 80: the ticket proves that this process can write to the node's data directory.
    pub fn offer(&self, offer: Offer, ticket: &ExecTicket) -> Result<(), Failure> {
        let (action, ticket) = (Action::Offer(offer), Some(ticket.secret().to_owned()));
        block_on(self.worker.send(OperationRequest { worker: self.worker.number, action, ticket }))
            .map(drop)
    }

    fn application(&self) -> Result<Option<ApplicationStatus>, Failure> {
        let all: Vec<ApplicationStatus> =
            block_on(async { self.worker.target.client().await?.get("/applications").await })?;
        Ok(all.into_iter().find(|one| one.name == self.worker.name))
    }

    /// Stops the application, and returns when this node shows all that it has written. Clients wait from now on.
    pub fn pause(&self) -> Result<(), Failure> {
        let name = self.name();
        let _progress = Progress::start(format!("waiting for {name} to stop"));
        let began = Instant::now();
        self.is_preparing.store(false, Ordering::SeqCst);
        while began.elapsed() < STOP_TIMEOUT {
            self.act(Action::Pause)?;
            if self.application()?.is_none_or(|it| it.node.is_none()) {
                // The last answer may have come just before the stop, and then has not closed the epoch.
                self.act(Action::Pause)?;
                let client = block_on(self.worker.target.client())?;
                return block_on(client.post::<serde_json::Value>("/barrier", None)).map(drop);
            }
        }
        Err(Failure::new(Exit::TryAgain, format!("{name} has not stopped in time")))
    }

    /// Runs `work`, which changes the application's data. The process exits if it loses its lease meanwhile.
    pub fn while_writing<T>(&self, work: impl FnOnce() -> T) -> Result<T, Failure> {
        self.lease.until.send_replace(block_on(self.worker.renew())?);
        self.lease.is_writing.store(true, Ordering::SeqCst);
        let done = work();
        self.lease.is_writing.store(false, Ordering::SeqCst);
        Ok(done)
    }

    /// Takes the operation back after a failure of this process, and waits for that. `ending` is [`Action::Fail`] or
    /// [`Action::Cancel`]. The caller reports its own failure, so this only tells what has become of the application.
    pub fn give_up(&self, ending: Action) {
        // If this fails, the lease runs out, with the same effect.
        let _ = self.act(ending);
        if let Err(failure) = self.await_start(&mut |_| Ok(None)) {
            tell(&failure.message);
        }
    }

    /// Follows the operation to its end. If its data have to be brought back, this process does that.
    pub fn await_start(&self, examine: Examine<'_>) -> Result<Start, Failure> {
        let name = self.name();
        let began = Instant::now();
        let release = loop {
            let mut history = history(&self.worker.target, name).map_err(|it| self.lost(it))?;
            let Some(status) = history.operation.take().filter(|it| it.release == self.release)
            else {
                break history.numbered(self.release).cloned();
            };
            let action = match status.phase {
                OperationPhase::Reverting => {
                    self.bring_data_back(&status)?;
                    None
                }
                phase @ (OperationPhase::Trial | OperationPhase::Verifying) => {
                    let failure = examine(phase)?.map(|why| Action::Fail { why: one_line(&why) });
                    failure.or((phase == OperationPhase::Verifying).then_some(Action::Confirm))
                }
                _ => None,
            };
            // It is refused if the cluster has decided meanwhile, which the next round sees.
            if action.is_none_or(|action| self.act(action).is_err()) {
                show_progress(&format!("waiting for {name}: {} s", began.elapsed().as_secs()));
                std::thread::sleep(POLL_INTERVAL);
            }
        };
        show_progress("");
        let why = release.as_ref().and_then(|it| it.failure.clone());
        let why = why.unwrap_or_else(|| "its command has lost contact with the cluster".to_owned());
        Ok(match release.as_ref().map(|it| (it.outcome, it.kind)) {
            Some((ReleaseOutcome::Passed, _)) => Start::Passed,
            Some((ReleaseOutcome::Untested, _)) => Start::Untested,
            Some((ReleaseOutcome::Failed, _)) => Start::Failed { why },
            Some((_, ReleaseKind::Add)) | None => Start::TakenBack { why },
            Some(_) => {
                if self.await_settled()? == ApplicationState::Running {
                    tell(&format!("{name} runs again as it did before"));
                }
                Start::TakenBack { why }
            }
        })
    }

    /// Waits until the application has a state that may last, and returns that.
    pub fn await_settled(&self) -> Result<ApplicationState, Failure> {
        use ApplicationState::{Failed, Running, Stopped, Waiting};
        let _progress = Progress::start(format!("waiting for {} to start", self.name()));
        let mut wanted_since = Instant::now();
        loop {
            let state = self.application()?.map_or(Waiting, |it| it.state);
            if matches!(state, Running | Stopped | Failed) || wanted_since.elapsed() > LEASE * 6 {
                return Ok(state);
            }
            if state != Waiting {
                wanted_since = Instant::now();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn lost(&self, Failure { exit, message }: Failure) -> Failure {
        let advice = format!(
            "the cluster goes on by itself, and litefs-py app history {} shows how",
            self.name()
        );
        Failure::new(exit, format!("{message}; {advice}"))
    }

    /// Does nothing if another process is at it.
    pub fn bring_data_back(&self, status: &OperationStatus) -> Result<(), Failure> {
        let stays_down = |why: &str| {
            let name = self.name();
            Failure::new(
                Exit::Unavailable,
                format!(
                    "{name} stays down, because its data cannot be brought back: {why}; litefs-py status says what to do"
                ),
            )
        };
        if self.act(Action::Claim).is_err() {
            return status.trouble.as_deref().map_or(Ok(()), |why| Err(stays_down(why)));
        }
        self.pause()?;
        let Some(application) = self.application()? else { return Ok(()) };
        let target = &self.worker.target;
        match self.while_writing(|| (self.revert)(target, &application, status))? {
            Ok(()) => self.act(Action::Reverted).map(drop),
            Err(failure) => {
                self.act(Action::GiveUp { why: one_line(&failure.message) })?;
                Err(stays_down(&failure.message))
            }
        }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        if *self.is_preparing.get_mut() {
            // If this fails, the lease runs out, with the same effect.
            let _ = self.act(Action::Cancel { why: String::new() });
        }
    }
}
