//! The thread that keeps one backup *target* (a bucket or a directory) up to date while this node is the Raft leader.
//!
//! An [`UploadSession`] decides what is uploaded. This module has the timing, the threads and the reporting around it.
//! [`Uploader`] is the node's handle of the thread, and [`Worker`] is the thread's state. The normal sequence:
//!
//! 1. [`Worker::open_session`] *claims* the target's index, the *catalog*: it writes a token of this leader into it,
//!    which makes this leader the only writer.
//! 2. Every `backup.interval`, [`Worker::begin_round`] begins a *round*. The session records a restore point (a
//!    *moment*), and queues a *job* for each database of which the target lacks something.
//! 3. [`Worker::start_jobs`] runs each job on a thread of its own, which reports back with [`Event::Finished`]. A long
//!    job can outlast several rounds.
//! 4. [`Worker::commit`] writes the catalog and the restore points, so that a restore finds what the jobs have
//!    uploaded. It then publishes an [`UploadProgress`].
//!
//! The backup of a database is a full copy followed by the later changes, which is called a *line*. When the thread is
//! stopped, [`Worker::hand_over`] leaves a note in the target, the *handover*, that says which lines the next leader may
//! continue. It waits only briefly for running jobs, because the target may hang. A job that outlives its leader does
//! no harm, because the next leader's claim replaces this one's.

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

/// How many jobs may run at once.
const JOBS_MAX: usize = 8;

/// The higher limit for jobs that only append changes to an existing line. They must all begin to read within the one
/// short pause of commits in which a restore point is taken, so they cannot wait for each other.
const EXTENDING_JOBS_MAX: usize = 128;

/// A round is postponed while jobs of the previous round run, because a database that is still being uploaded would miss
/// the new restore point. It is postponed at most until this long after the previous round began.
const ROUND_DELAY_MAX: Duration = Duration::from_secs(3);

/// The longest delay between two attempts to reach the target.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The interval between rounds while nothing changes. Those rounds only remove what has expired from the backup.
const IDLE_PERIOD: Duration = Duration::from_mins(1);

/// The interval between rounds while somebody waits for the backup. The thread's other short waits use it too.
const SHORT_PERIOD: Duration = Duration::from_millis(100);

/// How long a stopping thread waits for its running jobs before it writes the handover.
const LAST_JOBS_TIMEOUT: Duration = Duration::from_millis(500);

/// How long a new leader waits for the previous leader's handover.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a failure that lasts is logged.
const WARNING_PERIOD: Duration = Duration::from_mins(10);

/// The status of the backup to one target.
#[derive(Debug, Clone, Default)]
pub struct UploadProgress {
    /// A restore finds everything up to this entry of the Raft log.
    pub index: u64,
    /// Since when the target has lacked committed changes. It is `None` while the target is up to date.
    pub behind_since: Option<Instant>,
    /// Why the backup fails at present, for the whole target or for one database.
    pub failure: Option<String>,
    /// The start of the last round that is over, because all its jobs have ended or because the target has failed. A
    /// caller of [`Uploader::back_up_now`] can tell from it whether `failure` is the result of its own request.
    pub ended_round_began: Option<Instant>,
    /// The start of the last round in which a commit has succeeded. Jobs of that round may still be running.
    pub committed_round_began: Option<Instant>,
    /// The time of the newest state in the target. Like the fields below, it comes from the catalog.
    pub stored_ms: Option<i64>,
    /// The earliest time to which everything can be restored.
    pub restorable_from_ms: Option<i64>,
    /// The token with which this leader has claimed the catalog.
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
    /// A job has ended with this outcome. The claim identifies the session that has started the job.
    Finished(BackupClaim, Job, Result<(), BackupError>),
    /// The settings have changed.
    Settings(BackupSettings),
    /// Somebody waits for the backup. With `takes_over`, the target is claimed even from another cluster.
    BackUpNow {
        takes_over: bool,
    },
    /// A test restore has ended. See [`Uploader::note_drill`].
    Drilled {
        node: String,
        index: u64,
        findings: DrillFindings,
    },
    /// An operator wants to give a restore point a name, or to forget a name.
    Naming(Naming, NamingAnswer),
    Stop,
}

