//! The thread that keeps one backup *target* (a bucket or a directory) up to date while this node is the Raft leader.
//!
//! The thread first *claims* the target's index, the *catalog*, which makes it the only writer, and gives it an
//! [`UploadSession`]. The session makes the decisions, and this module has the timing, the threads and the reporting.
//! Every `backup.interval`, it begins a *round*: it takes a *moment* (a restore point), starts a thread for each
//! upload, and commits the result when those have ended. An upload adds to the *line* of one database, which is its
//! full copy with the later changes.
//!
//! At a stop, the thread *hands over* its lines, so that the next leader can continue them. It waits only briefly for
//! running jobs: a target may hang, and the claim keeps what they still do from doing harm.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use super::claim::ClaimState;
use super::job::{Job, UploadContext};
use super::session::UploadSession;
use crate::cluster::{Cluster, Pause};
use crate::drill::DrillFindings;
use crate::error::{BackupError, io_at};
use crate::layout::DrillResult;
use crate::storage::Target;
use litefs_py_base::engine::Naming;
use litefs_py_base::panics;
use litefs_py_config::{BackupSettings, BackupTarget};
use litefs_py_logic::cluster::BackupClaim;

/// How many databases are sent at once. Those that only add to their line must all begin within the one short pause of
/// commits in which a moment is taken, so more of them may run.
const JOBS_MAX: usize = 8;
const EXTENDING_JOBS_MAX: usize = 128;

/// A round waits at most this long for the jobs of the last one, since a database that is being sent misses the next
/// moment.
const ROUND_DELAY_MAX: Duration = Duration::from_secs(3);

/// The longest delay between two attempts to reach the target.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The interval between rounds while nothing changes. Those rounds find the lines that have expired.
const IDLE_PERIOD: Duration = Duration::from_mins(1);

/// The interval between rounds while somebody waits for the backup.
const AWAITED_PERIOD: Duration = Duration::from_millis(100);

/// How long the old leader waits for its jobs before it hands its lines over, and the new leader for that handover.
const LAST_JOBS_TIMEOUT: Duration = Duration::from_millis(500);
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a failure that lasts is logged.
const WARNING_PERIOD: Duration = Duration::from_mins(10);

/// The status of the backup to one target.
#[derive(Debug, Clone, Default)]
pub struct UploadProgress {
    /// A restore finds everything up to this entry of the Raft log.
    pub index: u64,
    /// Since when the target has lacked something.
    pub behind_since: Option<Instant>,
    pub failure: Option<String>,
    /// When the last round began whose jobs have all ended, or that failed.
    pub settled: Option<Instant>,
    /// When the last round began that has reached the target.
    pub confirmed: Option<Instant>,
    /// The time of the newest state in the target. Like the fields below, it comes from the catalog.
    pub stored_ms: Option<i64>,
    /// The earliest time to which everything can be restored.
    pub restorable_from_ms: Option<i64>,
    pub claim: Option<BackupClaim>,
    /// How many databases the backup has.
    pub databases: usize,
    /// The result of the last drill, which is a test restore.
    pub drill: Option<DrillResult>,
    /// When a drill of all databases last found nothing wrong.
    pub proven_ms: Option<i64>,
}

/// A message to the thread.
enum Event {
    /// A job of the session with this claim has ended.
    Finished(BackupClaim, Job, Result<(), BackupError>),
    Settings(BackupSettings),
    /// Somebody waits for the backup. With `takes_over`, the target is claimed even from another cluster.
    BackUpNow {
        takes_over: bool,
    },
    /// A drill has ended on this node, which began it when the target had this entry of the log.
    Drilled(String, u64, DrillFindings),
    /// A restore point is to be named, or a name forgotten.
    Naming(Naming, NamingAnswer),
    Stop,
}

type NamingAnswer = oneshot::Sender<Result<(), BackupError>>;

/// The handle of the thread for one target. The thread ends when this is dropped.
pub struct Uploader {
    events: Sender<Event>,
    progress: watch::Receiver<UploadProgress>,
}

