//! The context of an `app` command: one application, the API of this machine's node, and a way to report progress.
//!
//! The command-line program implements [`Node`] and [`ProgressObserver`], and builds a [`Cluster`] from them. Its
//! methods are the requests and the waits that all commands share. They use these terms:
//!
//! - A *definition* describes how to run the application, and is stored on the replicated mount.
//! - The *approval* is the record in the Raft log of the one definition that root allows all machines to run.
//! - On each machine, the systemd service [`SERVICE`] makes a local *installation* of the approved definition, and
//!   starts a *guard*, which supervises the application's processes there, its *instance*.
//! - An *operation* is an addition, update, rollback or restore that is under way. It makes a *release* in the history.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;

use crate::definition::{Definition, Installation, SERVICE, Store};
use crate::dev_machine::DevMachine;
use crate::error::Error;
use litefs_py_api::requests::{
    Barrier, GetReleaseHistory, GetStatus, Json, ListApprovals, MoveApplication, MoveBody,
    StopApplication, Timeout, WithdrawApproval,
};
use litefs_py_api::{Client, Request};
use litefs_py_backup::Moment;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus, INSTALLATIONS_DIRECTORY};
use litefs_py_base::approvals::{Approval, Approvals};
use litefs_py_base::engine::{BackupRequest, SafetyLevel, Status};
use litefs_py_base::releases::{ReleaseHistory, ReleaseKind, ReleaseOutcome};
use litefs_py_base::root_ticket::RootTicket;
use litefs_py_config::Config;
use litefs_py_guard::error::failed;
use litefs_py_guard::{GuardError, Options, systemctl};
use litefs_py_restore::{Mount, Source};

/// The node on this machine, with its mount and its backup.
pub trait Node: Send + Sync {
    /// Returns a client of the node's API.
    fn client(&self) -> Result<Client, Error>;

    /// Describes the mount and its databases, once it shows all that is committed.
    fn mount(&self) -> Result<Mount, Error>;

    /// Brings the backup up to date.
    fn back_up(&self, request: &BackupRequest) -> Result<(), Error>;

    /// Waits until one target of the backup has all that is committed below this path, and returns that restore point.
    fn back_up_moment(&self, root: &Path) -> Result<Moment, Error>;

    /// Opens the backup target from which a restore to this time reads.
    fn backup_at(&self, at_ms: i64) -> Result<Source, Error>;

    /// Opens the first backup target for which `suits` holds. If there is none and one could not be read, that is the
    /// error.
    fn backup_that(
        &self,
        suits: &mut dyn FnMut(&Source) -> Result<bool, Error>,
    ) -> Result<Option<Source>, Error>;
}

impl dyn Node {
    /// Sends a request, and blocks until its answer.
    pub(crate) fn ask<R: Request<Answer: DeserializeOwned>>(
        &self,
        request: &R,
    ) -> Result<R::Answer, Error> {
        let client = self.client()?;
        Ok(block_on(async { Ok(client.send(request).await) })??)
    }
}

/// Shows the user how the work goes on.
pub trait ProgressObserver: Sync {
    /// Prints a line that stays.
    fn print_line(&self, line: &str);

    /// Replaces the status line. An empty text removes it.
    fn progress(&self, text: &str);

    /// Shows a step with the time that it has taken, until the result is dropped.
    fn step(&self, text: String) -> Box<dyn Send>;

    /// Reports the progress of a copy. Many threads call this at once.
    fn copying(&self, label: &str, done_bytes: u64, all_bytes: u64);

    /// Ends the process at once, whatever its other threads are doing.
    fn abort(&self, why: &str) -> !;
}

/// Runs asynchronous work of the crate `guard` on this thread.
pub fn block_on<T>(work: impl Future<Output = Result<T, GuardError>>) -> Result<T, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Ok(runtime.map_err(GuardError::system("start"))?.block_on(work)?)
}

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a machine may take to install a definition and start its guard.
pub const INSTALL_TIMEOUT: Duration = Duration::from_mins(1);