/// The channel that gets the result of an [`Event::Naming`].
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
        let progress = watch::Sender::new(UploadProgress {
            behind_since: Some(now),
            ..UploadProgress::default()
        });
        let worker = Worker {
            cluster,
            target,
            settings,
            scratch,
            events: events.clone(),
            progress: progress.clone(),
            session: None,
            claim_state: ClaimState::default(),
            running_jobs: 0,
            round_began: now,
            next_round_due: now,
            is_requested: true,
            awaited_index: 0,
            namings: Vec::new(),
            failing_since: None,
            failure_logged_at: None,
        };
        if let Err(error) = spawn(move || worker.run(&inbox)) {
            progress.send_modify(|status| status.failure = Some(error.to_string()));
        }
        Self { events, progress: progress.subscribe() }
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

    /// Gives the next restore point that has all databases a name, or forgets a name. Dropping the returned receiver
    /// cancels the request.
    pub fn change_name(&self, naming: Naming) -> oneshot::Receiver<Result<(), BackupError>> {
        let (answer, answered) = oneshot::channel();
        self.send(Event::Naming(naming, answer));
        answered
    }

    /// Records the result of a test restore in the catalog. `node` has run it, and began when the target had the Raft log
    /// up to the entry `index`.
    pub fn note_drill(&self, node: String, index: u64, findings: DrillFindings) {
        self.send(Event::Drilled { node, index, findings });
    }

    /// Tells the thread to write its handover and end. The returned channel closes when the thread has ended.
    pub fn stop(&self) -> watch::Receiver<UploadProgress> {
        self.send(Event::Stop);
        self.progress()
    }

    fn send(&self, event: Event) {
        // Sending fails if the thread has ended, or never started. In the second case, `progress` has the error.
        let _ = self.events.send(event);
    }
}

impl Drop for Uploader {
    fn drop(&mut self) {
        self.send(Event::Stop);
    }
}

/// Starts a detached thread, for the [`Worker`] or for one job.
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
    /// The sender of the thread's own inbox. Each job gets a clone, to report its end.
    events: Sender<Event>,
    progress: watch::Sender<UploadProgress>,
    /// This is `None` until the catalog is claimed, and after another leader has taken it.
    session: Option<UploadSession>,
    /// What is remembered from one attempt to claim the catalog to the next.
    claim_state: ClaimState,
    /// How many jobs of the session are running. The jobs that maintain long-term restore points are not counted,
    /// because they can take hours, and no round waits for them ([`Job::belongs_to_round`]).
    running_jobs: usize,
    /// When the latest round began.
    round_began: Instant,
    next_round_due: Instant,
    /// Whether an event has asked for the next round, which is then neither postponed nor skipped.
    is_requested: bool,
    /// The entry of the Raft log that the last caller of [`Uploader::back_up_now`] waits for the target to have.
    awaited_index: u64,
    /// The unanswered requests to name a restore point or to forget a name. They wait until the target has a current
    /// restore point of all databases.
    namings: Vec<(Naming, NamingAnswer)>,
    /// Since when the target as a whole has been failing. Meanwhile, no job begins between two rounds.
    failing_since: Option<Instant>,
    /// When the present failure, of the target or of one database, was last logged. It is `None` while the backup works.
    failure_logged_at: Option<Instant>,
}

impl Worker {
    /// Handles events and runs rounds until [`Event::Stop`].
    fn run(mut self, inbox: &Receiver<Event>) {
        loop {
            // Sleep until an event arrives or a round is due, and then handle all events that are waiting.
            let until_due = self.next_round_due.saturating_duration_since(Instant::now());
            let first_event = inbox.recv_timeout(until_due);
            let had_jobs = self.running_jobs > 0;
            for event in first_event.into_iter().chain(inbox.try_iter()) {
                let keeps_running = self.handle(event);
                if !keeps_running {
                    return self.hand_over(inbox);
                }
            }

            // Give the jobs of the latest round some more time before the next one begins.
            let is_postponed = !self.is_requested
                && self.round_began.elapsed() < ROUND_DELAY_MAX
                && self.session.as_ref().is_some_and(UploadSession::is_round_running);
            if is_postponed {
                self.next_round_due = self.next_round_due.max(Instant::now() + SHORT_PERIOD);
            }

            // Begin the next round, or continue the present one with the jobs that are still queued.
            let outcome = if Instant::now() >= self.next_round_due {
                self.begin_round(had_jobs)
            } else if self.failing_since.is_none() {
                self.start_jobs(None)
            } else {
                Ok(())
            };
            if let Err(error) = outcome {
                self.fail(&error);
            }
            if self.is_round_awaited() {
                self.next_round_due = self.next_round_due.min(Instant::now() + SHORT_PERIOD);
            }
        }
    }

