//! The thread that keeps one backup *target* (a bucket or a directory) up to date while this node is the Raft leader.
//!
//! An [`UploadSession`] decides what is uploaded. [`Worker`] has the timing, the threads and the reporting around it:
//!
//! 1. [`Worker::open_session`] *claims* the target's index, the *catalog*: it writes a token of this leader into it,
//!    which makes this leader the only writer.
//! 2. Every `backup.interval`, [`Worker::begin_round`] begins a *round*. The session records a restore point,
//!    and queues a *job* for each database of which the target lacks something.
//! 3. [`Worker::advance_round`] runs each job on a thread of its own, which reports back with [`Event::Finished`]. A long
//!    job can outlast several rounds.
//! 4. [`Worker::record_progress`] writes the catalog and the restore points, so that a restore finds what the jobs have
//!    uploaded. It then publishes an [`UploadProgress`].
//!
//! When the thread is stopped, [`Worker::hand_over`] leaves a note in the target for the next leader, the *handover*. It
//! waits only briefly for running jobs, because the target may hang. A job that outlives its leader does no harm,
//! because the next leader's claim replaces this one's.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use super::claim::ClaimState;
use super::job::UploadContext;
use super::session::UploadSession;
use super::uploader::{Event, HANDOVER_TIMEOUT, NamingAnswer, UploadProgress, spawn};
use crate::cluster::{Cluster, Pause};
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::engine::Naming;
use litefs_py_config::{BackupSettings, BackupTarget};

/// How many jobs may run at once.
const JOBS_MAX: usize = 8;

/// The higher limit for jobs that only upload changes, and no full copy. They must all begin to read within the one
/// short pause of commits in which a restore point is taken, so they cannot wait for each other.
const EXTENDING_JOBS_MAX: usize = 128;

/// A round is postponed while jobs of the previous round run, because a database that is still being uploaded would miss
/// the new restore point. It is postponed at most until this long after the previous round began.
const ROUND_DELAY_MAX: Duration = Duration::from_secs(3);

/// The longest delay between two attempts to reach the target.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The interval between rounds while nothing changes. Those rounds only remove what has expired from the backup.
const IDLE_PERIOD: Duration = Duration::from_mins(1);

/// The interval between rounds while somebody waits for the backup, and the shortest delay of a round.
const SHORT_PERIOD: Duration = Duration::from_millis(100);

/// How long a stopping thread waits for its running jobs before it writes the handover.
const LAST_JOBS_TIMEOUT: Duration = Duration::from_millis(500);

/// How often a failure that lasts is logged.
const WARNING_PERIOD: Duration = Duration::from_mins(10);

/// When the next round begins. That is `backup.interval` after the last one, unless one of these methods moves it.
struct RoundSchedule {
    latest_start: Instant,
    next_due: Instant,
    /// Whether an event has asked for the next round, which is then neither postponed nor skipped.
    is_requested: bool,
}

impl RoundSchedule {
    /// An event asks for a round at once.
    fn request(&mut self) {
        self.next_due = Instant::now();
        self.is_requested = true;
    }

    /// Gives the running jobs of the latest round some more time, up to [`ROUND_DELAY_MAX`].
    fn postpone(&mut self) {
        if !self.is_requested && self.latest_start.elapsed() < ROUND_DELAY_MAX {
            self.next_due = self.next_due.max(Instant::now() + SHORT_PERIOD);
        }
    }

    /// Somebody waits for the backup.
    fn bring_forward(&mut self) {
        self.next_due = self.next_due.min(Instant::now() + SHORT_PERIOD);
    }

    /// The target fails. The delay is as long as the failure has lasted so far, so it doubles with each attempt.
    fn back_off(&mut self, failing_since: Instant, now: Instant) {
        self.next_due = now + (now - failing_since).clamp(SHORT_PERIOD, RETRY_DELAY_MAX);
    }

    /// Whether a round that has no work may be left out.
    fn may_skip(&self, now: Instant) -> bool {
        !self.is_requested && now - self.latest_start < IDLE_PERIOD
    }
}

/// Whether the jobs of the latest round have all ended.
#[derive(Clone, Copy)]
enum RoundState {
    Unfinished,
    Finished,
}