/// How long an update waits for the other machines to fetch the new images, before it stops the application.
const FETCH_TIMEOUT: Duration = Duration::from_mins(15);

/// How long an application may take to stop. A service may take 5 minutes for its open requests, and as long for its
/// stop.
pub const STOP_TIMEOUT: Duration = Duration::from_mins(11);

/// The cluster as a command about one application sees it, through the node on this machine.
pub struct Cluster<'a> {
    pub node: Arc<dyn Node>,
    pub observer: &'static dyn ProgressObserver,
    /// The node's configuration.
    pub config: Config,
    /// The name of the application.
    pub app_name: &'a str,
    /// This is set if the node belongs to a `dev` cluster, whose nodes share one machine and use no systemd.
    pub dev: Option<DevMachine>,
}

/// The messages about unplanned problems that put the application `name` at risk, or any application for `None`.
pub fn warnings<'a>(status: &'a Status, name: Option<&'a str>) -> impl Iterator<Item = &'a String> {
    let problems = status
        .safety
        .problems
        .iter()
        .filter(|it| it.level == SafetyLevel::AtRisk && !it.is_planned);
    let own = problems.filter(move |it| {
        it.application.as_deref().is_some_and(|its| name.is_none_or(|name| name == its))
    });
    own.map(|problem| &problem.text)
}

