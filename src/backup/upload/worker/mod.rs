//! The thread that keeps one backup *target* (a bucket or a directory) up to date while this node is the Raft leader.
//!
//! An [`UploadSession`] decides what is uploaded, [`RoundSchedule`] decides when, and [`StatusReporter`] tells the node.
//! [`Worker`] is the loop that drives them:
//!
//! 1. [`Worker::open_session`] *claims* the target's index, the *catalog*: it writes a token of this leader into it,
//!    which makes this leader the only writer.
//! 2. Every `backup.interval`, [`Worker::begin_round`] begins a *round*. The session records a restore point, called a
//!    *moment*, and queues a *job* for each database of which the target lacks something.
//! 3. [`Worker::advance_round`] runs each job on a thread of its own, which reports back with [`Event::Finished`]. A long
//!    job can outlast several rounds.
//! 4. [`Worker::record_progress`] writes the catalog and the moments, so that a restore finds what the jobs have
//!    uploaded. It runs when no job is left, and otherwise at the start of the next round.
//!
//! When the thread is stopped, [`Worker::hand_over`] leaves a note in the target for the next leader, the *handover*. It
//! waits only briefly for running jobs, because the target may hang. A job that outlives its leader does no harm,
//! because the next leader's claim replaces this one's.

mod schedule;
mod status;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};
use std::time::{Duration, Instant};

use tokio::sync::watch;

use self::schedule::RoundSchedule;
use self::status::{RoundState, StatusReporter};
use super::claim::ClaimState;
use super::job::UploadContext;
use super::session::UploadSession;
use super::uploader::{Event, HANDOVER_TIMEOUT, NamingAnswer, UploadProgress, spawn};
use crate::cluster::{Cluster, PauseGuard};
use crate::error::BackupError;
use crate::storage::Target;
use litefs_py_base::engine::Naming;
use litefs_py_config::{BackupSettings, BackupTarget};

/// How many jobs may run at once.
const JOBS_MAX: usize = 8;

/// The higher limit for jobs that only upload changes, and no full copy. They must all begin to read within the one
/// short pause of commits in which a moment is taken, so they cannot wait for each other.
const INCREMENTAL_JOBS_MAX: usize = 128;

/// How long a stopping thread waits for its running jobs before it writes the handover.
const LAST_JOBS_TIMEOUT: Duration = Duration::from_millis(500);

