//! What the commands about definitions ask of the node on this machine.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::definition::{Definition, Installation, SERVICE, Store};
use crate::dev_machine::DevMachine;
use crate::error::Error;
use crate::node::{Node, Observer};
use litefs_py_api::requests::{
    Barrier, GetReleaseHistory, GetStatus, Json, ListApprovals, MoveApplication, MoveBody,
    StopApplication, Timeout, WithdrawApproval,
};
use litefs_py_base::applications::INSTALLATIONS_DIRECTORY;
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::approvals::{Approval, Approvals};
use litefs_py_base::engine::{SafetyLevel, Status};
use litefs_py_base::releases::{ReleaseHistory, ReleaseKind, ReleaseOutcome};
use litefs_py_base::root_ticket::RootTicket;
use litefs_py_config::Config;
use litefs_py_guard::error::failed;
use litefs_py_guard::{Options, systemctl};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Besides the application's own start, the machine has to install the definition.
pub const INSTALL_TIMEOUT: Duration = Duration::from_mins(1);

/// How long the stop waits for the other machines to fetch the new images.
const FETCH_TIMEOUT: Duration = Duration::from_mins(15);

/// A service may take 5 minutes for its open requests, and as long for its stop.
pub const STOP_TIMEOUT: Duration = Duration::from_mins(11);

/// One application, as the node on this machine sees it.
pub struct Cluster<'a> {
    pub node: Arc<dyn Node>,
    pub observer: &'static dyn Observer,
    pub config: Config,
    pub name: &'a str,
    /// It is set if the node belongs to a `dev` cluster, which has no systemd.
    pub dev: Option<DevMachine>,
}