impl Uploader {
    /// Starts the thread. `scratch` is a directory for temporary files.
    pub fn start(
        cluster: Arc<dyn Cluster>,
        target: BackupTarget,
        settings: BackupSettings,
        scratch: PathBuf,
    ) -> Self {
        let (events, inbox) = channel();
        let now = Instant::now();
        let report = watch::Sender::new(UploadProgress {
            behind_since: Some(now),
            ..UploadProgress::default()
        });
        let worker = Worker {
            cluster,
            target,
            settings,
            scratch,
            events: events.clone(),
            report: report.clone(),
            session: None,
            claim_state: ClaimState::default(),
            jobs: 0,
            began: now,
            due: now,
            is_requested: true,
            awaited_index: 0,
            namings: Vec::new(),
            failing_since: None,
            warned: None,
        };
        if let Err(error) = spawn(move || worker.run(&inbox)) {
            report.send_modify(|progress| progress.failure = Some(error.to_string()));
        }
        Self { events, progress: report.subscribe() }
    }

    pub fn progress(&self) -> watch::Receiver<UploadProgress> {
        self.progress.clone()
    }

    /// Replaces the settings.
    pub fn set(&self, settings: BackupSettings) {
        self.send(Event::Settings(settings));
    }

    /// Begins a round at once. With `takes_over`, it does so even if the target belongs to another cluster or history.
    pub fn back_up_now(&self, takes_over: bool) -> watch::Receiver<UploadProgress> {
        self.send(Event::BackUpNow { takes_over });
        self.progress()
    }

    /// Names the next complete moment, or forgets a name. Nothing happens once the receiver has been dropped.
    pub fn change_name(&self, naming: Naming) -> oneshot::Receiver<Result<(), BackupError>> {
        let (answer, answered) = oneshot::channel();
        self.send(Event::Naming(naming, answer));
        answered
    }

    /// Passes on the result of a drill that `node` began when the target had the log entry `index`.
    pub fn note_drill(&self, node: String, index: u64, findings: DrillFindings) {
        self.send(Event::Drilled(node, index, findings));
    }

    /// Ends the thread, which first hands its lines over. The result's channel closes when it has ended.
    pub fn stop(&self) -> watch::Receiver<UploadProgress> {
        self.send(Event::Stop);
        self.progress()
    }

    fn send(&self, event: Event) {
        // If the thread did not start, the progress says so.
        let _ = self.events.send(event);
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        self.send(Event::Stop);
    }
}

fn spawn(work: impl FnOnce() + Send + 'static) -> Result<(), BackupError> {
    let thread = std::thread::Builder::new().name("backup".into()).spawn(panics::watch(work));
    thread.map(drop).map_err(io_at("starting a thread for", "the backup".as_ref()))
}

/// The state of the thread.
struct Worker {
    cluster: Arc<dyn Cluster>,
    target: BackupTarget,
    settings: BackupSettings,
    scratch: PathBuf,
    events: Sender<Event>,
    report: watch::Sender<UploadProgress>,
    /// This is `None` until the catalog is claimed, and after another leader has taken it.
    session: Option<UploadSession>,
    claim_state: ClaimState,
    /// How many jobs of rounds are running.
    jobs: usize,
    /// When the last round began, and when the next one does.
    began: Instant,
    due: Instant,
    /// Whether the next round has been requested, and so takes place even if the log has nothing new.
    is_requested: bool,
    /// Somebody waits until the target has this entry.
    awaited_index: u64,
    /// The requests about names, which wait for a moment that has all databases.
    namings: Vec<(Naming, NamingAnswer)>,
    /// Since when the target as a whole has been failing. No job begins meanwhile.
    failing_since: Option<Instant>,
    /// When the present failure was last logged. It is `None` while the backup works.
    warned: Option<Instant>,
}

