//! What the commands about definitions ask of the node on this machine.

use std::time::{Duration, Instant};

use serde_json::Value;

use super::WAIT;
use crate::output::{print, show_progress};
use crate::progress::Progress;
use crate::target::Target;
use crate::{Exit, Failure, block_on, dev, file_failure, views};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::approvals::{self, Approval, Approvals};
use litefs_py_base::config::Config;
use litefs_py_base::engine::{SafetyArea, Status};
use litefs_py_guard::definition::{Installation, SERVICE, Store};
use litefs_py_guard::{Settings, systemctl};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Besides the application's own start, the machine has to install the definition.
const INSTALL_TIMEOUT: Duration = Duration::from_mins(1);

/// How long a command waits for the other machines' guards, and then for their images. Pulls go on after that.
const GUARD_TIMEOUT: Duration = Duration::from_secs(8);
const IMAGE_TIMEOUT: Duration = Duration::from_mins(1);

const HEAD_START: Duration = Duration::from_mins(1);

pub struct Cluster<'a> {
    pub target: &'a Target,
    pub config: Config,
    pub name: &'a str,
    /// It is set if the node belongs to a `dev` cluster, which then runs the guards in the place of systemd.
    pub dev: Option<dev::Machine>,
}

/// What the guards warn of, for one application or for all.
pub fn warnings<'a>(status: &'a Status, name: Option<&'a str>) -> impl Iterator<Item = &'a String> {
    let problems = status.safety.problems.iter().filter(|it| it.area == SafetyArea::Applications);
    problems.map(|problem| &problem.text).filter(move |text| {
        let first = text.split(' ').next().and_then(|word| word.strip_suffix(':'));
        first.is_some_and(|first| name.is_none_or(|name| name == first))
    })
}

impl<'a> Cluster<'a> {
    /// Rule 80: a definition needs root on a member, or the user who runs a `dev` cluster.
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
        self.dev
            .as_ref()
            .map_or_else(|| Installation::new(self.name), |dev| dev.installation(self.name))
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

    pub fn barrier(&self) -> Result<(), Failure> {
        block_on(async { self.target.client().await?.post::<Value>("/barrier", None).await })
            .map(drop)
    }

    pub fn application(&self) -> Result<Option<ApplicationStatus>, Failure> {
        Ok(self.status()?.applications.into_iter().find(|one| one.name == self.name))
    }

    /// Makes the node exchange its approvals with the others. It fails without a quorum.
    pub fn approval(&self) -> Result<Option<Approval>, Failure> {
        let mut all: Approvals =
            block_on(async { self.target.client().await?.get("/approvals").await })?;
        Ok(all.remove(self.name))
    }

    /// Rule 80: root writes the approval into the node's data directory, and the node passes it on.
    pub fn approve(
        &self,
        last: Option<&Approval>,
        definition: Option<&str>,
    ) -> Result<Approval, Failure> {
        let revision = last.map_or(1, |last| last.revision + 1);
        let approval = Approval { revision, definition: definition.map(str::to_owned) };
        let data_dir = &self.config.data_dir;
        approvals::merge(data_dir, [(self.name.to_owned(), approval.clone())])
            .map_err(|error| file_failure("write to", data_dir, &error))?;
        if self.approval()?.as_ref() == Some(&approval) {
            return Ok(approval);
        }
        let why =
            format!("{} was changed on another machine at the same time; try again", self.name);
        Err(Failure::new(Exit::TryAgain, why))
    }

    fn control(&self, verb: &str, wait: &str) -> Result<ApplicationStatus, Failure> {
        let path = format!("/applications/{}/{verb}?{wait}", self.name);
        block_on(async { self.target.client().await?.post(&path, None).await })
    }

    pub fn begin_to_start(&self) -> Result<(), Failure> {
        self.control("start", "timeout=5s").map(drop)
    }

