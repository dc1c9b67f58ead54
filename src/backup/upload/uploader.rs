//! The thread that sends what is new to one target, while this node leads.
//!
//! It begins a round every `backup.interval`, and gives each job a thread. A stop waits only briefly for these threads: a
//! target may hang, and the catalog keeps what they still do from doing harm.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};

use super::claim::ClaimContext;
use super::job::{Job, Route};
use super::tenure::Tenure;
use crate::cluster::{Cluster, Pause};
use crate::drill::Findings;
use crate::error::{BackupError, io_at};
use crate::layout::Drill;
use crate::storage::Target;
use litefs_py_base::engine::Naming;
use litefs_py_base::panics;
use litefs_py_config::{BackupSettings, BackupTarget};
use litefs_py_logic::cluster::Claim;

/// How many databases are sent at once. Those that only add to their line must all begin within one pause, so more of
/// them may run.
const JOBS_MAX: usize = 8;
const EXTENDING_JOBS_MAX: usize = 128;

/// A round waits at most this long for the jobs of the last one, since a database that is being sent misses the next
/// moment.
const ROUND_DELAY_MAX: Duration = Duration::from_secs(3);

/// The longest delay between two attempts to reach the target.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// The interval between rounds while nothing changes. They find the lines that have expired.
const IDLE_PERIOD: Duration = Duration::from_mins(1);

/// The interval between rounds while somebody waits for the backup.
const HURRY_PERIOD: Duration = Duration::from_millis(100);

/// How long the old leader waits for its jobs before it hands its lines over, and the new leader for that handover.
const LAST_JOBS_TIMEOUT: Duration = Duration::from_millis(500);
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(1);

/// How often a failure that lasts is logged.
const WARNING_PERIOD: Duration = Duration::from_mins(10);

/// How far the backup to one target is.
#[derive(Debug, Clone, Default)]
pub struct Progress {
    /// A restore finds everything up to this entry of the log.
    pub index: u64,
    /// Since when the target has lacked something.
    pub behind_since: Option<Instant>,
    pub failure: Option<String>,
    /// When the last round began whose jobs have all ended, or that failed.
    pub settled: Option<Instant>,
    /// When the last round began that has reached the target.
    pub confirmed: Option<Instant>,
    pub stored_ms: Option<i64>,
    pub restorable_from_ms: Option<i64>,
    pub claim: Option<Claim>,
    pub databases: usize,
    pub drill: Option<Drill>,
    pub proven_ms: Option<i64>,
}

enum Event {
    /// A job of the tenure with this claim has ended.
    Finished(Claim, Job, Result<(), BackupError>),
    Settings(BackupSettings),
    Hurry {
        takes_over: bool,
    },
    Drilled(String, u64, Findings),
    Naming(Naming, NamingAnswer),
    Stop,
}

type NamingAnswer = oneshot::Sender<Result<(), BackupError>>;

/// The thread ends when this is dropped.
pub struct Uploader {
    events: Sender<Event>,
    progress: watch::Receiver<Progress>,
}