/// What puts applications at risk, for one application or for all.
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
            Some(dev) => Installation::without_service(&dev.installations, self.name),
            None => Installation::new(self.name),
        }
    }

    /// The directory of this machine's installations.
    pub fn installations(&self) -> &Path {
        self.dev.as_ref().map_or(INSTALLATIONS_DIRECTORY.as_ref(), |dev| &dev.installations)
    }

    /// Does `work`, and shows `step` meanwhile.
    pub(crate) fn during<T>(&self, step: &str, work: impl FnOnce() -> T) -> T {
        let _step = self.observer.step(step.to_owned());
        work()
    }

    pub(crate) fn copy_progress(&self) -> impl Fn(&str, u64, u64) + Sync + use<> {
        let observer = self.observer;
        move |label, done_bytes, all_bytes| observer.copying(label, done_bytes, all_bytes)
    }

    /// Where to read why this machine does not follow a definition.
    pub fn service_log(&self) -> String {
        match &self.dev {
            Some(dev) => dev.agent_log.display().to_string(),
            None => format!("journalctl --unit {SERVICE}"),
        }
    }

    pub fn store(&self) -> Store {
        Store::new(&self.config.mount.path, self.name)
    }

    pub fn status(&self) -> Result<Status, Error> {
        self.node.ask(&GetStatus {})
    }

    /// An `--app-version` is that of the machine on which it was `typed`.
    pub fn state_version(&self, typed: &Options) -> Result<(), Error> {
        Ok(typed
            .app_version
            .iter()
            .try_for_each(|version| self.installation().state_version(version))?)
    }

    /// Waits until this node shows all that is committed, and returns the last entry of that.
    pub fn barrier(&self) -> Result<u64, Error> {
        Ok(self.node.ask(&Barrier { timeout: Timeout::DEFAULT })?.index)
    }

    pub fn application(&self) -> Result<Option<ApplicationStatus>, Error> {
        Ok(self.status()?.applications.into_iter().find(|one| one.name == self.name))
    }

    /// The present approvals. It fails without a quorum.
    pub fn approvals(&self) -> Result<Approvals, Error> {
        self.node.ask(&ListApprovals {})
    }

    pub fn approval(&self) -> Result<Option<Approval>, Error> {
        Ok(self.approvals()?.remove(self.name))
    }

    /// The approval to change, and the definition's id. Fails if the application has no definition.
    pub fn defined(&self) -> Result<(Approval, String), Error> {
        if let Some(approval) = self.approval()?
            && let Some(id) = approval.definition.clone()
        {
            return Ok((approval, id));
        }
        let why = format!(
            "{} was not added with litefs-py app add; litefs-py app list shows the applications",
            self.name
        );
        Err(Error::Missing(why))
    }

    /// Proves to the node that this process can write to its data directory (Rule 80).
    pub fn issue_ticket(&self) -> Result<RootTicket, Error> {
        let data_dir = &self.config.data_dir;
        Ok(RootTicket::issue(data_dir, rand::random()).map_err(failed("write to", data_dir))?)
    }

    /// Ends the approval, so that all machines remove the application.
    pub fn withdraw(&self, approval: &Approval) -> Result<(), Error> {
        let ticket = self.issue_ticket()?;
        let (name, revision) = (self.name.to_owned(), approval.revision);
        self.node
            .ask(&WithdrawApproval { name, revision, ticket: ticket.secret().to_owned() })
            .map(drop)
    }

    pub fn history(&self) -> Result<ReleaseHistory, Error> {
        self.node.ask(&GetReleaseHistory { name: self.name.to_owned() })
    }

    pub fn has_backup(&self) -> bool {
        !self.config.backup.targets.is_empty()
    }

    /// The approval with its definition, once no other operation is under way. Fails if this machine could not change it.
    pub fn present(&self) -> Result<(Approval, Definition), Error> {
        self.check_service()?;
        self.await_turn()?;
        let (approval, id) = self.defined()?;
        self.barrier()?;
        Ok((approval, self.store().read(&id)?))
    }

    /// Waits until an earlier operation has ended, or cannot end by itself.
    pub(crate) fn await_turn(&self) -> Result<(), Error> {
        let began = Instant::now();
        while let Some(other) = self.history()?.operation.filter(|it| it.trouble.is_none()) {
            if began.elapsed() > STOP_TIMEOUT {
                break;
            }
            let (kind, seconds) = (other.kind.word(), began.elapsed().as_secs());
            self.observer.progress(&format!(
                "waiting for the {kind} from {} to end: {seconds} s",
                other.node
            ));
            std::thread::sleep(POLL_INTERVAL);
        }
        self.observer.progress("");
        Ok(())
    }

    /// Waits until each machine that has an instance has the images of the offered definition.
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

    /// Returns when this node shows all that the application has written.
    pub fn stop(&self) -> Result<(), Error> {
        let _progress = self.observer.step(format!("waiting for {} to stop", self.name));
        let began = Instant::now();
        let request = StopApplication { name: self.name.to_owned(), timeout: Timeout::MAX };
        while self
            .node
            .ask(&request)?
            .is_some_and(|status| status.state != ApplicationState::Stopped)
        {
            if began.elapsed() < STOP_TIMEOUT {
                continue;
            }
            return Err(Error::TryAgain(format!("{} has not stopped in time", self.name)));
        }
        self.barrier().map(drop)
    }

    pub fn is_served_here(&self) -> bool {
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

    pub fn serve_here(&self) -> Result<(), Error> {
        if self.is_served_here() {
            return Ok(());
        }
        let enabled = systemctl(&["enable", "--now", SERVICE]).map(drop);
        enabled.map_err(|error| Error::System(format!("cannot enable {SERVICE}: {error}")))
    }

    /// Returns the last status, whether or not it is the wanted one.
    pub fn wait(
        &self,
        what: &str,
        timeout: Duration,
        mut is_wanted: impl FnMut(&Status, Option<&ApplicationStatus>) -> bool,
    ) -> Result<Status, Error> {
        let began = Instant::now();
        loop {
            let status = self.status()?;
            let application = status.applications.iter().find(|one| one.name == self.name);
            if is_wanted(&status, application) || began.elapsed() >= timeout {
                self.observer.progress("");
                return Ok(status);
            }
            self.observer.progress(&format!("waiting for {what}: {} s", began.elapsed().as_secs()));
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether this machine has to leave a new application to the one where it was added. It has to work there first,
    /// because a guard stops the machine's own copy for good.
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
            one.name == self.name && one.state == ApplicationState::Running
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
