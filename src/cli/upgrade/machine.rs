//! The steps of one machine's upgrade.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use super::turns::{Move, next_move};
use crate::output::{print, tell};
use crate::target::Target;
use crate::{Exit, Failure, file_failure};
use litefs_py_api::requests::{CanStop, Drain, GetStatus, ListApplications, Timeout, Undrain};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::{StopCheck, UpgradeStage};
use litefs_py_base::upgrade::UpgradeClaim;
use litefs_py_config::show_duration;
use litefs_py_guard::systemctl;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const SERVICE: &str = "litefs-py-upgrade.service";

pub struct Machine {
    pub name: String,
    pub data_dir: PathBuf,
    pub target: Target,
    pub timeout: Duration,
}

/// Reports what a loop waits for, and ends it in time.
struct Patience {
    timeout: Duration,
    began: Instant,
    shown: String,
}

impl Patience {
    fn wait(&mut self, why: String) -> Result<(), Failure> {
        if self.began.elapsed() >= self.timeout {
            return Err(Failure::new(
                Exit::TryAgain,
                format!("gave up after {}: {why}", show_duration(self.timeout)),
            ));
        }
        if why != self.shown {
            tell(&format!("waiting: {why}"));
            self.shown = why;
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }
}

/// Turns a failure that may pass into a reason to wait.
fn passing<T>(result: Result<T, Failure>) -> Result<Result<T, String>, Failure> {
    match result {
        Err(Failure { exit: Exit::Unavailable | Exit::TryAgain, message }) => Ok(Err(message)),
        result => result.map(Ok),
    }
}

impl Machine {
    fn check_stop(&self) -> Result<StopCheck, Failure> {
        self.target.ask(&CanStop { name: self.name.clone(), wipe: false })
    }

    fn ask_to_drain(&self) -> Result<(), Failure> {
        self.target.ask(&Drain { name: self.name.clone(), timeout: Timeout::MAX }).map(drop)
    }

    fn ask_to_undrain(&self) -> Result<(), Failure> {
        self.target.ask(&Undrain { name: self.name.clone(), timeout: Timeout::MAX }).map(drop)
    }

    pub fn turn_failure(&self, error: &std::io::Error) -> Failure {
        file_failure("record the upgrade in", &self.data_dir, error)
    }

    pub fn record(&self, claim: &UpgradeClaim, stage: UpgradeStage) -> Result<(), Failure> {
        UpgradeClaim { stage, ..claim.clone() }
            .write(&self.data_dir)
            .map_err(|error| self.turn_failure(&error))
    }

    pub fn release(&self) -> Result<(), Failure> {
        UpgradeClaim::remove(&self.data_dir).map_err(|error| self.turn_failure(&error))
    }

    fn patience(&self) -> Patience {
        Patience { timeout: self.timeout, began: Instant::now(), shown: String::new() }
    }

    /// Waits until `obstacle` finds none.
    fn wait_for(
        &self,
        obstacle: impl Fn() -> Result<Option<String>, Failure>,
    ) -> Result<(), Failure> {
        let mut patience = self.patience();
        while let Some(why) = passing(obstacle())?.unwrap_or_else(Some) {
            patience.wait(why)?;
        }
        Ok(())
    }

    /// A failure of `work` keeps the turn, and stops the other machines.
    pub fn holding(
        &self,
        claim: &UpgradeClaim,
        work: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        work().or_else(|Failure { exit, message }| {
            self.record(claim, UpgradeStage::Failed)?;
            Err(Failure::new(
                exit,
                format!("{message}\n{}", UpgradeStage::Failed.describe(&self.name)),
            ))
        })
    }

    pub fn upgrade(
        &self,
        held: Option<UpgradeClaim>,
        mut command: Command,
        reboots: bool,
    ) -> Result<(), Failure> {
        if reboots && systemctl(&["is-enabled", "--quiet", SERVICE]).is_err() {
            let why = format!(
                "nothing would finish the upgrade after the reboot: systemctl enable {SERVICE}"
            );
            return Err(Failure::new(Exit::Config, why));
        }
        // An earlier attempt may have broken the node. Nothing relies on it then, and the command may repair it.
        let is_ready = || {
            self.target
                .ask(&GetStatus {})
                .is_ok_and(|it| it.stuck.is_none() && it.not_ready.is_empty())
        };
        let is_down = held.is_some() && !is_ready();
        let claim = match held {
            Some(claim) => claim,
            None => self.wait_for_turn().or_else(|failure| self.release().and(Err(failure)))?,
        };
        let can_stop = || {
            self.wait_for(|| {
                let check = self.check_stop()?;
                Ok((!check.can_stop).then(|| check.reasons.join("; ")))
            })
        };
        self.holding(&claim, || {
            self.record(&claim, UpgradeStage::Running)?;
            if !is_down {
                can_stop()?;
                self.drain(&claim)?;
            }
            tell(&format!("upgrading {}", self.name));
            let program = command.get_program().display().to_string();
            let ended = command.status().map_err(|error| {
                Failure::new(Exit::OsError, format!("cannot run {program}: {error}"))
            })?;
            if !ended.success() {
                return Err(Failure::new(
                    Exit::Unavailable,
                    format!("the command has ended with {ended}"),
                ));
            }
            if !reboots {
                return self.finish(&claim, "is upgraded");
            }
            // Another machine may have failed while the command ran.
            if is_ready()
                || (!is_down && self.target.ask(&GetStatus {}).is_ok_and(|it| it.stuck.is_none()))
            {
                can_stop()?;
            }
            self.record(&claim, UpgradeStage::Rebooting)?;
            tell(&format!("rebooting; {SERVICE} finishes the upgrade"));
            let rebooted = systemctl(&["reboot"]).map(drop);
            rebooted.map_err(|error| Failure::new(Exit::OsError, format!("cannot reboot: {error}")))
        })
    }

