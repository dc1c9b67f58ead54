//! The waits that the `app` commands share. They are methods of [`AppContext`], which has one application's name, the
//! connection to this machine's `node`, and the `observer` that shows progress to the user. Its `barrier` waits until
//! that node has applied all that the cluster has committed, and its `history` has the application's operations.
//!
//! An application runs from a stored *definition*, once the cluster has recorded root's *approval* of it. Each machine
//! *installs* that definition, and starts a *guard*, the process that supervises the application there. An *operation*
//! is an addition, update, rollback or restore that is under way.
//!
//! Only [`AppContext::stop_application`] fails on a timeout. The others return, and leave it to the caller's next step
//! to find out what is missing.

use std::time::{Duration, Instant};

use super::AppContext;
use crate::definition::Definition;
use crate::error::Error;
use litefs_py_api::requests::{StopApplication, Timeout};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::approvals::Approval;
use litefs_py_base::engine::Status;
use litefs_py_base::releases::{ReleaseKind, ReleaseOutcome};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long a machine may take to install a definition and start its guard.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(1);

/// How long an update waits for the other machines to fetch the new images, before it stops the application.
const FETCH_TIMEOUT: Duration = Duration::from_mins(15);

/// How long an application may take to stop. A service may take 5 minutes for its open requests, and as long for its
/// stop.
pub const STOP_TIMEOUT: Duration = Duration::from_mins(11);

impl AppContext<'_> {
    /// Waits for any other operation, and returns the approval with its definition. Fails if this machine cannot run
    /// applications.
    pub fn await_current_definition(&self) -> Result<(Approval, Definition), Error> {
        self.check_service()?;
        self.await_other_operation()?;
        let (approval, id) = self.approved_definition_id()?;
        self.barrier()?;
        Ok((approval, self.definition_store().read(&id)?))
    }

    /// Waits until the application's present operation has ended, but for at most [`STOP_TIMEOUT`]. It does not wait for
    /// an operation with `trouble`, which has failed and cannot be undone at present.
    pub(crate) fn await_other_operation(&self) -> Result<(), Error> {
        let began = Instant::now();
        while let Some(other) =
            self.history()?.operation.filter(|operation| operation.trouble.is_none())
        {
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
        self.observer.clear_progress();
        Ok(())
    }

    /// During an update, waits until each other machine that runs the application has fetched the images of the new
    /// definition, or has tried to. A timeout is no error.
    pub fn await_images(&self) -> Result<(), Error> {
        let lacks_images = |application: &ApplicationStatus| {
            let Some(operation) = &application.operation else { return false };
            application.all_instances().iter().any(|(node, instance)| {
                // A machine has an epoch while it has the right to run the application.
                let is_running_there = instance.epoch.is_some();
                is_running_there
                    && *node != self.config.node.name
                    && !operation.fetched.contains(node)
            })
        };
        self.wait("the other machines' images", FETCH_TIMEOUT, |_, application| {
            !application.is_some_and(lacks_images)
        })
        .map(drop)
    }

    /// Stops the application, and returns once this node has applied all that it has written.
    pub fn stop_application(&self) -> Result<(), Error> {
        let _progress = self.observer.step(format!("waiting for {} to stop", self.app_name));
        let began = Instant::now();
        let request = StopApplication { name: self.app_name.to_owned(), timeout: Timeout::MAX };
        // The node holds each request until the application has stopped or a minute has passed, so this needs no sleep.
        while let Some(status) = self.node.ask(&request)?
            && status.state != ApplicationState::Stopped
        {
            if began.elapsed() >= STOP_TIMEOUT {
                return Err(Error::TryAgain(format!("{} has not stopped in time", self.app_name)));
            }
        }
        self.barrier().map(drop)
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
                self.observer.clear_progress();
                return Ok(status);
            }
            self.observer.progress(&format!("waiting for {what}: {} s", began.elapsed().as_secs()));
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether this machine has to wait with installing a newly added application, until that works on the *first
    /// machine*, where `app add` ran. This machine may run the same software outside the cluster, and installing stops
    /// that for good, which must not happen for an addition that is then undone.
    pub fn must_wait_for_first_machine(&self, definition: &Definition) -> Result<bool, Error> {
        let history = self.history()?;
        let last_release = history.releases.last();
        let Some(addition) = last_release.filter(|release| release.kind == ReleaseKind::Add) else {
            return Ok(false);
        };
        if addition.node == self.config.node.name {
            return Ok(false);
        }
        match addition.outcome {
            ReleaseOutcome::UnderWay => Ok(true),
            // It has failed its first health check, but stays added. Installing a command without replicated
            // directories (*places*) stops nothing here, so that need not wait.
            ReleaseOutcome::Failed if !definition.is_command_without_places() => {
                self.may_yet_run_on(&addition.node)
            }
            _ => Ok(false),
        }
    }

    /// Whether the application does not run yet, and the machine on which it was added is still up.
    fn may_yet_run_on(&self, first_machine: &str) -> Result<bool, Error> {
        let status = self.status()?;
        let is_running = status.applications.iter().any(|application| {
            application.name == self.app_name && application.state == ApplicationState::Running
        });
        let is_first_machine_up =
            status.members.iter().any(|member| member.name == first_machine && member.reachable);
        Ok(is_first_machine_up && !is_running)
    }

    /// Waits until this machine's guard has registered with the cluster, so that the application can be started here. It
    /// returns at once if the cluster does not know the application. A timeout is no error.
    pub fn await_guard(&self) -> Result<(), Error> {
        let has_guard_here =
            |application: &ApplicationStatus| application.guards.contains(&self.config.node.name);
        self.wait("the guard", INSTALL_TIMEOUT, |_, application| {
            application.is_none_or(has_guard_here)
        })
        .map(drop)
    }
}
