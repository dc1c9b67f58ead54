//! The context of an `app` command: one application, the API of this machine's node, and a way to report progress.
//!
//! The command-line program implements [`Node`] and [`ProgressObserver`], and builds an [`AppContext`] from them. Its
//! methods are the requests that all commands share, and the [`waits`].
//!
//! An application comes to run like this. A command stores a *definition*, which describes how to run it, on the
//! replicated mount. The Raft log records that root has *approved* this definition. On each machine, the systemd service
//! [`SERVICE`] then *installs* it in a local directory, and starts a *guard*, the process that supervises the
//! application there. Each addition, update, rollback or restore is an *operation* while it lasts, and a *release* in
//! the history.

mod waits;

pub use waits::STOP_TIMEOUT;

use std::path::Path;
use std::sync::Arc;

use serde::de::DeserializeOwned;

use crate::definition::{Installation, SERVICE, Store};
use crate::dev_machine::DevMachine;
use crate::error::Error;
use litefs_py_api::requests::{
    Barrier, GetReleaseHistory, GetStatus, Json, ListApprovals, MoveApplication, MoveBody, Timeout,
    WithdrawApproval,
};
use litefs_py_api::{Client, Request};
use litefs_py_backup::Moment;
use litefs_py_base::applications::{ApplicationStatus, INSTALLATIONS_DIRECTORY};
use litefs_py_base::approvals::{Approval, Approvals};
use litefs_py_base::engine::{BackupRequest, SafetyLevel, Status};
use litefs_py_base::releases::ReleaseHistory;
use litefs_py_base::root_ticket::RootTicket;
use litefs_py_config::Config;
use litefs_py_guard::error::failed;
use litefs_py_guard::{GuardError, Options, systemctl};
use litefs_py_restore::{Mount, Source};

/// The node on this machine, with its mount and its backup.
pub trait Node: Send + Sync {
    /// Returns a client of the node's API.
    fn client(&self) -> Result<Client, Error>;

    /// Waits until this node has applied all that is committed, and describes the mount and its databases.
    fn mount(&self) -> Result<Mount, Error>;

    /// Brings the backup up to date.
    fn back_up(&self, request: &BackupRequest) -> Result<(), Error>;

    /// Waits until one target of the backup (a bucket or a directory) has all that is committed below this path, and
    /// returns that state of the backup.
    fn back_up_moment(&self, root: &Path) -> Result<Moment, Error>;

    /// Opens the backup target from which a restore to this time reads.
    fn backup_at(&self, at_ms: i64) -> Result<Source, Error>;

    /// Opens the first backup target that `is_wanted` accepts. If none is accepted, it returns `None`, or the error of a
    /// target that could not be read.
    fn find_backup(
        &self,
        is_wanted: &mut dyn FnMut(&Source) -> Result<bool, Error>,
    ) -> Result<Option<Source>, Error>;
}

impl dyn Node {
    /// Sends a request, and blocks until its answer.
    pub(crate) fn ask<R: Request<Answer: DeserializeOwned>>(
        &self,
        request: &R,
    ) -> Result<R::Answer, Error> {
        let client = self.client()?;
        // The outer error is a failure to start the runtime, and the inner one is the request's.
        Ok(block_on(async { Ok(client.send(request).await) })??)
    }
}

/// Shows the user how the work goes on.
pub trait ProgressObserver: Sync {
    /// Prints a line that stays.
    fn print_line(&self, line: &str);

    /// Replaces the status line. An empty text removes it.
    fn progress(&self, text: &str);

    /// Removes the status line.
    fn clear_progress(&self) {
        self.progress("");
    }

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

/// One application, and the node on this machine through which a command reaches the cluster.
pub struct AppContext<'a> {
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
    let problems = status.safety.problems.iter();
    problems
        .filter(|problem| problem.level == SafetyLevel::AtRisk && !problem.is_planned)
        .filter(move |problem| match problem.application.as_deref() {
            Some(affected) => name.is_none_or(|name| name == affected),
            None => false,
        })
        .map(|problem| &problem.text)
}

impl AppContext<'_> {
    /// The application's local directory on this machine, which need not exist yet.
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
            // In a `dev` cluster, the *agent* process does the work of the service.
            Some(dev) => dev.agent_log.display().to_string(),
            None => format!("journalctl --unit {SERVICE}"),
        }
    }

    /// The directory on the mount that has the application's definitions.
    pub fn definition_store(&self) -> Store {
        Store::new(&self.config.mount.path, self.app_name)
    }

    pub fn status(&self) -> Result<Status, Error> {
        self.node.ask(&GetStatus {})
    }

    /// Records the `--app-version` that the user has `given`, if any, as the version that this machine has.
    pub fn record_app_version(&self, given: &Options) -> Result<(), Error> {
        if let Some(version) = &given.app_version {
            self.installation().record_app_version(version)?;
        }
        Ok(())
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

    /// The application's approval, or `None` if it has never had one. After a removal, it names no definition.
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

    /// Creates a *ticket*, a file with a secret name in the node's data directory. Sending that name proves to the node
    /// that the caller is root. The node demands this for changing an approval, because a definition runs as root on all
    /// machines.
    pub fn issue_ticket(&self) -> Result<RootTicket, Error> {
        let data_dir = &self.config.data_dir;
        Ok(RootTicket::issue(data_dir, rand::random()).map_err(failed("write to", data_dir))?)
    }

    /// Ends the approval, so that all machines remove the application.
    pub fn withdraw_approval(&self, approval: &Approval) -> Result<(), Error> {
        let ticket = self.issue_ticket()?;
        let (name, revision) = (self.app_name.to_owned(), approval.revision);
        self.node
            .ask(&WithdrawApproval { name, revision, ticket: ticket.secret().to_owned() })
            .map(drop)
    }

    /// The application's releases, and the operation that is in progress, if any.
    pub fn history(&self) -> Result<ReleaseHistory, Error> {
        self.node.ask(&GetReleaseHistory { name: self.app_name.to_owned() })
    }

    pub fn has_backup(&self) -> bool {
        !self.config.backup.targets.is_empty()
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

    /// Whether the service that installs and runs applications is active on this machine.
    pub fn is_service_active(&self) -> bool {
        self.dev.is_some() || systemctl(&["is-active", "--quiet", SERVICE]).is_ok()
    }

    /// Fails if this machine cannot run added applications, because it is not the node's machine, or lacks [`SERVICE`].
    pub fn check_service(&self) -> Result<(), Error> {
        // Every node keeps the file `identity` in its data directory.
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
}
