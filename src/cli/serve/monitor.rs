//! Checks the container of `litefs-py serve`, and tells the node what is wrong with it.

use std::convert::Infallible;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::application::Phase;
use super::migration::HANDOVER_TIMEOUT;
use crate::seed::host::OwnMachine;
use crate::{Exit, Failure, file_failure};
use litefs_py_base::engine::{MemberRole, ProblemKind, SafetyProblem, Status};
use litefs_py_config::{Config, EngineKind};
use litefs_py_guard::health::{Check, Health, HealthUrl, Probe};
use litefs_py_guard::{STEADY_TIME, is_mounted};
use litefs_py_node::{ContainerProblems, application_problem, is_application_problem};
use litefs_py_seed::exchange::Host;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const FAILURES_MAX: u32 = 3;
/// How long the application may take to pass its first check.
const START_TIME_MAX: Duration = Duration::from_secs(60);

/// Whether the application works.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Verdict {
    Starting,
    Working,
    /// The text completes "the application on NAME". It stays while a new attempt has not proven itself.
    Failing(String),
}

/// The checks of one container, with their results so far.
pub struct Monitor<'a> {
    own: &'a OwnMachine,
    engine: EngineKind,
    health: Option<Health>,
    /// The mount point, opened before anything was mounted on it.
    bare_directory: Option<File>,
    pub problems: ContainerProblems,
    verdict: Verdict,
    failures: u32,
}

impl<'a> Monitor<'a> {
    /// Call this before the node starts.
    pub fn new(
        own: &'a OwnMachine,
        config: &Config,
        url: Option<HealthUrl>,
    ) -> Result<Self, Failure> {
        let health = url.map(|url| Health {
            probe: Probe::Url(url),
            interval: CHECK_INTERVAL,
            timeout: CHECK_TIMEOUT,
            failures_max: FAILURES_MAX,
        });
        let mount = &config.mount.path;
        // The mount of a killed node cannot be opened, and neither can the directory beneath it.
        let bare_directory = match mount.try_exists() {
            Ok(false) => {
                std::fs::create_dir_all(mount)
                    .map_err(|error| file_failure("make", mount, &error))?;
                File::open(mount).ok()
            }
            Ok(true) if !is_mounted(mount) => File::open(mount).ok(),
            _ => None,
        };
        let problems = ContainerProblems::new(&[starting(own)]).map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot make a file in memory: {error}"))
        })?;
        let engine = config.engine;
        Ok(Self {
            own,
            engine,
            health,
            bare_directory,
            problems,
            verdict: Verdict::Starting,
            failures: 0,
        })
    }

    /// Checks at an interval, and whenever the phase changes.
    pub async fn run(&mut self, mut phases: watch::Receiver<Phase>) -> Infallible {
        loop {
            let phase = *phases.borrow_and_update();
            self.judge(phase).await;
            let status = timeout(CHECK_TIMEOUT, self.own.status()).await.ok().and_then(Result::ok);
            let mut problems = Vec::from_iter(match &self.verdict {
                Verdict::Starting => Some(starting(self.own)),
                Verdict::Working => None,
                Verdict::Failing(what) => Some(application_problem(self.own.name(), what)),
            });
            problems.extend(self.hidden_files());
            problems.extend(status.as_ref().and_then(|status| self.unlisted_members(status)));
            // If the node is reading the list, the next round replaces it.
            let _ = self.problems.replace(&problems);
            if let (Verdict::Failing(_), EngineKind::Litefs, Some(status)) =
                (&self.verdict, self.engine, &status)
            {
                self.pass_on_primary_role(status).await;
            }
            tokio::select! {
                () = sleep(CHECK_INTERVAL) => {}
                Ok(()) = phases.changed() => {}
            }
        }
    }

    async fn judge(&mut self, phase: Phase) {
        self.verdict = match phase {
            Phase::Preparing => Verdict::Starting,
            Phase::MigrationFailed { code } => Verdict::Failing(format!(
                "does not run, because its migration has ended with {code}"
            )),
            Phase::Exited { code } => Verdict::Failing(format!("has ended with {code}")),
            Phase::Running { since } => self.judge_process(since).await,
        };
    }

    async fn judge_process(&mut self, since: Instant) -> Verdict {
        let Some(health) = &self.health else {
            return if since.elapsed() >= STEADY_TIME {
                Verdict::Working
            } else {
                self.verdict.clone()
            };
        };
        let check =
            Check { checks: None, health, to: &[], proxy_protocol: false, environment: &[] };
        let Err(error) = check.run().await else {
            self.failures = 0;
            return Verdict::Working;
        };
        self.failures = self.failures.saturating_add(1);
        let has_failed = match self.verdict {
            Verdict::Working => self.failures >= FAILURES_MAX,
            Verdict::Starting | Verdict::Failing(_) => since.elapsed() >= START_TIME_MAX,
        };
        if has_failed {
            Verdict::Failing(format!("fails its health check: {error}"))
        } else {
            self.verdict.clone()
        }
    }

    /// Docker does not see the mount, so `docker cp` writes beneath it, and reports success.
    fn hidden_files(&self) -> Option<SafetyProblem> {
        let directory = self.bare_directory.as_ref()?;
        let mut entries = rustix::fs::Dir::read_from(directory).ok()?.flatten();
        let entry = entries.find(|entry| ![c".", c".."].contains(&entry.file_name()))?;
        let name = self.own.name();
        let text = format!(
            "{name} has files beneath its mount, such as {:?}, which are neither visible nor replicated",
            entry.file_name()
        );
        let path = format!("/proc/{}/fd/{}/", std::process::id(), directory.as_raw_fd());
        let problem = SafetyProblem::new(ProblemKind::ApplicationUnprotected, name, text);
        Some(SafetyProblem { application: None, ..problem }.with_next_step(format!(
            "docker cp does not reach the mount: in that container, move them from {path} to /tmp, and copy them to the mount from there"
        )))
    }

    /// Rule 83: after the loss of its volume, this node would not ask those members whether the cluster exists.
    fn unlisted_members(&self, status: &Status) -> Option<SafetyProblem> {
        let peers = &self.own.seed.machines;
        let unlisted =
            status.members.iter().find(|it| peers.iter().all(|peer| peer.name != it.name))?;
        let name = self.own.name();
        let text = format!("the peers of {name} lack the member {}", unlisted.name);
        let problem =
            SafetyProblem::new(ProblemKind::SettingsDiffer, &format!("peers of {name}"), text);
        Some(
            problem.with_next_step(
                "start that container again with the whole list, or remove the member",
            ),
        )
    }

    /// LiteFS's replicas forward their writes to the primary's application, so the role goes to one that works.
    async fn pass_on_primary_role(&self, status: &Status) {
        let has_problem = |name: &str| {
            let mut problems = status.safety.problems.iter();
            problems.any(|it| {
                it.subject == name
                    && (is_application_problem(it) || it.kind == ProblemKind::MemberNotReady)
            })
        };
        let successor = status.members.iter().find(|it| {
            it.id != status.id
                && it.reachable
                && it.role != MemberRole::Learner
                && !has_problem(&it.name)
        });
        if let Some(successor) = successor {
            // It fails unless this node is the primary.
            let _ = timeout(HANDOVER_TIMEOUT, self.own.give_up_primary_role(Some(&successor.name)))
                .await;
        }
    }
}

fn starting(own: &OwnMachine) -> SafetyProblem {
    SafetyProblem { is_planned: true, ..application_problem(own.name(), "is starting") }
}
