//! Watches the container of `litefs-py serve`, which runs a node and an application, and tells the node what is wrong
//! with it.
//!
//! Every two seconds, [`Monitor`] judges the application by its process and by its health URL, if it has one. It also
//! looks for files beneath the mount, and for members that the container's list of peers lacks. It writes the problems
//! into a file in memory that the node has inherited, and the node reports them with those of the cluster, for example
//! in `litefs-py status`.
//!
//! If the cluster replicates with LiteFS and this application is failing, the monitor also passes the role of primary,
//! the only node that can write, to a healthy member.

use std::convert::Infallible;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::application::Phase;
use super::migration::HANDOVER_TIMEOUT;
use crate::seed::host::LocalMachine;
use crate::{Exit, Failure, file_failure};
use litefs_py_base::engine::{MemberRole, ProblemKind, SafetyProblem, Status};
use litefs_py_config::{Config, EngineKind};
use litefs_py_guard::health::{Check, HealthSettings, HealthUrl, Probe};
use litefs_py_guard::{STEADY_TIME, is_mounted};
use litefs_py_node::{ContainerProblems, application_problem, is_application_problem};
use litefs_py_seed::exchange::Host;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
/// How many health checks in a row a working application has to fail before it counts as failing.
const FAILURES_MAX: u32 = 3;
/// How long the application may take to pass its first check.
const START_TIME_MAX: Duration = Duration::from_secs(60);

/// Whether the application works.
#[derive(Debug, Clone, PartialEq, Eq)]
enum ApplicationHealth {
    Starting,
    Working,
    /// The text completes the sentence "the application on NAME". A restarted application stays in this state until it
    /// works.
    Failing(String),
}

/// The checks of one container, with their results so far.
pub struct Monitor<'a> {
    /// This container, with its list of peers and the way to ask its node.
    local: &'a LocalMachine,
    engine: EngineKind,
    /// The health check, if `--health` has given a URL.
    health: Option<HealthSettings>,
    /// The directory beneath the mount, which was opened before anything was mounted on it. It is `None` if that was
    /// impossible.
    directory_beneath_mount: Option<File>,
    /// The file in memory from which the node reads the problems.
    pub problems: ContainerProblems,
    state: ApplicationHealth,
    /// How many health checks in a row have failed.
    failures: u32,
}