/// The state of the thread.
pub struct Worker {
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
    /// How many jobs are running that a round waits for. The jobs for daily, weekly, monthly and named restore points are
    /// not counted, because they can take hours.
    running_round_jobs: usize,
    schedule: RoundSchedule,
    /// The entry of the Raft log that the last [`Event::BackUpNow`] waits for the target to have.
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
    pub fn new(
        cluster: Arc<dyn Cluster>,
        target: BackupTarget,
        settings: BackupSettings,
        scratch: PathBuf,
        events: Sender<Event>,
        progress: watch::Sender<UploadProgress>,
    ) -> Self {
        let now = Instant::now();
        Self {
            cluster,
            target,
            settings,
            scratch,
            events,
            progress,
            session: None,
            claim_state: ClaimState::default(),
            running_round_jobs: 0,
            schedule: RoundSchedule { latest_start: now, next_due: now, is_requested: true },
            awaited_index: 0,
            namings: Vec::new(),
            failing_since: None,
            failure_logged_at: None,
        }
    }

    /// Handles events and runs rounds until [`Event::Stop`].
    pub fn run(mut self, inbox: &Receiver<Event>) {
        loop {
            // Sleep until an event arrives or a round is due, and then handle all events that are waiting.
            let until_due = self.schedule.next_due.saturating_duration_since(Instant::now());
            let first_event = inbox.recv_timeout(until_due);
            let has_unrecorded_jobs = self.running_round_jobs > 0;
            for event in first_event.into_iter().chain(inbox.try_iter()) {
                let keeps_running = self.handle(event);
                if !keeps_running {
                    return self.hand_over(inbox);
                }
            }

            if self.session.as_ref().is_some_and(UploadSession::is_round_running) {
                self.schedule.postpone();
            }

            // Begin the next round, or continue the present one with the jobs that are still queued.
            let outcome = if Instant::now() >= self.schedule.next_due {
                self.begin_round(has_unrecorded_jobs)
            } else if self.failing_since.is_none() {
                self.advance_round(None)
            } else {
                Ok(())
            };
            if let Err(error) = outcome {
                self.fail(&error);
            }
            if self.is_round_awaited() {
                self.schedule.bring_forward();
            }
        }
    }

    /// Waits briefly for the running jobs, and then writes the handover for the next leader.
    fn hand_over(mut self, inbox: &Receiver<Event>) {
        let deadline = Instant::now() + LAST_JOBS_TIMEOUT;
        while self.running_round_jobs > 0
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
        let is_working = !self.is_failure_reported();
        let is_index_awaited = is_working && self.progress.borrow().index < self.awaited_index;
        let is_name_awaited =
            is_working && self.namings.iter().any(|(_, answer)| !answer.is_closed());
        (is_index_awaited || is_name_awaited)
            && self.session.as_ref().is_none_or(|session| !session.is_sending(self.awaited_index))
    }

