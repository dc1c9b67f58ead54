//! Keeps looking for what the cluster should know about this machine: an obstacle to a start, and gaps in the
//! application's protection.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::compose::RECORD_FILE;
use super::error::GuardError;
use super::gaps::databases_outside;
use super::health::first_in_use;
use super::heartbeat::{Heartbeat, one_line};
use super::payload::Payload;
use super::places::has_files;
use super::settings::Settings;
use litefs_py_base::applications::{GAPS_MAX, InstanceReport};

const INTERVAL: Duration = Duration::from_secs(10);

/// After a change of the instance, the next inspection comes this soon.
const DELAY_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// An application may take this long to write its first file.
const EMPTY_TIME_MAX: Duration = Duration::from_secs(30);

/// A container that had to be stopped is reported for this long, so that an alert fires.
const UNGUARDED_REPORT_TIME: Duration = Duration::from_mins(20);

pub struct Inspector<'a> {
    settings: &'a Arc<Settings>,
    payload: &'a Arc<Payload>,
    heartbeat: &'a Heartbeat,
    /// The epoch of the instance that is ready, and since when.
    ready: Option<(u64, Instant)>,
    /// They stay until the instance ends, because many programs open their database only for a request.
    databases: BTreeSet<PathBuf>,
    has_seen_files: bool,
    /// The services of the last unguarded containers, and when they were stopped.
    unguarded: Option<(String, Instant)>,
}

impl<'a> Inspector<'a> {
    pub fn new(
        settings: &'a Arc<Settings>,
        payload: &'a Arc<Payload>,
        heartbeat: &'a Heartbeat,
    ) -> Self {
        let (ready, databases, unguarded) = Default::default();
        Self { settings, payload, heartbeat, ready, databases, has_seen_files: false, unguarded }
    }

    pub async fn run(mut self) -> Infallible {
        let mut reports = self.heartbeat.report.subscribe();
        loop {
            let instance = reports.borrow().instance.clone();
            let obstacle = self.inspect_project().await.err();
            self.heartbeat.set_obstacle(obstacle.map(|why| why.to_string()));
            let gaps = self.find_gaps(&instance).await;
            self.report(gaps);
            let changed = async { reports.wait_for(|now| now.instance != instance).await.is_ok() };
            if timeout(INTERVAL, changed).await.is_ok() {
                sleep(DELAY_AFTER_CHANGE).await;
            }
        }
    }

    async fn inspect_project(&mut self) -> Result<(), GuardError> {
        let Some(project) = self.payload.project() else { return Ok(()) };
        let stopped = project.retire_unguarded(false).await?;
        if !stopped.is_empty() {
            self.unguarded = Some((stopped.join(", "), Instant::now()));
        }
        project.check(self.settings.data_of_own_images()).await.map(drop)
    }

    async fn find_gaps(&mut self, instance: &InstanceReport) -> Vec<String> {
        let mut gaps = Vec::new();
        self.unguarded.take_if(|(_, stopped)| stopped.elapsed() > UNGUARDED_REPORT_TIME);
        gaps.extend(self.unguarded.iter().map(|(services, _)| {
            format!("Compose has started {services} without the guard, which has stopped that; see what it wrote to the local disk")
        }));
        let survivor = *self.heartbeat.survivor.borrow();
        if let Some(port) = first_in_use(survivor.as_slice()).await {
            gaps.push(format!(
                "{port} still answers after the application was killed; stop what listens there"
            ));
        } else {
            self.heartbeat.survivor.send_modify(|now| _ = now.take_if(|it| Some(*it) == survivor));
        }
        let epoch = match instance {
            InstanceReport::Running { epoch, is_ready: true } => Some(*epoch),
            _ => None,
        };
        if self.ready.map(|(known, _)| known) != epoch {
            self.ready = epoch.map(|epoch| (epoch, Instant::now()));
            self.databases.clear();
        }
        let Some((_, ready_since)) = self.ready else { return gaps };
        let (settings, payload) = (Arc::clone(self.settings), Arc::clone(self.payload));
        let is_due = !self.has_seen_files && ready_since.elapsed() >= EMPTY_TIME_MAX;
        let look = move || {
            let is_empty =
                is_due && !has_files(&settings.data(), &[settings.data().join(RECORD_FILE)]);
            (databases_outside(&payload.processes(), &settings.mount, &payload.accepted), is_empty)
        };
        let (databases, is_empty) = spawn_blocking(look).await.unwrap_or_default();
        self.has_seen_files |= is_due && !is_empty;
        self.databases
            .extend(databases.into_iter().take(GAPS_MAX.saturating_sub(self.databases.len())));
        gaps.extend(self.databases.iter().map(|path| {
            format!("it writes the database {} outside its directory; move that there, or accept it with --local", path.display())
        }));
        gaps.extend(is_empty.then(|| {
            format!(
                "its directory {} stays empty; see where it keeps its data",
                self.settings.data().display()
            )
        }));
        gaps
    }

    fn report(&self, gaps: Vec<String>) {
        let gaps: Vec<_> = gaps.into_iter().take(GAPS_MAX).map(|gap| one_line(&gap)).collect();
        self.heartbeat.report.send_if_modified(|report| {
            for gap in gaps.iter().filter(|gap| !report.gaps.contains(gap)) {
                tracing::warn!("the application is not protected: {gap}");
            }
            std::mem::replace(&mut report.gaps, gaps.clone()) != gaps
        });
    }
}