impl Uploader {
    /// `scratch`: a directory for temporary files.
    pub fn start(
        cluster: Arc<dyn Cluster>,
        target: BackupTarget,
        settings: BackupSettings,
        scratch: PathBuf,
    ) -> Self {
        let (events, inbox) = channel();
        let now = Instant::now();
        let report =
            watch::Sender::new(Progress { behind_since: Some(now), ..Progress::default() });
        let worker = Worker {
            cluster,
            target,
            settings,
            scratch,
            events: events.clone(),
            report: report.clone(),
            tenure: None,
            context: ClaimContext::default(),
            jobs: 0,
            began: now,
            due: now,
            is_asked: true,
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

    pub fn progress(&self) -> watch::Receiver<Progress> {
        self.progress.clone()
    }

    pub fn set(&self, settings: BackupSettings) {
        self.send(Event::Settings(settings));
    }

    /// Begins a round at once. `takes_over`: also if the target belongs to another cluster or history.
    pub fn hurry(&self, takes_over: bool) -> watch::Receiver<Progress> {
        self.send(Event::Hurry { takes_over });
        self.progress()
    }

    /// Names the next complete moment, or forgets a name. Nothing happens once the receiver has been dropped.
    pub fn change_name(&self, naming: Naming) -> oneshot::Receiver<Result<(), BackupError>> {
        let (answer, answered) = oneshot::channel();
        self.send(Event::Naming(naming, answer));
        answered
    }

    pub fn note_drill(&self, node: String, index: u64, findings: Findings) {
        self.send(Event::Drilled(node, index, findings));
    }

    /// Ends the thread, which first hands its lines over. The result's channel closes when it has ended.
    pub fn stop(&self) -> watch::Receiver<Progress> {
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

struct Worker {
    cluster: Arc<dyn Cluster>,
    target: BackupTarget,
    settings: BackupSettings,
    scratch: PathBuf,
    events: Sender<Event>,
    report: watch::Sender<Progress>,
    tenure: Option<Tenure>,
    context: ClaimContext,
    /// How many jobs of rounds are running.
    jobs: usize,
    /// When the last round began, and when the next one does.
    began: Instant,
    due: Instant,
    /// The next round takes place even if the log has nothing new.
    is_asked: bool,
    /// Somebody waits until the target has this entry.
    awaited_index: u64,
    /// They wait for a complete moment.
    namings: Vec<(Naming, NamingAnswer)>,
    /// The target as a whole fails. No job begins meanwhile.
    failing_since: Option<Instant>,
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
            let is_delayed = !self.is_asked
                && self.began.elapsed() < ROUND_DELAY_MAX
                && self.tenure.as_ref().is_some_and(Tenure::is_round_running);
            if is_delayed {
                self.due = self.due.max(Instant::now() + HURRY_PERIOD);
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
                self.due = self.due.min(Instant::now() + HURRY_PERIOD);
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
        if let Some(Err(error)) = self.tenure.map(Tenure::hand_over) {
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
            && self.tenure.as_ref().is_none_or(|tenure| !tenure.is_sending(self.awaited_index))
    }

    /// Returns false when the thread must end.
    fn handle(&mut self, event: Event) -> bool {
        match event {
            Event::Stop => return false,
            Event::Finished(claim, job, outcome) => {
                if let Some(tenure) =
                    self.tenure.as_mut().filter(|now| now.catalog.summary.claim == claim)
                {
                    self.jobs -= usize::from(job.is_of_round());
                    tenure.finish(job, outcome);
                }
                return true;
            }
            Event::Settings(settings) => self.settings = settings,
            Event::Hurry { takes_over } => {
                self.context.takes_over = takes_over;
                self.awaited_index = self.cluster.index();
                self.tenure.iter_mut().for_each(Tenure::hurry);
            }
            Event::Naming(naming, answer) => self.namings.push((naming, answer)),
            Event::Drilled(node, index, findings) => {
                if let Some(tenure) = &mut self.tenure {
                    tenure.note_drill(node, index, findings);
                }
            }
        }
        self.due = Instant::now();
        self.is_asked = true;
        true
    }

    /// `had_jobs`: the last round has not ended.
    fn begin_round(&mut self, had_jobs: bool) -> Result<(), BackupError> {
        let now = Instant::now();
        self.due = now + self.settings.interval;
        let is_idle =
            self.failing_since.is_none() && self.tenure.as_ref().is_some_and(Tenure::is_idle);
        if is_idle && !had_jobs && !self.is_asked && now - self.began < IDLE_PERIOD {
            self.tenure.iter_mut().for_each(Tenure::skip_round);
            return Ok(());
        }
        self.began = now;
        self.is_asked = false;
        if !is_idle {
            self.report.send_modify(|progress| _ = progress.behind_since.get_or_insert(now));
        }
        let must_commit = had_jobs || self.failing_since.is_some();
        let tenure = match self.tenure.take() {
            Some(tenure) => tenure,
            None => self.claim()?,
        };
        self.tenure.insert(tenure).plan(&self.settings)?;
        if must_commit {
            self.commit(None)?;
        }
        let pause = self.tenure.as_mut().and_then(|tenure| tenure.take_moment(&self.settings));
        self.start_jobs(pause)
    }

    fn claim(&mut self) -> Result<Tenure, BackupError> {
        let cluster = Arc::clone(&self.cluster);
        let scratch = self.scratch.clone();
        let route = Route { cluster, scratch, target: Target::open(&self.target)? };
        let mut tenure = Tenure::begin(route, &mut self.context)?;
        // A leader that has died writes no handover.
        let deadline = Instant::now() + HANDOVER_TIMEOUT;
        while !tenure.accept_handover()? && Instant::now() < deadline {
            std::thread::sleep(HURRY_PERIOD);
        }
        Ok(tenure)
    }

    /// The round ends when no job is left.
    fn start_jobs(&mut self, pause: Option<Pause>) -> Result<(), BackupError> {
        while let Some(tenure) = &mut self.tenure
            && self.jobs < if tenure.extends_next() { EXTENDING_JOBS_MAX } else { JOBS_MAX }
            && let Some(mut job) = tenure.next_job(pause.as_ref())
        {
            let route = tenure.route.clone();
            let claim = tenure.catalog.summary.claim;
            let events = self.events.clone();
            let is_of_round = job.is_of_round();
            let started = spawn(move || {
                let outcome = job.run(&route);
                // Nobody listens after a stop.
                let _ = events.send(Event::Finished(claim, job, outcome));
            });
            // The tenure would wait for this job for ever.
            started.inspect_err(|_| {
                self.tenure = None;
                self.jobs = 0;
            })?;
            self.jobs += usize::from(is_of_round);
        }
        drop(pause);
        if self.jobs == 0 { self.commit(Some(self.began)) } else { Ok(()) }
    }

    /// `settled` is when the round began, if nothing of it is left to do.
    fn commit(&mut self, settled: Option<Instant>) -> Result<(), BackupError> {
        let Some(tenure) = &mut self.tenure else { return Ok(()) };
        let (index, behind_since) = tenure.commit()?;
        self.namings.retain(|(_, answer)| !answer.is_closed());
        if tenure.has_current_moment() {
            for (naming, answer) in self.namings.drain(..) {
                // Whoever asked may have given up just now.
                let _ = answer.send(tenure.change_name(&naming));
            }
        }
        self.failing_since = None;
        self.context.takes_over = false;
        let summary = &tenure.catalog.summary;
        let last = self.report.borrow().clone();
        let progress = Progress {
            index,
            // While nothing arrives, the backlog is as old as it was.
            behind_since: behind_since
                .map(|since| last.behind_since.filter(|_| index <= last.index).unwrap_or(since)),
            failure: tenure.failure().map(ToString::to_string),
            settled: settled.or(last.settled),
            confirmed: Some(self.began),
            stored_ms: summary.stored_ms,
            restorable_from_ms: tenure.catalog.restorable_from_ms(),
            claim: Some(summary.claim),
            databases: tenure.catalog.live().count(),
            drill: summary.drill.clone(),
            proven_ms: summary.proven_ms,
        };
        self.log(progress.failure.as_deref());
        self.report.send_replace(progress);
        Ok(())
    }

    fn fail(&mut self, error: &BackupError) {
        let now = Instant::now();
        let since = *self.failing_since.get_or_insert(now);
        self.due = now + (now - since).clamp(HURRY_PERIOD, RETRY_DELAY_MAX);
        if matches!(error, BackupError::Displaced { .. }) {
            self.jobs = 0;
            if self.tenure.take().is_some() {
                // The next claim finds out why.
                self.due = now + HURRY_PERIOD;
                return;
            }
        }
        self.context.takes_over = false;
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