    /// Whether the log last said that the backup fails, for the whole target or for one database.
    fn is_failure_reported(&self) -> bool {
        self.failure_logged_at.is_some()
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
                    self.running_round_jobs -= usize::from(job.belongs_to_round());
                    session.finish(job, outcome);
                }
                return true;
            }
            Event::Settings(settings) => self.settings = settings,
            Event::BackUpNow { takes_over } => {
                // Another request that arrives before the next round does not withdraw the permission.
                self.claim_state.may_take_over |= takes_over;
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
        self.schedule.request();
        true
    }

    /// Begins a round, or skips it if nothing has changed. `has_unrecorded_jobs` says that jobs were running when the
    /// thread woke up, so that the target's catalog may lack their results.
    fn begin_round(&mut self, has_unrecorded_jobs: bool) -> Result<(), BackupError> {
        let now = Instant::now();
        self.schedule.next_due = now + self.settings.interval;

        // Without work, a real round takes place only once in `IDLE_PERIOD`.
        let is_idle = self.failing_since.is_none()
            && self.session.as_ref().is_some_and(UploadSession::is_idle);
        if is_idle && !has_unrecorded_jobs && self.schedule.may_skip(now) {
            if let Some(session) = &mut self.session {
                session.skip_round();
            }
            return Ok(());
        }
        self.schedule.latest_start = now;
        self.schedule.is_requested = false;
        if !is_idle {
            self.progress.send_modify(|progress| _ = progress.behind_since.get_or_insert(now));
        }

        // Find out what the target lacks. The results of earlier rounds are recorded first. After a failure, that is also
        // what clears `failing_since`.
        let must_record = has_unrecorded_jobs || self.failing_since.is_some();
        let session = match self.session.take() {
            Some(session) => session,
            None => self.open_session()?,
        };
        self.session.insert(session).plan(&self.settings)?;
        if must_record {
            self.record_progress(RoundState::Unfinished)?;
        }

        // Record the restore point, for which the session may pause the cluster's commits, and upload its data.
        let pause = self.session.as_mut().and_then(|session| session.take_moment(&self.settings));
        self.advance_round(pause)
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

    /// Starts as many queued jobs as may run. If none is running afterwards, the round is finished, and is recorded.
    ///
    /// `pause` is a guard that holds back the applications' commits. Each upload gets a clone, and drops it when it has
    /// begun to read its database, so that all databases are read as of the same restore point.
    fn advance_round(&mut self, pause: Option<Pause>) -> Result<(), BackupError> {
        while let Some(session) = &mut self.session
            && let jobs_max = if session.extends_next() { EXTENDING_JOBS_MAX } else { JOBS_MAX }
            && self.running_round_jobs < jobs_max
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
                self.running_round_jobs = 0;
                return Err(error);
            }
            self.running_round_jobs += usize::from(belongs_to_round);
        }
        drop(pause);
        if self.running_round_jobs == 0 {
            self.record_progress(RoundState::Finished)
        } else {
            Ok(())
        }
    }

    /// Writes what the finished jobs have achieved to the catalog, answers the requests about names, and publishes the
    /// progress.
    fn record_progress(&mut self, round_state: RoundState) -> Result<(), BackupError> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let (index, behind_since) = session.write_catalog_and_moments()?;

        // Drop the cancelled requests about names. The others are carried out if the restore point is complete.
        self.namings.retain(|(_, answer)| !answer.is_closed());
        if session.has_current_moment() {
            for (naming, answer) in self.namings.drain(..) {
                // Whoever asked may have given up just now.
                let _ = answer.send(session.keep_or_forget(&naming));
            }
        }

        // The target works. An operator's permission to take it over holds for one attempt, and is used up.
        self.failing_since = None;
        self.claim_state.may_take_over = false;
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
            last_finished_round_start: match round_state {
                RoundState::Finished => Some(self.schedule.latest_start),
                RoundState::Unfinished => previous.last_finished_round_start,
            },
            last_recorded_round_start: Some(self.schedule.latest_start),
            stored_ms: summary.stored_ms,
            restorable_from_ms: session.catalog.restorable_from_ms(),
            claim: Some(summary.claim),
            databases: session.catalog.live().count(),
            drill: summary.drill.clone(),
            last_good_drill_ms: summary.last_good_drill_ms,
        };
        self.log_health(progress.failure.as_deref());
        self.progress.send_replace(progress);
        Ok(())
    }

    /// Reports that the target as a whole has failed, and schedules the next attempt with back-off.
    fn fail(&mut self, error: &BackupError) {
        let now = Instant::now();
        let since = *self.failing_since.get_or_insert(now);
        self.schedule.back_off(since, now);
        if matches!(error, BackupError::Displaced { .. }) {
            // Another leader has written to the catalog, so this session and its jobs no longer count.
            self.running_round_jobs = 0;
            if self.session.take().is_some() {
                // Nothing is reported yet. The next round claims the catalog again, and fails with the exact reason if
                // this leader may not have it.
                self.schedule.next_due = now + SHORT_PERIOD;
                return;
            }
        }
        self.claim_state.may_take_over = false;
        let why = error.to_string();
        self.log_health(Some(&why));
        self.progress.send_modify(|progress| {
            progress.behind_since.get_or_insert(since);
            progress.failure = Some(why);
            progress.last_finished_round_start = Some(self.schedule.latest_start);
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