    fn wait_for_turn(&self) -> Result<UpgradeClaim, Failure> {
        let mut patience = self.patience();
        let mut claim = None;
        let mut holders = BTreeMap::new();
        loop {
            let next = passing(self.check_stop())?.map(|mut check| {
                let next = next_move(&self.name, &check);
                check.upgrades.retain(|_, stage| *stage != UpgradeStage::Asking);
                if check.upgrades.keys().any(|holder| !holders.contains_key(holder)) {
                    // Each machine before this one has the whole time.
                    holders = check.upgrades;
                    patience.began = Instant::now();
                }
                next
            });
            match (next.unwrap_or_else(|why| Move::Wait { keeps_claim: false, why }), claim.take())
            {
                (Move::Go, Some(made)) => return Ok(made),
                (Move::Claim, Some(_)) => {
                    let why = "the running node is older than this command; restart it first";
                    return Err(Failure::new(Exit::Unavailable, why));
                }
                (Move::Go | Move::Claim, None) => {
                    let status = self.target.ask(&GetStatus {})?;
                    let guarded =
                        status.applications.into_iter().filter(|it| it.guards.contains(&self.name));
                    let stage = UpgradeStage::Asking;
                    let was_drained = status.drained.contains(&self.name);
                    let made = UpgradeClaim {
                        stage,
                        applications: guarded.map(|it| it.name).collect(),
                        was_drained,
                    };
                    self.record(&made, stage)?;
                    claim = Some(made);
                }
                (Move::Wait { keeps_claim, why }, made) => {
                    if keeps_claim {
                        claim = made;
                    } else if made.is_some() {
                        self.release()?;
                    }
                    patience.wait(why)?;
                }
                (Move::GiveUp(why), _) => {
                    return Err(Failure::new(
                        Exit::Unavailable,
                        format!("{} is not upgraded: {why}", self.name),
                    ));
                }
            }
        }
    }

    /// Returns when this machine's applications run elsewhere. If one cannot, it may come back here.
    fn drain(&self, claim: &UpgradeClaim) -> Result<(), Failure> {
        // With LiteFS there are no applications, and a node that stops hands over the leadership by itself.
        if !self.target.running_config()?.has_files() {
            return Ok(());
        }
        let applications = || self.target.ask(&ListApplications {});
        let own = applications()?.into_iter().filter(|it| {
            matches!(it.state, ApplicationState::Running | ApplicationState::Starting)
        });
        let own: Vec<_> =
            own.filter(|it| it.node.as_ref() == Some(&self.name)).map(|it| it.name).collect();
        tell(&format!("draining {}", self.name));
        let drained = self.wait_for(|| {
            let mut obstacle = passing(self.ask_to_drain())?.err();
            for ApplicationStatus { name, state, .. } in
                applications()?.iter().filter(|it| own.contains(&it.name))
            {
                match state {
                    ApplicationState::Running | ApplicationState::Stopped => {}
                    ApplicationState::Failed => {
                        return Err(Failure::new(
                            Exit::Software,
                            format!("{name} fails on the other machines"),
                        ));
                    }
                    state => obstacle = Some(format!("{name} is {}", state.word())),
                }
            }
            Ok(obstacle)
        });
        if drained.is_err() && !claim.was_drained {
            // The first failure is the one to report.
            if let Err(failure) = self.wait_for(|| self.ask_to_undrain().map(|()| None)) {
                tell(&format!("{} is still drained: {}", self.name, failure.message));
            }
        }
        drained
    }

    /// Waits until the machine serves as it did before, and passes the turn on.
    pub fn finish(&self, claim: &UpgradeClaim, outcome: &str) -> Result<(), Failure> {
        self.wait_for(|| {
            let status = self.target.ask(&GetStatus {})?;
            if let Some(why) = status.stuck.as_ref().or(status.not_ready.first()) {
                return Ok(Some(format!("the node is not ready: {why}")));
            }
            let mut own =
                status.applications.iter().filter(|it| claim.applications.contains(&it.name));
            if let Some(application) = own.find(|it| !it.guards.contains(&self.name)) {
                let member = status.members.iter().find(|member| member.name == self.name);
                let fault = member.and_then(|member| member.disk.as_ref()?.fault.as_deref());
                return Ok(Some(format!(
                    "{} cannot run on this machine yet: {}",
                    application.name,
                    fault.unwrap_or("litefs-py app list says why")
                )));
            }
            if status.drained.contains(&self.name) && !claim.was_drained {
                self.ask_to_undrain()?;
            }
            Ok(None)
        })?;
        self.release()?;
        print(&format!("{} {outcome}, and serves again\n", self.name))
    }
}
