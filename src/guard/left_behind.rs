//! Keeps looking for data that a running application has outside the replicated mount, which a failover would leave
//! behind.
//!
//! The *guard*, the process that supervises the application, calls [`LeftBehind::search`] every few seconds while the
//! application is ready. It reports the paths to the Raft leader, which refuses a planned move while there are any. The
//! search finds open databases, files in the containers' writable layers, and files in the few local directories that a
//! service or a command can still write. Paths that the user has accepted with `--local` do not count.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use rustix::process::geteuid;
use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::compose::ProjectContainers;
use super::compose::layer::Layer;
use super::gaps::databases_outside;
use super::observation::Process;
use super::payload::Payload;
use super::settings::Settings;
use super::survey::Survey;
use super::systemd::Units;
use litefs_py_base::applications::REPORTED_TEXTS_MAX;

/// The pause after a search of the directories is at least this many times as long as that search has taken. So even a
/// search of many files takes only a small share of the time.
const PAUSE_FACTOR: u32 = 20;

/// The paths that were found, each with a sentence about it for the user.
type Findings = BTreeMap<PathBuf, String>;

/// The data outside the mount that has been found for one run of the application.
pub struct LeftBehind {
    /// When the application was first seen to be ready.
    ready_since: SystemTime,
    /// The databases that it has had open. They stay in the findings, because many programs open theirs only for a
    /// request.
    databases: Findings,
    /// The directories with other data, as of the last search.
    directories: Findings,
    /// The directories are not searched again before this time.
    next_directory_search: Instant,
}

/// Finds the directories with data in the writable layers of a project's containers. Returns `None` if a layer cannot
/// be read. This call blocks.
fn search_containers(
    containers: &ProjectContainers,
    payload: &Payload,
    ready_since: SystemTime,
) -> Option<Findings> {
    let mut findings = Findings::new();
    for container in containers.running() {
        // `ready_since` lets the layer ignore the files that each start writes anyway.
        for path in
            Layer::for_container(container).left_behind(&payload.local_paths, ready_since).ok()?
        {
            let (name, directory) = (container.name(), path.display());
            let sentence = format!(
                "data grows in {directory} of the container {name}, which a failover loses; give --replicate or --local for that"
            );
            findings.insert(path, sentence);
        }
    }
    Some(findings)
}

/// Finds the local directories in which a service or a command keeps data. This call blocks.
fn search_machine(settings: &Settings, payload: &Payload) -> Findings {
    // The search goes by the application's user. A clone for tests has private directories instead. In a `litefs-py dev`
    // cluster and without root, that user has many other programs, whose files would be found too.
    if settings.mode.is_clone() || settings.shares_machine || !geteuid().is_root() {
        return Findings::new();
    }
    let processes: Vec<_> = payload.processes().into_iter().filter_map(Process::from_pid).collect();
    let further_users = &[];
    // What the units declare as caches is no data.
    let caches = payload.units().map_or_default(Units::caches);
    // These directories were writable but had no files of the application when `litefs-py app add` took it over.
    let watched = settings.mode.adopted().map_or_default(|observed| observed.watched.clone());
    let paths =
        Survey::new(settings, payload, &processes, further_users, &caches).left_behind(&watched);
    let describe = |path: PathBuf| {
        let sentence = format!(
            "it keeps files in {}, which a failover loses; give --replicate or --local for that",
            path.display()
        );
        (path, sentence)
    };
    paths.into_iter().map(describe).collect()
}

impl LeftBehind {
    /// Begins with no findings. Call it when the application has become ready.
    pub fn new() -> Self {
        Self {
            ready_since: SystemTime::now(),
            databases: Findings::new(),
            directories: Findings::new(),
            next_directory_search: Instant::now(),
        }
    }

    /// Updates the findings, and returns each path with its sentence, up to the [`REPORTED_TEXTS_MAX`] warnings of one report.
    /// `payload` is the command, the systemd units or the Compose project.
    pub async fn search(
        &mut self,
        settings: &Arc<Settings>,
        payload: &Arc<Payload>,
    ) -> Vec<(PathBuf, String)> {
        self.add_open_databases(Arc::clone(settings), Arc::clone(payload)).await;
        if self.next_directory_search <= Instant::now() {
            self.search_directories(settings, payload).await;
        }
        // A directory is not reported if a database in it is.
        let has_no_database = |(directory, _): &(&PathBuf, &String)| {
            !self.databases.keys().any(|database| database.starts_with(directory))
        };
        let findings = self.databases.iter().chain(self.directories.iter().filter(has_no_database));
        findings
            .map(|(path, sentence)| (path.clone(), sentence.clone()))
            .take(REPORTED_TEXTS_MAX)
            .collect()
    }

    /// Adds the databases outside the mount that the application has open for writing now.
    async fn add_open_databases(&mut self, settings: Arc<Settings>, payload: Arc<Payload>) {
        let find_databases =
            move || databases_outside(&payload.processes(), &settings.mount, &payload.local_paths);
        let databases = spawn_blocking(find_databases).await.unwrap_or_default();
        for path in
            databases.into_iter().take(REPORTED_TEXTS_MAX.saturating_sub(self.databases.len()))
        {
            let sentence = format!(
                "it writes the database {} outside its directory; move that there, or accept it with --local",
                path.display()
            );
            self.databases.insert(path, sentence);
        }
    }

    /// Replaces the findings about directories. If Docker does not answer, or the search fails, the last findings stay.
    async fn search_directories(&mut self, settings: &Arc<Settings>, payload: &Arc<Payload>) {
        let containers = match payload.project() {
            Some(project) => {
                let Ok(containers) = project.all_containers().await else { return };
                Some(containers)
            }
            None => None,
        };
        let (settings, payload, ready_since) =
            (Arc::clone(settings), Arc::clone(payload), self.ready_since);
        let search = move || match containers {
            Some(containers) => search_containers(&containers, &payload, ready_since),
            None => Some(search_machine(&settings, &payload)),
        };
        let began = Instant::now();
        if let Ok(Some(directories)) = spawn_blocking(search).await {
            self.directories = directories;
        }
        self.next_directory_search = Instant::now() + began.elapsed() * PAUSE_FACTOR;
    }
}