/// The state of the thread.
pub struct Worker {
    cluster: Arc<dyn Cluster>,
    target: BackupTarget,
    settings: BackupSettings,
    scratch: PathBuf,
    /// The sender of the thread's own inbox. Each job gets a clone, to report its end.
    events: Sender<Event>,
    status: StatusReporter,
    /// This is `None` until the catalog is claimed, and after another leader has taken it.
    session: Option<UploadSession>,
    /// What is remembered from one attempt to claim the catalog to the next.
    claim_state: ClaimState,
    /// How many jobs are running, whichever round has started them. The jobs for daily, weekly, monthly and named
    /// restore points are not counted, because they can take hours.
    running_jobs: usize,
    schedule: RoundSchedule,
    /// The entry of the Raft log that the last [`Event::BackUpNow`] waits for the target to have.
    awaited_index: u64,
    /// The unanswered requests to name a restore point or to forget a name. They wait until the target has a current
    /// moment of all databases.
    namings: Vec<(Naming, NamingAnswer)>,
    /// Since when the target as a whole has been failing. Meanwhile, no job begins between two rounds.
    target_failing_since: Option<Instant>,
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
        let status = StatusReporter::new(target.url.clone(), progress);
        Self {
            cluster,
            target,
            settings,
            scratch,
            events,
            status,
            session: None,
            claim_state: ClaimState::default(),
            running_jobs: 0,
            schedule: RoundSchedule::new(),
            awaited_index: 0,
            namings: Vec::new(),
            target_failing_since: None,
        }
    }

    /// Handles events and runs rounds until [`Event::Stop`].
    pub fn run(mut self, inbox: &Receiver<Event>) {
        loop {
            // Sleep until an event arrives or a round is due, and then handle all events that are waiting.
            let first_event = inbox.recv_timeout(self.schedule.until_due());
            // This also counts the jobs whose end is among those events: the target's catalog lacks their results too.
            let has_unrecorded_jobs = self.running_jobs > 0;
            for event in first_event.into_iter().chain(inbox.try_iter()) {
                let keeps_running = self.handle(event);
                if !keeps_running {
                    return self.hand_over(inbox);
                }
            }

            if self.session.as_ref().is_some_and(UploadSession::has_upload_of_latest_round) {
                self.schedule.postpone();
            }

            // Begin the next round, or continue the present one with the jobs that are still queued.
            let outcome = if self.schedule.is_due() {
                self.begin_round(has_unrecorded_jobs)
            } else if self.target_failing_since.is_none() {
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
                // An operator can allow this cluster to take the target from another one (`--take-over`). A later
                // request without that option does not withdraw the permission.
                self.claim_state.may_take_over |= takes_over;
                self.awaited_index = self.cluster.index();
                // Uploads that have failed are retried at once, without their back-off.
                if let Some(session) = &mut self.session {
                    session.expedite();
                }
            }
            Event::Naming(naming, answer) => self.namings.push((naming, answer)),
            // A test restore (a drill) has ended.
            Event::Drilled { node, index, findings } => {
                if let Some(session) = &mut self.session {
                    session.note_drill(node, index, findings);
                }
            }
        }
        self.schedule.request();
        true
    }

    /// Begins a round, or skips it if nothing has changed.
    fn begin_round(&mut self, has_unrecorded_jobs: bool) -> Result<(), BackupError> {
        let now = Instant::now();
        let is_idle = self.target_failing_since.is_none()
            && self.session.as_ref().is_some_and(UploadSession::is_idle);
        if is_idle && !has_unrecorded_jobs && self.schedule.may_skip(now) {
            self.schedule.skip(now, self.settings.interval);
            if let Some(session) = &mut self.session {
                session.skip_round();
            }
            return Ok(());
        }
        self.schedule.begin(now, self.settings.interval);
        if !is_idle {
            self.status.report_behind(now);
        }

        // Find out what the target lacks.
        let session = match self.session.take() {
            Some(session) => session,
            None => self.open_session()?,
        };
        self.session.insert(session).plan(&self.settings)?;
        // Record the results of earlier rounds. After a failure, this also tests whether the target works again.
        if has_unrecorded_jobs || self.target_failing_since.is_some() {
            self.record_progress(RoundState::Unfinished)?;
        }

        // Take the moment, for which the session may pause the cluster's commits, and upload its data.
        let pause = self.session.as_mut().and_then(|session| session.take_moment(&self.settings));
        self.advance_round(pause)
    }

    /// Claims the catalog, and waits briefly for the previous leader's handover.
    fn open_session(&mut self) -> Result<UploadSession, BackupError> {
        let cluster = Arc::clone(&self.cluster);
        let scratch = self.scratch.clone();
        let context = UploadContext { cluster, scratch, target: Target::open(&self.target)? };
        let mut session = UploadSession::begin(context, &mut self.claim_state)?;
        session.continue_from_last_leader(Instant::now() + HANDOVER_TIMEOUT)?;
        Ok(session)
    }

    /// Starts as many queued jobs as may run. If none is running afterwards, the round is finished, and is recorded.
    ///
    /// `pause` is a guard that holds back the applications' commits. Each upload gets a clone, and drops it when it has
    /// begun to read its database, so that all databases are read as of the same moment.
    fn advance_round(&mut self, pause: Option<PauseGuard>) -> Result<(), BackupError> {
        self.start_jobs(pause.as_ref())?;
        drop(pause);
        if self.running_jobs == 0 { self.record_progress(RoundState::Finished) } else { Ok(()) }
    }

    fn start_jobs(&mut self, pause: Option<&PauseGuard>) -> Result<(), BackupError> {
        while let Some(session) = &mut self.session
            && self.running_jobs < jobs_max(session)
            && let Some(mut job) = session.next_job(pause)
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
        Ok(())
    }

    /// Writes what the finished jobs have achieved to the catalog, answers the requests about names, and publishes the
    /// progress.
    fn record_progress(&mut self, round_state: RoundState) -> Result<(), BackupError> {
        let Some(session) = &mut self.session else { return Ok(()) };
        let coverage = session.write_catalog_and_moments()?;

        // Drop the cancelled requests about names. The others are carried out if the moment is complete.
        self.namings.retain(|(_, answer)| !answer.is_closed());
        if session.has_current_moment() {
            for (naming, answer) in self.namings.drain(..) {
                // Whoever asked may have given up just now.
                let _ = answer.send(session.name_or_forget_restore_point(&naming));
            }
        }

        // The target works. An operator's permission to take it over holds for one attempt, and is used up.
        self.target_failing_since = None;
        self.claim_state.may_take_over = false;
        self.status.report_round(session, coverage, self.schedule.latest_start(), round_state);
        Ok(())
    }

    /// Reports that the target as a whole has failed, and schedules the next attempt with back-off.
    fn fail(&mut self, error: &BackupError) {
        let now = Instant::now();
        let since = *self.target_failing_since.get_or_insert(now);
        self.schedule.back_off(since, now);
        if matches!(error, BackupError::Displaced { .. }) {
            // Another leader has written to the catalog, so this session and its jobs no longer count.
            self.running_jobs = 0;
            if self.session.take().is_some() {
                // Nothing is reported yet. The next round claims the catalog again, and fails with the exact reason if
                // this leader may not have it.
                self.schedule.retry_soon(now);
                return;
            }
        }
        self.claim_state.may_take_over = false;
        self.status.report_target_failure(error, since, self.schedule.latest_start());
    }

    /// Whether the next round should begin early, because somebody waits for the backup or for a name.
    ///
    /// An early round does not help while the backup fails, or while an upload that `awaited_index` needs still runs.
    fn is_round_awaited(&self) -> bool {
        if self.status.is_failing() {
            return false;
        }
        let is_index_awaited = self.status.complete_index() < self.awaited_index;
        let is_name_awaited = self.namings.iter().any(|(_, answer)| !answer.is_closed());
        let must_wait_for_upload =
            |session: &UploadSession| session.has_upload_needed_for(self.awaited_index);
        (is_index_awaited || is_name_awaited)
            && !self.session.as_ref().is_some_and(must_wait_for_upload)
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
}

/// How many jobs may be running once the session's next job has begun.
fn jobs_max(session: &UploadSession) -> usize {
    if session.is_next_upload_incremental() { INCREMENTAL_JOBS_MAX } else { JOBS_MAX }
}