    /// Waits briefly for the running jobs, and then writes the handover for the next leader.
    fn hand_over(mut self, inbox: &Receiver<Event>) {
        let deadline = Instant::now() + LAST_JOBS_TIMEOUT;
        while self.running_jobs > 0
            && let Ok(event) =
                inbox.recv_timeout(deadline.saturating_duration_since(Instant::now()))
        {
            self.handle(event);
        }
        if let Some(Err(error)) = self.session.map(UploadSession::hand_over) {
            let url = self.target.url;
            tracing::debug!(url, %error, "cannot hand the backup over to the next leader");
        }
    }

    /// Whether the next round should begin early, because somebody waits for the backup or for a name.
    ///
    /// An early round does not help while the backup fails, or while an upload that `awaited_index` needs still runs.
    fn is_round_awaited(&self) -> bool {
        let is_working = self.failure_logged_at.is_none();
        let is_index_awaited = is_working && self.progress.borrow().index < self.awaited_index;
        let is_name_awaited =
            is_working && self.namings.iter().any(|(_, answer)| !answer.is_closed());
        (is_index_awaited || is_name_awaited)
            && self.session.as_ref().is_none_or(|session| !session.is_sending(self.awaited_index))
    }

    /// Applies one event. Each event but `Stop` and `Finished` also requests a round at once. Returns false when the
    /// thread must end.
    fn handle(&mut self, event: Event) -> bool {
        match event {
            Event::Stop => return false,
            Event::Finished(claim, job, outcome) => {
                // A job of an earlier session has another claim, and is ignored.
                if let Some(session) = &mut self.session
                    && session.catalog.summary.claim == claim
                {
                    self.running_jobs -= usize::from(job.belongs_to_round());
                    session.finish(job, outcome);
                }
                return true;
            }
            Event::Settings(settings) => self.settings = settings,
            Event::BackUpNow { takes_over } => {
                self.claim_state.takes_over = takes_over;
                self.awaited_index = self.cluster.index();
                // Uploads that have failed are retried at once, without their back-off.
                if let Some(session) = &mut self.session {
                    session.expedite();
                }
            }
            Event::Naming(naming, answer) => self.namings.push((naming, answer)),
            Event::Drilled { node, index, findings } => {
                if let Some(session) = &mut self.session {
                    session.note_drill(node, index, findings);
                }
            }
        }
        self.next_round_due = Instant::now();
        self.is_requested = true;
        true
    }

    /// Begins a round, or skips it if nothing has changed. `had_jobs` says that jobs were running when the thread woke
    /// up, so that the previous round has not been committed.
    fn begin_round(&mut self, had_jobs: bool) -> Result<(), BackupError> {
        let now = Instant::now();
        self.next_round_due = now + self.settings.interval;

        // Without work, a real round takes place only once in `IDLE_PERIOD`.
        let is_idle = self.failing_since.is_none()
            && self.session.as_ref().is_some_and(UploadSession::is_idle);
        if is_idle && !had_jobs && !self.is_requested && now - self.round_began < IDLE_PERIOD {
            if let Some(session) = &mut self.session {
                session.skip_round();
            }
            return Ok(());
        }
        self.round_began = now;
        self.is_requested = false;
        if !is_idle {
            self.progress.send_modify(|progress| _ = progress.behind_since.get_or_insert(now));
        }

        // Find out what the target lacks. What earlier rounds have left uncommitted is committed first. After a failure,
        // that commit is also what clears `failing_since`.
        let must_commit = had_jobs || self.failing_since.is_some();
        let session = match self.session.take() {
            Some(session) => session,
            None => self.open_session()?,
        };
        self.session.insert(session).plan(&self.settings)?;
        if must_commit {
            // This round is not over: its jobs have yet to start.
            let ended_round_began = None;
            self.commit(ended_round_began)?;
        }

        // Record the restore point, for which the session may pause the cluster's commits, and upload its data.
        let pause = self.session.as_mut().and_then(|session| session.take_moment(&self.settings));
        self.start_jobs(pause)
    }

    /// Claims the catalog, and waits briefly for the previous leader's handover.
    fn open_session(&mut self) -> Result<UploadSession, BackupError> {
        let cluster = Arc::clone(&self.cluster);
        let scratch = self.scratch.clone();
        let context = UploadContext { cluster, scratch, target: Target::open(&self.target)? };
        let mut session = UploadSession::begin(context, &mut self.claim_state)?;
        session.inherit_lines(Instant::now() + HANDOVER_TIMEOUT)?;
        Ok(session)
    }

