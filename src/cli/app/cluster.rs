//! What the commands about definitions ask of the node on this machine.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::application_control::{STOP_TIMEOUT, WAIT, request};
use crate::operation::{self, Operation};
use crate::output::show_progress;
use crate::progress::Progress;
use crate::target::Target;
use crate::{Exit, Failure, block_on, dev, file_failure};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::approvals::{self, Approval, Approvals};
use litefs_py_base::config::Config;
use litefs_py_base::engine::{SafetyLevel, Status};
use litefs_py_base::exec_ticket::ExecTicket;
use litefs_py_base::releases::{Offer, ReleaseHistory, ReleaseKind, ReleaseOutcome};
use litefs_py_guard::definition::{Definition, Installation, SERVICE, Store};
use litefs_py_guard::{Options, one_line, systemctl};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Besides the application's own start, the machine has to install the definition.
pub const INSTALL_TIMEOUT: Duration = Duration::from_mins(1);

/// How long the stop waits for the active machine to fetch the new images.
const FETCH_TIMEOUT: Duration = Duration::from_mins(15);

pub struct Cluster<'a> {
    pub target: &'a Target,
    pub config: Config,
    pub name: &'a str,
    /// It is set if the node belongs to a `dev` cluster, which then runs the guards in the place of systemd.
    pub dev: Option<dev::Machine>,
}

/// What puts applications at risk, for one application or for all.
pub fn warnings<'a>(status: &'a Status, name: Option<&'a str>) -> impl Iterator<Item = &'a String> {
    let problems = status.safety.problems.iter().filter(|it| it.level == SafetyLevel::AtRisk);
    let own = problems.filter(move |it| {
        it.application.as_deref().is_some_and(|its| name.is_none_or(|name| name == its))
    });
    own.map(|problem| &problem.text)
}

impl<'a> Cluster<'a> {
    /// Rule 80: a definition needs root on a member, or the user who runs a `dev` cluster, so that nobody else can run
    /// code on all machines.
    pub fn open(target: &'a Target, name: &'a str) -> Result<Self, Failure> {
        let refuse = |advice: &str| {
            let why = "only root on the machine of a node can do this, because the application runs as root on all machines";
            Err(Failure::new(Exit::NoPermission, format!("{why}; {advice}")))
        };
        if target.api.is_some() {
            return refuse("run it there, without --api");
        }
        let config = target.running_config();
        let dev = config.as_ref().ok().and_then(dev::Machine::of);
        if let Some(dev) = &dev {
            dev.check_user()?;
        } else if target.dir.is_none() && !rustix::process::geteuid().is_root() {
            return refuse("use sudo, or name a dev cluster with --dir");
        }
        Ok(Self { target, config: config?, name, dev })
    }

    pub fn installation(&self) -> Installation {
        dev::installation(&self.config, self.name)
    }

    /// Where to read why this machine does not follow a definition.
    pub fn service_log(&self) -> String {
        if self.dev.is_some() {
            "the output of litefs-py dev".to_owned()
        } else {
            format!("journalctl --unit {SERVICE}")
        }
    }

    pub fn store(&self) -> Store {
        Store::new(&self.config.mount.path, self.name)
    }

    pub fn status(&self) -> Result<Status, Failure> {
        block_on(async { self.target.client().await?.get("/cluster").await })
    }

    /// An `--app-version` is that of the machine on which it was `typed`.
    pub fn state_version(&self, typed: &Options) -> Result<(), Failure> {
        Ok(typed
            .app_version
            .iter()
            .try_for_each(|version| self.installation().state_version(version))?)
    }

    pub fn barrier(&self) -> Result<(), Failure> {
        block_on(async { self.target.client().await?.post::<Value>("/barrier", None).await })
            .map(drop)
    }

    pub fn application(&self) -> Result<Option<ApplicationStatus>, Failure> {
        Ok(self.status()?.applications.into_iter().find(|one| one.name == self.name))
    }

    /// Also makes the node take what root has handed in. It fails without a quorum.
    pub fn approvals(&self) -> Result<Approvals, Failure> {
        block_on(async { self.target.client().await?.get("/approvals").await })
    }

    pub fn approval(&self) -> Result<Option<Approval>, Failure> {
        Ok(self.approvals()?.remove(self.name))
    }

    /// The approval to change, and the definition's id. Fails if the application has no definition.
    pub fn defined(&self) -> Result<(Approval, String), Failure> {
        if let Some(approval) = self.approval()?
            && let Some(id) = approval.definition.clone()
        {
            return Ok((approval, id));
        }
        let why = format!(
            "{} was not added with litefs-py app add; litefs-py app list shows the applications",
            self.name
        );
        Err(Failure::new(Exit::NoInput, why))
    }

