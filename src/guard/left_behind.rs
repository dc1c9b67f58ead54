//! Keeps looking for data that a running application has outside the replicated mount, which a failover would leave
//! behind.
//!
//! The guard's inspector calls [`LeftBehind::look`] every few seconds while the application is ready, and reports the
//! paths to the leader, which refuses a planned move while there are any. It looks for open databases, for files in the
//! containers' writable layers, and for files in the few local directories that a service or a command can still write.
//! Paths that the user has accepted with `--local` do not count.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::process::geteuid;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::compose::layer::Layer;
use super::compose::{Project, ProjectContainers};
use super::gaps::databases_outside;
use super::observation::Process;
use super::payload::Payload;
use super::settings::Settings;
use super::survey::Survey;
use super::systemd::Units;
use litefs_py_base::applications::GAPS_MAX;

/// The pause between two looks at the disk is at least this many times as long as a look, so many files cost little.
const PAUSE_FACTOR: u32 = 20;

/// The sentence for the user about each path.
type Reports = BTreeMap<PathBuf, String>;

/// The data outside the mount that has been found for one run of the application.
pub struct LeftBehind {
    /// When the application was first seen to be ready.
    ready: SystemTime,
    /// The databases that it has had open. They stay in the findings, because many programs open theirs only for a
    /// request.
    databases: Reports,
    /// The directories with other data, as of the last search.
    directories: Reports,
    /// The directories are not searched again before this time.
    next_look: Instant,
}

/// Finds the directories with data in the writable layers of a project's containers. Returns `None` if a layer cannot
/// be read. This call blocks.
fn in_containers(
    started: &ProjectContainers,
    payload: &Payload,
    ready: SystemTime,
) -> Option<Reports> {
    let mut reports = Reports::new();
    for container in started.running() {
        for path in Layer::for_container(container).left_behind(&payload.accepted, ready).ok()? {
            let (name, directory) = (container.name(), path.display());
            let report = format!(
                "data grows in {directory} of the container {name}, which a failover loses; give --replicate or --local for that"
            );
            reports.insert(path, report);
        }
    }
    Some(reports)
}

/// Finds the local directories in which a service or a command keeps data. This call blocks.
fn on_machine(settings: &Settings, payload: &Payload) -> Reports {
    // A test clone has directories of its own, and the user of a guard without root has many other programs.
    if settings.mode.origin().is_some() || settings.shares_machine || !geteuid().is_root() {
        return Reports::new();
    }
    let processes: Vec<_> = payload.processes().into_iter().filter_map(Process::from_pid).collect();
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
    /// Begins with no findings. Call it when the application has become ready.
    pub fn new() -> Self {
        Self {
            ready: SystemTime::now(),
            databases: Reports::new(),
            directories: Reports::new(),
            next_look: Instant::now(),
        }
    }

    /// Updates the findings, and returns each path with its sentence. While Docker does not answer, the last findings
    /// stay.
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
        // `started` has the containers of a Compose project, and is `None` for other applications.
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