    /// Starts as many queued jobs as may run. If none is running afterwards, the round is over, and is committed.
    ///
    /// `pause` is a guard that holds back the applications' commits. Each upload gets a clone, and drops it when it has
    /// begun to read its database, so that all databases are read as of the same restore point.
    fn start_jobs(&mut self, pause: Option<Pause>) -> Result<(), BackupError> {
        while let Some(session) = &mut self.session
            && let jobs_max = if session.extends_next() { EXTENDING_JOBS_MAX } else { JOBS_MAX }
            && self.running_jobs < jobs_max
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
            // The session would wait forever for a job whose thread has not started. So the session is dropped, and the
            // next round opens a new one.
            if let Err(error) = started {
                self.session = None;
                self.running_jobs = 0;
                return Err(error);
            }
            self.running_jobs += usize::from(belongs_to_round);
        }
        drop(pause);
        if self.running_jobs == 0 { self.commit(Some(self.round_began)) } else { Ok(()) }
    }

    /// Writes what the finished jobs have achieved to the catalog, answers the requests about names, and publishes the
    /// progress. `ended_round_began` is the start of the round that this commit ends, or `None` if it ends none.
    fn commit(&mut self, ended_round_began: Option<Instant>) -> Result<(), BackupError> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let (index, behind_since) = session.commit()?;

        // Drop the cancelled requests about names. The others are carried out if the restore point is complete.
        self.namings.retain(|(_, answer)| !answer.is_closed());
        if session.has_current_moment() {
            for (naming, answer) in self.namings.drain(..) {
                // Whoever asked may have given up just now.
                let _ = answer.send(session.change_name(&naming));
            }
        }

        // The target works. An operator's permission to take it over holds for one attempt, and is used up.
        self.failing_since = None;
        self.claim_state.takes_over = false;
        let summary = &session.catalog.summary;
        let previous = self.progress.borrow().clone();
        let progress = UploadProgress {
            index,
            // As long as `index` does not advance, the target has been behind since the time that was reported before.
            behind_since: behind_since.map(|since| match previous.behind_since {
                Some(earlier) if index <= previous.index => earlier,
                _ => since,
            }),
            failure: session.failure().map(ToString::to_string),
            ended_round_began: ended_round_began.or(previous.ended_round_began),
            committed_round_began: Some(self.round_began),
            stored_ms: summary.stored_ms,
            restorable_from_ms: session.catalog.restorable_from_ms(),
            claim: Some(summary.claim),
            databases: session.catalog.live().count(),
            drill: summary.drill.clone(),
            proven_ms: summary.proven_ms,
        };
        self.log_health(progress.failure.as_deref());
        self.progress.send_replace(progress);
        Ok(())
    }

    /// Reports that the target as a whole has failed, and schedules the next attempt with back-off.
    fn fail(&mut self, error: &BackupError) {
        let now = Instant::now();
        let since = *self.failing_since.get_or_insert(now);
        // The delay is as long as the failure has lasted so far, so it doubles with each attempt.
        self.next_round_due = now + (now - since).clamp(SHORT_PERIOD, RETRY_DELAY_MAX);
        if matches!(error, BackupError::Displaced { .. }) {
            // Another leader has written to the catalog, so this session and its jobs no longer count.
            self.running_jobs = 0;
            if self.session.take().is_some() {
                // Nothing is reported yet. The next round claims the catalog again, and fails with the exact reason if
                // this leader may not have it.
                self.next_round_due = now + SHORT_PERIOD;
                return;
            }
        }
        self.claim_state.takes_over = false;
        let why = error.to_string();
        self.log_health(Some(&why));
        self.progress.send_modify(|progress| {
            progress.behind_since.get_or_insert(since);
            progress.failure = Some(why);
            progress.ended_round_began = Some(self.round_began);
        });
    }

    /// Logs when the backup begins to fail, again after each [`WARNING_PERIOD`], and when it works again.
    fn log_health(&mut self, failure: Option<&str>) {
        let url = self.target.url.as_str();
        match failure {
            None if self.failure_logged_at.is_some() => {
                self.failure_logged_at = None;
                tracing::info!(url, "the backup works again");
            }
            Some(why) if self.failure_logged_at.is_none_or(|at| at.elapsed() >= WARNING_PERIOD) => {
                tracing::warn!(url, why, "the backup fails");
                self.failure_logged_at = Some(Instant::now());
            }
            _ => {}
        }
    }
}