    /// Rule 80: root writes the approval into the node's data directory, and the node proposes it. So access to the API
    /// is not enough to run code as root.
    pub fn approve(
        &self,
        last: Option<&Approval>,
        definition: Option<&str>,
    ) -> Result<Approval, Failure> {
        let revision = last.map_or(1, |last| last.revision + 1);
        let approval = Approval { revision, definition: definition.map(str::to_owned) };
        let data_dir = &self.config.data_dir;
        let request = approvals::Request { name: self.name.to_owned(), approval: approval.clone() };
        let _handed_in = request
            .hand_in(data_dir)
            .map_err(|error| file_failure("write to", data_dir, &error))?;
        if self.approval()?.as_ref() == Some(&approval) {
            return Ok(approval);
        }
        let why = format!(
            "{} was changed elsewhere at the same time, or the cluster had no quorum; try again",
            self.name
        );
        Err(Failure::new(Exit::TryAgain, why))
    }

    pub fn history(&self) -> Result<ReleaseHistory, Failure> {
        operation::history(self.target, self.name)
    }

    pub fn has_backup(&self) -> bool {
        !self.config.backup.targets.is_empty()
    }

    /// The approval with its definition, once no other operation is under way. Fails if this machine could not change it.
    pub fn present(&self) -> Result<(Approval, Definition), Failure> {
        self.check_service()?;
        operation::await_turn(self.target, self.name)?;
        let (approval, id) = self.defined()?;
        self.barrier()?;
        Ok((approval, self.store().read(&id)?))
    }

    /// Gives an operation the stored definition that is to replace the `present` one.
    pub fn offer(
        &self,
        operation: &Operation,
        (id, definition): (&str, &Definition),
        present: Option<&Definition>,
    ) -> Result<(), Failure> {
        let data_dir = &self.config.data_dir;
        let ticket = ExecTicket::issue(data_dir, rand::random())
            .map_err(|error| file_failure("write to", data_dir, &error))?;
        let offer = Offer {
            definition: id.to_owned(),
            software: one_line(&definition.software()),
            changes_software: present.is_none_or(|it| definition.has_other_software_than(it)),
        };
        operation.offer(offer, &ticket)
    }

    /// Waits until the active machine has the images of the offered definition.
    pub fn await_images(&self) -> Result<(), Failure> {
        let lacks_images = |one: &ApplicationStatus| {
            let active = one.node.as_ref().filter(|node| **node != self.config.node.name);
            active.zip(one.operation.as_ref()).is_some_and(|(node, it)| !it.fetched.contains(node))
        };
        self.wait("the active machine's images", FETCH_TIMEOUT, |_, one| {
            !one.is_some_and(lacks_images)
        })
        .map(drop)
    }

    /// Moves another application to this machine.
    pub fn move_here(&self, other: &str) -> Result<(), Failure> {
        let body = serde_json::json!({ "to": self.config.node.name });
        let moved = block_on(request(self.target, other, "move", Some(&body), WAIT))?;
        if moved.node.as_ref() == Some(&self.config.node.name) {
            return Ok(());
        }
        Err(Failure::new(
            Exit::Unavailable,
            format!("{other} has not moved here; litefs-py app list says why"),
        ))
    }

    /// Returns when this node shows all that the application has written.
    pub fn stop(&self) -> Result<(), Failure> {
        let _progress = Progress::start(format!("waiting for {} to stop", self.name));
        let began = Instant::now();
        while block_on(request(self.target, self.name, "stop", None, WAIT))?.state
            != ApplicationState::Stopped
        {
            if began.elapsed() < STOP_TIMEOUT {
                continue;
            }
            return Err(Failure::new(
                Exit::TryAgain,
                format!("{} has not stopped in time", self.name),
            ));
        }
        self.barrier()
    }

    pub fn is_served_here(&self) -> bool {
        self.dev.is_some() || systemctl(&["is-active", "--quiet", SERVICE]).is_ok()
    }

    /// Fails if this machine could not run definitions.
    pub fn check_service(&self) -> Result<(), Failure> {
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
        Err(Failure::new(Exit::Config, why))
    }

    pub fn serve_here(&self) -> Result<(), Failure> {
        if self.is_served_here() {
            return Ok(());
        }
        let enabled = systemctl(&["enable", "--now", SERVICE]).map(drop);
        enabled.map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot enable {SERVICE}: {error}"))
        })
    }

    /// Returns the last status, whether or not it is the wanted one.
    pub fn wait(
        &self,
        what: &str,
        timeout: Duration,
        mut is_wanted: impl FnMut(&Status, Option<&ApplicationStatus>) -> bool,
    ) -> Result<Status, Failure> {
        let began = Instant::now();
        loop {
            let status = self.status()?;
            let application = status.applications.iter().find(|one| one.name == self.name);
            if is_wanted(&status, application) || began.elapsed() >= timeout {
                show_progress("");
                return Ok(status);
            }
            show_progress(&format!("waiting for {what}: {} s", began.elapsed().as_secs()));
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Whether this machine has to leave a new application to the one where it was added. It has to work there first,
    /// because a guard stops the machine's own copy for good.
    pub fn is_left_to_origin(&self, definition: &Definition) -> Result<bool, Failure> {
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
    pub fn wait_for_guard(&self) -> Result<(), Failure> {
        let stands_by = |one: &ApplicationStatus| one.guards.contains(&self.config.node.name);
        self.wait("the guard", INSTALL_TIMEOUT, |_, one| one.is_none_or(stands_by)).map(drop)
    }
}
