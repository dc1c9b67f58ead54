//! Rule 167: keeps looking for data that an instance has outside the mount, so that no planned move loses it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::process::geteuid;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::compose::layer::Layer;
use super::compose::{Project, Started};
use super::gaps::databases_outside;
use super::observation::Process;
use super::payload::Payload;
use super::settings::Settings;
use super::survey::Survey;
use super::systemd::Units;
use litefs_py_base::applications::GAPS_MAX;

/// The pause between two looks at the disk is at least this many times as long as a look, so many files cost little.
const PAUSE_FACTOR: u32 = 20;

/// What is reported about each path.
type Reports = BTreeMap<PathBuf, String>;

/// The findings about one instance.
pub struct LeftBehind {
    /// When the instance was first seen to be ready.
    ready: SystemTime,
    /// They stay until the instance ends, because many programs open their database only for a request.
    databases: Reports,
    directories: Reports,
    next_look: Instant,
}

/// Blocks.
fn in_containers(started: &Started, payload: &Payload, ready: SystemTime) -> Option<Reports> {
    let mut reports = Reports::new();
    for container in started.running() {
        for path in Layer::of(container).left_behind(&payload.accepted, ready).ok()? {
            let (name, directory) = (container.name(), path.display());
            let report = format!(
                "data grows in {directory} of the container {name}, which a failover loses; give --replicate or --local for that"
            );
            reports.insert(path, report);
        }
    }
    Some(reports)
}

/// Blocks.
fn on_machine(settings: &Settings, payload: &Payload) -> Reports {
    // A clone has directories of its own, and the user of a guard without root has many other programs.
    if settings.mode.origin().is_some() || settings.shares_machine || !geteuid().is_root() {
        return Reports::new();
    }
    let processes: Vec<_> = payload.processes().into_iter().filter_map(Process::of).collect();
    let caches = payload.units().map_or_default(Units::caches);
    let watched = settings.mode.adopted().map_or_default(|observed| observed.watched.clone());
    let paths = Survey::new(settings, payload, &processes, &[], &caches).left_behind(&watched);
    let describe = |path: PathBuf| {
        let report = format!(
            "it keeps files in {}, which a failover loses; give --replicate or --local for that",
            path.display()
        );
        (path, report)
    };
    paths.into_iter().map(describe).collect()
}

impl LeftBehind {
    pub fn new() -> Self {
        Self {
            ready: SystemTime::now(),
            databases: Reports::new(),
            directories: Reports::new(),
            next_look: Instant::now(),
        }
    }

    /// Returns each path with its report. While Docker does not answer, the last findings stay.
    pub async fn look(
        &mut self,
        settings: &Arc<Settings>,
        payload: &Arc<Payload>,
    ) -> Vec<(PathBuf, String)> {
        let (own_settings, own_payload) = (Arc::clone(settings), Arc::clone(payload));
        let open = move || {
            databases_outside(&own_payload.processes(), &own_settings.mount, &own_payload.accepted)
        };
        let open = spawn_blocking(open).await.unwrap_or_default();
        for path in open.into_iter().take(GAPS_MAX.saturating_sub(self.databases.len())) {
            let report = format!(
                "it writes the database {} outside its directory; move that there, or accept it with --local",
                path.display()
            );
            self.databases.insert(path, report);
        }
        if self.next_look <= Instant::now()
            && let Ok(started) =
                futures::future::OptionFuture::from(payload.project().map(Project::started))
                    .await
                    .transpose()
        {
            let (settings, payload, ready) =
                (Arc::clone(settings), Arc::clone(payload), self.ready);
            let look = move || match started {
                Some(started) => in_containers(&started, &payload, ready),
                None => Some(on_machine(&settings, &payload)),
            };
            let began = Instant::now();
            if let Ok(Some(directories)) = spawn_blocking(look).await {
                self.directories = directories;
            }
            self.next_look = Instant::now() + began.elapsed() * PAUSE_FACTOR;
        }
        let is_new =
            |(path, _): &(&PathBuf, &String)| !self.databases.keys().any(|it| it.starts_with(path));
        let all = self.databases.iter().chain(self.directories.iter().filter(is_new));
        all.map(|(path, report)| (path.clone(), report.clone())).take(GAPS_MAX).collect()
    }
}