impl Cluster<'_> {
    pub fn installation(&self) -> Installation {
        match &self.dev {
            Some(dev) => Installation::without_service(&dev.installations, self.app_name),
            None => Installation::new(self.app_name),
        }
    }

    /// The directory of this machine's installations.
    pub fn installations(&self) -> &Path {
        self.dev.as_ref().map_or(INSTALLATIONS_DIRECTORY.as_ref(), |dev| &dev.installations)
    }

    /// Does `work`, and shows `step` meanwhile.
    pub(crate) fn with_step<T>(&self, step: &str, work: impl FnOnce() -> T) -> T {
        let _step = self.observer.step(step.to_owned());
        work()
    }

    /// A callback that reports the progress of a copy.
    pub(crate) fn copy_progress(&self) -> impl Fn(&str, u64, u64) + Sync + use<> {
        let observer = self.observer;
        move |label, done_bytes, all_bytes| observer.copying(label, done_bytes, all_bytes)
    }

    /// Tells the user where the log of this machine's [`SERVICE`] is.
    pub fn service_log(&self) -> String {
        match &self.dev {
            Some(dev) => dev.agent_log.display().to_string(),
            None => format!("journalctl --unit {SERVICE}"),
        }
    }

    pub fn store(&self) -> Store {
        Store::new(&self.config.mount.path, self.app_name)
    }

    pub fn status(&self) -> Result<Status, Error> {
        self.node.ask(&GetStatus {})
    }

    /// Records the `--app-version` in the `typed` options, if any, as the version that this machine has.
    pub fn record_app_version(&self, typed: &Options) -> Result<(), Error> {
        Ok(typed
            .app_version
            .iter()
            .try_for_each(|version| self.installation().record_app_version(version))?)
    }

    /// Waits until this node has applied all that is committed, and returns the index of the last such Raft log entry.
    pub fn barrier(&self) -> Result<u64, Error> {
        Ok(self.node.ask(&Barrier { timeout: Timeout::DEFAULT })?.index)
    }

    /// The application's status, or `None` if the cluster does not know it.
    pub fn application(&self) -> Result<Option<ApplicationStatus>, Error> {
        Ok(self.status()?.applications.into_iter().find(|one| one.name == self.app_name))
    }

    /// The present approvals of all applications. This fails without a quorum.
    pub fn approvals(&self) -> Result<Approvals, Error> {
        self.node.ask(&ListApprovals {})
    }

    pub fn approval(&self) -> Result<Option<Approval>, Error> {
        Ok(self.approvals()?.remove(self.app_name))
    }

    /// The application's approval, and the id of the definition that it names. Fails if there is no approved definition.
    pub fn approved_definition_id(&self) -> Result<(Approval, String), Error> {
        if let Some(approval) = self.approval()?
            && let Some(id) = approval.definition.clone()
        {
            return Ok((approval, id));
        }
        let why = format!(
            "{} was not added with litefs-py app add; litefs-py app list shows the applications",
            self.app_name
        );
        Err(Error::Missing(why))
    }

    /// Writes a ticket to the node's data directory. The node changes an approval only for a caller that can do so,
    /// because a definition runs as root on all machines.
    pub fn issue_ticket(&self) -> Result<RootTicket, Error> {
        let data_dir = &self.config.data_dir;
        Ok(RootTicket::issue(data_dir, rand::random()).map_err(failed("write to", data_dir))?)
    }

    /// Ends the approval, so that all machines remove the application.
    pub fn withdraw(&self, approval: &Approval) -> Result<(), Error> {
        let ticket = self.issue_ticket()?;
        let (name, revision) = (self.app_name.to_owned(), approval.revision);
        self.node
            .ask(&WithdrawApproval { name, revision, ticket: ticket.secret().to_owned() })
            .map(drop)
    }

    pub fn history(&self) -> Result<ReleaseHistory, Error> {
        self.node.ask(&GetReleaseHistory { name: self.app_name.to_owned() })
    }

    pub fn has_backup(&self) -> bool {
        !self.config.backup.targets.is_empty()
    }

    /// Waits for any other operation, and returns the approval with its definition. Fails if this machine cannot run
    /// applications.
    pub fn current_definition(&self) -> Result<(Approval, Definition), Error> {
        self.check_service()?;
        self.await_other_operation()?;
        let (approval, id) = self.approved_definition_id()?;
        self.barrier()?;
        Ok((approval, self.store().read(&id)?))
    }

    /// Waits until an earlier operation has ended or is stuck on an error, but for at most [`STOP_TIMEOUT`].
    pub(crate) fn await_other_operation(&self) -> Result<(), Error> {
        let began = Instant::now();
        while let Some(other) = self.history()?.operation.filter(|it| it.trouble.is_none()) {
            if began.elapsed() > STOP_TIMEOUT {
                break;
            }
            let (kind, seconds) = (other.kind.as_str(), began.elapsed().as_secs());
            self.observer.progress(&format!(
                "waiting for the {kind} from {} to end: {seconds} s",
                other.node
            ));
            std::thread::sleep(POLL_INTERVAL);
        }
        self.observer.progress("");
        Ok(())
    }

    /// Waits until each other machine that runs an instance has the images of the definition that is about to be
    /// deployed.
    pub fn await_images(&self) -> Result<(), Error> {
        let lacks_images = |one: &ApplicationStatus| {
            let fetched = one.operation.as_ref().map(|operation| &operation.fetched);
            one.all_instances().iter().any(|(node, instance)| {
                instance.epoch.is_some()
                    && *node != self.config.node.name
                    && fetched.is_some_and(|fetched| !fetched.contains(node))
            })
        };
        self.wait("the other machines' images", FETCH_TIMEOUT, |_, one| {
            !one.is_some_and(lacks_images)
        })
        .map(drop)
    }

    /// Moves another application to this machine.
    pub fn move_here(&self, other: &str) -> Result<(), Error> {
        let here = Some(self.config.node.name.clone());
        let body = Json(MoveBody { to: here.clone() });
        let moved = self.node.ask(&MoveApplication {
            name: other.to_owned(),
            timeout: Timeout::MAX,
            body,
        })?;
        if moved.is_some_and(|moved| moved.node == here) {
            return Ok(());
        }
        Err(Error::Unavailable(format!("{other} has not moved here; litefs-py app list says why")))
    }

    /// Stops the application, and returns once this node has applied all that it has written.
    pub fn stop(&self) -> Result<(), Error> {
        let _progress = self.observer.step(format!("waiting for {} to stop", self.app_name));
        let began = Instant::now();
        let request = StopApplication { name: self.app_name.to_owned(), timeout: Timeout::MAX };
        while self
            .node
            .ask(&request)?
            .is_some_and(|status| status.state != ApplicationState::Stopped)
        {
            if began.elapsed() < STOP_TIMEOUT {
                continue;
            }
            return Err(Error::TryAgain(format!("{} has not stopped in time", self.app_name)));
        }
        self.barrier().map(drop)
    }

    /// Whether the service that installs and runs applications is active on this machine.
    pub fn is_service_active(&self) -> bool {
        self.dev.is_some() || systemctl(&["is-active", "--quiet", SERVICE]).is_ok()
    }

    /// Fails if this machine could not run definitions.
    pub fn check_service(&self) -> Result<(), Error> {
        let why = if !self.config.data_dir.join("identity").exists() {
            format!(
                "the node's directory {} is not on this machine",
                self.config.data_dir.display()
            )
        } else if self.dev.is_none() && systemctl(&["cat", SERVICE]).is_err() {
            format!("this machine has no {SERVICE}; install the package, or use litefs-py run")
        } else {
            return Ok(());
        };
        Err(Error::Config(why))
    }

    /// Enables and starts [`SERVICE`] on this machine, unless it is active.
    pub fn enable_service(&self) -> Result<(), Error> {
        if self.is_service_active() {
            return Ok(());
        }
        let enabled = systemctl(&["enable", "--now", SERVICE]).map(drop);
        enabled.map_err(|error| Error::System(format!("cannot enable {SERVICE}: {error}")))
    }

    /// Polls the status until `is_wanted` holds for the cluster and the application. A timeout is no error: it returns
    /// the last status in both cases. `what` goes into the progress line.
    pub fn wait(
        &self,
        what: &str,
        timeout: Duration,
        mut is_wanted: impl FnMut(&Status, Option<&ApplicationStatus>) -> bool,
    ) -> Result<Status, Error> {
        let began = Instant::now();
        loop {
            let status = self.status()?;
            let application = status.applications.iter().find(|one| one.name == self.app_name);
            if is_wanted(&status, application) || began.elapsed() >= timeout {
                self.observer.progress("");
                return Ok(status);
            }
            self.observer.progress(&format!("waiting for {what}: {} s", began.elapsed().as_secs()));
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether this machine must not start a guard yet, because a new application has to work first on the machine
    /// where it was added. A guard stops this machine's own copy of the application for good.
    pub fn is_left_to_origin(&self, definition: &Definition) -> Result<bool, Error> {
        let history = self.history()?;
        let Some(added) = history.releases.last().filter(|it| it.kind == ReleaseKind::Add) else {
            return Ok(false);
        };
        if added.node == self.config.node.name {
            return Ok(false);
        } else if added.outcome != ReleaseOutcome::Failed || definition.is_plain() {
            return Ok(added.outcome == ReleaseOutcome::UnderWay);
        }
        let status = self.status()?;
        let runs = |one: &ApplicationStatus| {
            one.name == self.app_name && one.state == ApplicationState::Running
        };
        let has_origin = status.members.iter().any(|one| one.name == added.node && one.reachable);
        Ok(has_origin && !status.applications.iter().any(runs))
    }

    /// Waits until this machine stands by with the approved definition, so that a start that follows finds a guard.
    pub fn wait_for_guard(&self) -> Result<(), Error> {
        let stands_by = |one: &ApplicationStatus| one.guards.contains(&self.config.node.name);
        self.wait("the guard", INSTALL_TIMEOUT, |_, one| one.is_none_or(stands_by)).map(drop)
    }
}