impl<'a> Monitor<'a> {
    /// Creates the monitor. Call this before the node starts, while the directory beneath its mount can still be opened.
    pub fn new(
        local: &'a LocalMachine,
        config: &Config,
        url: Option<HealthUrl>,
    ) -> Result<Self, Failure> {
        let health = url.map(|url| HealthSettings {
            probe: Probe::Url(url),
            interval: CHECK_INTERVAL,
            timeout: CHECK_TIMEOUT,
            failures_max: FAILURES_MAX,
        });
        let mount = &config.mount.path;
        // If a killed node has left its mount behind, the check fails, and the directory beneath cannot be opened.
        let directory_beneath_mount = match mount.try_exists() {
            Ok(false) => {
                std::fs::create_dir_all(mount)
                    .map_err(|error| file_failure("make", mount, &error))?;
                File::open(mount).ok()
            }
            Ok(true) if !is_mounted(mount) => File::open(mount).ok(),
            _ => None,
        };
        let problems = ContainerProblems::new(&[starting(local)]).map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot make a file in memory: {error}"))
        })?;
        let engine = config.engine;
        Ok(Self {
            local,
            engine,
            health,
            directory_beneath_mount,
            problems,
            state: ApplicationHealth::Starting,
            failures: 0,
        })
    }

    /// Runs the checks at an interval, and whenever the phase of the application's process changes. It never returns.
    pub async fn run(&mut self, mut phases: watch::Receiver<Phase>) -> Infallible {
        loop {
            let phase = *phases.borrow_and_update();
            self.update_state(phase).await;
            // The status is `None` if the node does not answer.
            let status =
                timeout(CHECK_TIMEOUT, self.local.status()).await.ok().and_then(Result::ok);
            let mut problems = Vec::from_iter(match &self.state {
                ApplicationHealth::Starting => Some(starting(self.local)),
                ApplicationHealth::Working => None,
                ApplicationHealth::Failing(what) => {
                    Some(application_problem(self.local.name(), what))
                }
            });
            problems.extend(self.hidden_files());
            problems.extend(status.as_ref().and_then(|status| self.unlisted_members(status)));
            // This fails while the node is reading the list. The next round then replaces it.
            let _ = self.problems.replace(&problems);
            if let (ApplicationHealth::Failing(_), EngineKind::Litefs, Some(status)) =
                (&self.state, self.engine, &status)
            {
                self.pass_on_primary_role(status).await;
            }
            tokio::select! {
                () = sleep(CHECK_INTERVAL) => {}
                Ok(()) = phases.changed() => {}
            }
        }
    }

    /// Updates the state of the application from the phase of its process.
    async fn update_state(&mut self, phase: Phase) {
        self.state = match phase {
            Phase::Preparing => ApplicationHealth::Starting,
            Phase::MigrationFailed { code } => ApplicationHealth::Failing(format!(
                "does not run, because its migration has ended with {code}"
            )),
            Phase::Exited { code } => ApplicationHealth::Failing(format!("has ended with {code}")),
            Phase::Running { since } => self.judge_process(since).await,
        };
    }

    /// Judges an application whose process has been running `since` then. Without a health URL, it works once the
    /// process has lasted for some seconds.
    async fn judge_process(&mut self, since: Instant) -> ApplicationHealth {
        let Some(health) = &self.health else {
            return if since.elapsed() >= STEADY_TIME {
                ApplicationHealth::Working
            } else {
                self.state.clone()
            };
        };
        // The other fields serve kinds of checks that `serve` does not have. A URL needs none of them.
        let check = Check {
            sources: None,
            health,
            app_addresses: &[],
            proxy_protocol: false,
            environment: &[],
        };
        let Err(error) = check.run().await else {
            self.failures = 0;
            return ApplicationHealth::Working;
        };
        self.failures = self.failures.saturating_add(1);
        let has_failed = match self.state {
            ApplicationHealth::Working => self.failures >= FAILURES_MAX,
            ApplicationHealth::Starting | ApplicationHealth::Failing(_) => {
                since.elapsed() >= START_TIME_MAX
            }
        };
        if has_failed {
            ApplicationHealth::Failing(format!("fails its health check: {error}"))
        } else {
            self.state.clone()
        }
    }

    /// Returns a problem if there are files in the directory beneath the mount. Docker does not see the mount, so
    /// `docker cp` writes into that directory, and reports success.
    fn hidden_files(&self) -> Option<SafetyProblem> {
        let directory = self.directory_beneath_mount.as_ref()?;
        let mut entries = rustix::fs::Dir::read_from(directory).ok()?.flatten();
        let entry = entries.find(|entry| ![c".", c".."].contains(&entry.file_name()))?;
        let name = self.local.name();
        let text = format!(
            "{name} has files beneath its mount, such as {:?}, which are neither visible nor replicated",
            entry.file_name()
        );
        // The user can reach the hidden directory only through this process's descriptor.
        let path = format!("/proc/{}/fd/{}/", std::process::id(), directory.as_raw_fd());
        let problem = SafetyProblem::new(ProblemKind::ApplicationUnprotected, name, text);
        Some(SafetyProblem { application: None, ..problem }.with_next_step(format!(
            "docker cp does not reach the mount: in that container, move them from {path} to /tmp, and copy them to the mount from there"
        )))
    }

    /// Returns a problem if the cluster has a member that is not among this container's peers. After the loss of its
    /// volume, this node would not ask that member whether the cluster exists, and could found a second one.
    fn unlisted_members(&self, status: &Status) -> Option<SafetyProblem> {
        let peers = &self.local.seed.machines;
        let unlisted = status
            .members
            .iter()
            .find(|member| peers.iter().all(|peer| peer.name != member.name))?;
        let name = self.local.name();
        let text = format!("the peers of {name} lack the member {}", unlisted.name);
        let problem =
            SafetyProblem::new(ProblemKind::SettingsDiffer, &format!("peers of {name}"), text);
        Some(
            problem.with_next_step(
                "start that container again with the whole list, or remove the member",
            ),
        )
    }

    /// Passes the role of LiteFS's primary to a voter whose application works, because the replicas forward their
    /// writes to the primary's application.
    async fn pass_on_primary_role(&self, status: &Status) {
        let has_problem = |name: &str| {
            let mut problems = status.safety.problems.iter();
            problems.any(|problem| {
                problem.subject == name
                    && (is_application_problem(problem)
                        || problem.kind == ProblemKind::MemberNotReady)
            })
        };
        let successor = status.members.iter().find(|member| {
            member.id != status.id
                && member.reachable
                && member.role != MemberRole::Learner
                && !has_problem(&member.name)
        });
        if let Some(successor) = successor {
            // It fails unless this node is the primary.
            let _ =
                timeout(HANDOVER_TIMEOUT, self.local.give_up_primary_role(Some(&successor.name)))
                    .await;
        }
    }
}

/// Returns the problem that stands for a starting application. It is marked as planned, since nothing has failed.
fn starting(local: &LocalMachine) -> SafetyProblem {
    SafetyProblem { is_planned: true, ..application_problem(local.name(), "is starting") }
}