impl Worker {
    fn run(mut self, inbox: &Receiver<Event>) {
        loop {
            let first = inbox.recv_timeout(self.due.saturating_duration_since(Instant::now()));
            let had_jobs = self.jobs > 0;
            for event in first.into_iter().chain(inbox.try_iter()) {
                if !self.handle(event) {
                    return self.hand_over(inbox);
                }
            }
            let is_delayed = !self.is_requested
                && self.began.elapsed() < ROUND_DELAY_MAX
                && self.session.as_ref().is_some_and(UploadSession::is_round_running);
            if is_delayed {
                self.due = self.due.max(Instant::now() + AWAITED_PERIOD);
            }
            let done = if Instant::now() >= self.due {
                self.begin_round(had_jobs)
            } else if self.failing_since.is_none() {
                self.start_jobs(None)
            } else {
                Ok(())
            };
            if let Err(error) = done {
                self.fail(&error);
            }
            if self.is_round_awaited() {
                self.due = self.due.min(Instant::now() + AWAITED_PERIOD);
            }
        }
    }

    fn hand_over(mut self, inbox: &Receiver<Event>) {
        let deadline = Instant::now() + LAST_JOBS_TIMEOUT;
        while self.jobs > 0
            && let Ok(event) =
                inbox.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            self.handle(event);
        }
        if let Some(Err(error)) = self.session.map(UploadSession::hand_over) {
            let url = self.target.url;
            tracing::debug!(url, %error, "cannot hand the backup over, so the next leader begins new lines");
        }
    }

    /// Whether somebody waits for the backup, and another round would bring it closer.
    fn is_round_awaited(&self) -> bool {
        let is_awaited = self.warned.is_none() && self.report.borrow().index < self.awaited_index;
        let is_naming =
            self.warned.is_none() && self.namings.iter().any(|(_, answer)| !answer.is_closed());
        (is_awaited || is_naming)
            && self.session.as_ref().is_none_or(|session| !session.is_sending(self.awaited_index))
    }

    /// Returns false when the thread must end.
    fn handle(&mut self, event: Event) -> bool {
        match event {
            Event::Stop => return false,
            Event::Finished(claim, job, outcome) => {
                if let Some(session) =
                    self.session.as_mut().filter(|now| now.catalog.summary.claim == claim)
                {
                    self.jobs -= usize::from(job.belongs_to_round());
                    session.finish(job, outcome);
                }
                return true;
            }
            Event::Settings(settings) => self.settings = settings,
            Event::BackUpNow { takes_over } => {
                self.claim_state.takes_over = takes_over;
                self.awaited_index = self.cluster.index();
                self.session.iter_mut().for_each(UploadSession::expedite);
            }
            Event::Naming(naming, answer) => self.namings.push((naming, answer)),
            Event::Drilled(node, index, findings) => {
                if let Some(session) = &mut self.session {
                    session.note_drill(node, index, findings);
                }
            }
        }
        self.due = Instant::now();
        self.is_requested = true;
        true
    }

    /// Begins a round, or skips it if nothing has changed. `had_jobs` says that the last round has not been committed.
    fn begin_round(&mut self, had_jobs: bool) -> Result<(), BackupError> {
        let now = Instant::now();
        self.due = now + self.settings.interval;
        let is_idle = self.failing_since.is_none()
            && self.session.as_ref().is_some_and(UploadSession::is_idle);
        if is_idle && !had_jobs && !self.is_requested && now - self.began < IDLE_PERIOD {
            self.session.iter_mut().for_each(UploadSession::skip_round);
            return Ok(());
        }
        self.began = now;
        self.is_requested = false;
        if !is_idle {
            self.report.send_modify(|progress| _ = progress.behind_since.get_or_insert(now));
        }
        let must_commit = had_jobs || self.failing_since.is_some();
        let session = match self.session.take() {
            Some(session) => session,
            None => self.claim()?,
        };
        self.session.insert(session).plan(&self.settings)?;
        if must_commit {
            self.commit(None)?;
        }
        let pause = self.session.as_mut().and_then(|session| session.take_moment(&self.settings));
        self.start_jobs(pause)
    }

    /// Claims the catalog, and waits briefly for the last leader's handover.
    fn claim(&mut self) -> Result<UploadSession, BackupError> {
        let cluster = Arc::clone(&self.cluster);
        let scratch = self.scratch.clone();
        let context = UploadContext { cluster, scratch, target: Target::open(&self.target)? };
        let mut session = UploadSession::begin(context, &mut self.claim_state)?;
        // A leader that has died writes no handover.
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        while !session.accept_handover()? && Instant::now() < deadline {
            std::thread::sleep(AWAITED_PERIOD);
        }
        Ok(session)
    }

    /// Starts as many jobs as may run, and commits the round once none is left. `pause` holds back commits until the
    /// jobs that get it have begun to read.
    fn start_jobs(&mut self, pause: Option<Pause>) -> Result<(), BackupError> {
        while let Some(session) = &mut self.session
            && self.jobs < if session.extends_next() { EXTENDING_JOBS_MAX } else { JOBS_MAX }
            && let Some(mut job) = session.next_job(pause.as_ref())
        {
            let context = session.context.clone();
            let claim = session.catalog.summary.claim;
            let events = self.events.clone();
            let belongs_to_round = job.belongs_to_round();
            let started = spawn(move || {
                let outcome = job.run(&context);
                // Nobody listens after a stop.
                let _ = events.send(Event::Finished(claim, job, outcome));
            });
            // The session would wait for ever for a job whose thread has not started, so it is given up.
            started.inspect_err(|_| {
                self.session = None;
                self.jobs = 0;
            })?;
            self.jobs += usize::from(belongs_to_round);
        }
        drop(pause);
        if self.jobs == 0 { self.commit(Some(self.began)) } else { Ok(()) }
    }

    /// Commits the session's work, answers the requests about names, and publishes the status. `settled` is when the
    /// round began, if nothing of it is left to do.
    fn commit(&mut self, settled: Option<Instant>) -> Result<(), BackupError> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let (index, behind_since) = session.commit()?;
        self.namings.retain(|(_, answer)| !answer.is_closed());
        if session.has_current_moment() {
            for (naming, answer) in self.namings.drain(..) {
                // Whoever asked may have given up just now.
                let _ = answer.send(session.change_name(&naming));
            }
        }
        self.failing_since = None;
        self.claim_state.takes_over = false;
        let summary = &session.catalog.summary;
        let last = self.report.borrow().clone();
        let progress = UploadProgress {
            index,
            // While nothing arrives, the backlog is as old as it was.
            behind_since: behind_since.map(|since| match last.behind_since {
                Some(earlier) if index <= last.index => earlier,
                _ => since,
            }),
            failure: session.failure().map(ToString::to_string),
            settled: settled.or(last.settled),
            confirmed: Some(self.began),
            stored_ms: summary.stored_ms,
            restorable_from_ms: session.catalog.restorable_from_ms(),
            claim: Some(summary.claim),
            databases: session.catalog.live().count(),
            drill: summary.drill.clone(),
            proven_ms: summary.proven_ms,
        };
        self.log(progress.failure.as_deref());
        self.report.send_replace(progress);
        Ok(())
    }

    /// Reports that the target as a whole has failed, and schedules the next attempt with back-off.
    fn fail(&mut self, error: &BackupError) {
        let now = Instant::now();
        let since = *self.failing_since.get_or_insert(now);
        self.due = now + (now - since).clamp(AWAITED_PERIOD, RETRY_DELAY_MAX);
        if matches!(error, BackupError::Displaced { .. }) {
            self.jobs = 0;
            if self.session.take().is_some() {
                // Another leader has written to the catalog. The next claim finds out why.
                self.due = now + AWAITED_PERIOD;
                return;
            }
        }
        self.claim_state.takes_over = false;
        let why = error.to_string();
        self.log(Some(&why));
        self.report.send_modify(|progress| {
            progress.behind_since.get_or_insert(since);
            progress.failure = Some(why);
            progress.settled = Some(self.began);
        });
    }

    /// Logs when the backup begins to fail, and when it works again.
    fn log(&mut self, failure: Option<&str>) {
        let url = self.target.url.as_str();
        match failure {
            None if self.warned.take().is_some() => tracing::info!(url, "the backup works again"),
            Some(why) if self.warned.is_none_or(|at| at.elapsed() >= WARNING_PERIOD) => {
                tracing::warn!(url, why, "the backup fails");
                self.warned = Some(Instant::now());
            }
            _ => {}
        }
    }
}