    /// Returns when this node shows all that the application has written.
    pub fn stop(&self) -> Result<(), Failure> {
        let _progress = Progress::start(format!("waiting for {} to stop", self.name));
        if self.control("stop", WAIT)?.state != ApplicationState::Stopped {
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
        is_wanted: impl Fn(&Status, Option<&ApplicationStatus>) -> bool,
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

    /// A new application starts on the machine where it was added, unless that takes longer than [`HEAD_START`].
    pub fn give_head_start(&self) -> Result<(), Failure> {
        if self.installation().definition()?.node != self.config.node.name {
            self.wait("the first start", HEAD_START, |_, one| one.is_some_and(|it| it.grants > 0))?;
        }
        Ok(())
    }

    /// Waits until this machine stands by with this revision, so that a start that follows finds a guard.
    pub fn wait_for_guard(&self, approval: &Approval) -> Result<(), Failure> {
        let is_installed = || self.installation().approval().as_ref() == Some(approval);
        // The status has to be newer than the installation, which has stopped the old guard.
        self.wait("the installation", INSTALL_TIMEOUT, |_, _| {
            is_installed() || !self.is_served_here()
        })?;
        let stands_by = |one: &ApplicationStatus| one.guards.contains(&self.config.node.name);
        self.wait("the guard", INSTALL_TIMEOUT, |_, one| {
            one.is_none_or(stands_by) || !is_installed()
        })
        .map(drop)
    }

    /// Waits until this revision runs, and then for its standbys. Prints the result.
    pub fn report_start(&self, settings: &Settings, approval: &Approval) -> Result<(), Failure> {
        let (name, version) = (self.name, approval.revision.to_string());
        let is_new = |one: &ApplicationStatus| one.version.as_ref() == Some(&version);
        let is_running =
            |one: &ApplicationStatus| is_new(one) && one.state == ApplicationState::Running;
        let has_ended =
            |one: &ApplicationStatus| is_running(one) || (is_new(one) && one.failure.is_some());
        let timeout = settings.start_timeout + INSTALL_TIMEOUT;
        let status = self.wait("the start", timeout, |_, one| one.is_some_and(has_ended))?;
        let application = status.applications.iter().find(|one| one.name == name);
        if !application.is_some_and(is_running) {
            let why = application
                .and_then(views::trouble)
                .or(warnings(&status, Some(name)).next().cloned());
            let why = why.unwrap_or_else(|| format!("{} may say why", self.service_log()));
            return Err(Failure::new(
                Exit::Unavailable,
                format!(
                    "{name} is not running: {why}; see litefs-py app logs {name}, and correct it with litefs-py app update {name}"
                ),
            ));
        }
        let lacking = |status: &Status, one: Option<&ApplicationStatus>| -> Vec<String> {
            let has = |member: &String| {
                one.is_some_and(|one| {
                    one.node.as_ref() == Some(member) || one.standbys.contains(member)
                })
            };
            status.members.iter().map(|it| it.name.clone()).filter(|it| !has(it)).collect()
        };
        self.wait("the standbys", GUARD_TIMEOUT, |all, one| lacking(all, one).is_empty())?;
        let is_pulling =
            |all: &Status| warnings(all, Some(name)).any(|it| it.contains("lacks the image"));
        let status = self.wait("the standbys' images", IMAGE_TIMEOUT, |all, one| {
            lacking(all, one).is_empty() || !is_pulling(all)
        })?;
        let Some(application) = status.applications.iter().find(|one| one.name == name) else {
            return Ok(());
        };
        let place = application.node.as_deref().unwrap_or("no machine");
        let standbys = match &application.standbys[..] {
            [] => "no standby yet".to_owned(),
            names => format!("standbys on {}", names.join(", ")),
        };
        let mut lines =
            vec![format!("{name} is {} on {place}, with {standbys}", application.state.word())];
        lines.extend(warnings(&status, Some(name)).cloned());
        for member in lacking(&status, Some(application)) {
            let advice = if !status.members.iter().any(|one| one.name == member && one.reachable) {
                "it cannot be reached, and gets the definition when it is back".to_owned()
            } else if self.dev.is_some() {
                format!("litefs-py app logs {name} may say why")
            } else {
                format!("to make it one, run there: systemctl enable --now {SERVICE}")
            };
            if !lines.iter().any(|line| line.starts_with(&format!("{name}: {member} is no"))) {
                lines.push(format!("{name}: {member} is no standby; {advice}"));
            }
        }
        print(&(lines.join("\n") + "\n"))
    }
}
