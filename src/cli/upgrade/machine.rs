//! The steps of `litefs-py upgrade`, which upgrades this machine's system while the other machines keep serving.
//!
//! The command may be started on all machines at once, so they take turns. A machine claims its turn by writing an
//! [`UpgradeClaim`] into its node's data directory. The node reports that claim in the *stop check*, the cluster's
//! answer to whether it can do without a member now. [`Machine::upgrade`] then takes these steps:
//!
//! 1. It waits for its turn, as [`next_step`] decides.
//! 2. It *drains* the machine, which moves the applications and the leadership to other machines.
//! 3. It runs the upgrade command, and reboots if that was asked for.
//! 4. It waits until the machine serves again, and removes the claim. After a reboot, a systemd service does this step.
//!
//! A failure leaves the claim in place with the stage `Failed`, so that a bad upgrade does not spread to the other
//! machines.
//!
//! # Rules
//!
//! - **Claim first, then ask.** A machine is upgraded only after it has stored its claim, and every other member has then
//!   answered that it has no claim. It keeps the claim until it serves again, also through a reboot. Without this, two
//!   machines that ask `can-stop` at the same time both get a yes, and reboot together.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::output::{eprint_line, print};
use crate::target::Target;
use crate::{Exit, Failure, file_failure};
use litefs_py_api::requests::{CanStop, Drain, GetStatus, ListApplications, Timeout, Undrain};
use litefs_py_base::applications::{ApplicationState, ApplicationStatus};
use litefs_py_base::engine::{StopCheck, UpgradeStage};
use litefs_py_base::upgrade::UpgradeClaim;
use litefs_py_config::show_duration;
use litefs_py_guard::systemctl;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The unit that finishes an upgrade after its reboot.
const SERVICE: &str = "litefs-py-upgrade.service";

/// This machine, while it is being upgraded.
pub struct Machine {
    /// The name of its node.
    pub name: String,
    pub data_dir: PathBuf,
    pub target: Target,
    /// The longest wait for any one step.
    pub timeout: Duration,
}

/// Paces a polling loop: reports what it waits for, and ends it after a timeout.
struct Poller {
    timeout: Duration,
    began: Instant,
    /// The reason that was printed last.
    shown: String,
}

impl Poller {
    /// Prints `why` if it has changed, and sleeps for one interval. Fails once the timeout has passed.
    fn wait(&mut self, why: String) -> Result<(), Failure> {
        if self.began.elapsed() >= self.timeout {
            return Err(Failure::new(
                Exit::TryAgain,
                format!("gave up after {}: {why}", show_duration(self.timeout)),
            ));
        }
        if why != self.shown {
            eprint_line(&format!("waiting: {why}"));
            self.shown = why;
        }
        std::thread::sleep(POLL_INTERVAL);
        Ok(())
    }
}

/// The result of a request that may have to be repeated.
enum Attempt<T> {
    Done(T),
    /// The request has failed for this temporary reason.
    TryLater(String),
}

impl<T> Attempt<T> {
    /// Turns a temporary failure into [`Self::TryLater`]. Any other failure stays an error.
    fn from_result(result: Result<T, Failure>) -> Result<Self, Failure> {
        match result {
            Ok(value) => Ok(Self::Done(value)),
            Err(Failure { exit: Exit::Unavailable | Exit::TryAgain, message }) => {
                Ok(Self::TryLater(message))
            }
            Err(failure) => Err(failure),
        }
    }
}

impl Machine {
    /// Asks the cluster whether it can do without this machine now, and which members have claims.
    fn check_stop(&self) -> Result<StopCheck, Failure> {
        self.target.send_blocking(&CanStop { name: self.name.clone(), wipe: false })
    }

    fn ask_to_drain(&self) -> Result<(), Failure> {
        self.target
            .send_blocking(&Drain { name: self.name.clone(), timeout: Timeout::MAX })
            .map(drop)
    }

    fn ask_to_undrain(&self) -> Result<(), Failure> {
        self.target
            .send_blocking(&Undrain { name: self.name.clone(), timeout: Timeout::MAX })
            .map(drop)
    }

    /// Returns the failure for a claim that cannot be read or written.
    pub fn claim_failure(&self, error: &std::io::Error) -> Failure {
        file_failure("record the upgrade in", &self.data_dir, error)
    }

    /// Stores the claim with this stage.
    pub fn store_claim(&self, claim: &UpgradeClaim, stage: UpgradeStage) -> Result<(), Failure> {
        UpgradeClaim { stage, ..claim.clone() }
            .write(&self.data_dir)
            .map_err(|error| self.claim_failure(&error))
    }

    /// Removes the claim, which lets the next machine take its turn.
    pub fn remove_claim(&self) -> Result<(), Failure> {
        UpgradeClaim::remove(&self.data_dir).map_err(|error| self.claim_failure(&error))
    }

    fn poller(&self) -> Poller {
        Poller { timeout: self.timeout, began: Instant::now(), shown: String::new() }
    }

    /// Polls `obstacle`, which returns a reason to wait, until it returns `None`. A temporary failure counts as such a
    /// reason.
    fn wait_for(
        &self,
        obstacle: impl Fn() -> Result<Option<String>, Failure>,
    ) -> Result<(), Failure> {
        let mut poller = self.poller();
        loop {
            match Attempt::from_result(obstacle())? {
                Attempt::Done(None) => return Ok(()),
                Attempt::Done(Some(why)) | Attempt::TryLater(why) => poller.wait(why)?,
            }
        }
    }

    /// Runs `work` during this machine's turn. If it fails, the claim is marked as failed, which stops the other
    /// machines.
    pub fn during_turn(
        &self,
        claim: &UpgradeClaim,
        work: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        work().or_else(|Failure { exit, message }| {
            self.store_claim(claim, UpgradeStage::Failed)?;
            Err(Failure::new(
                exit,
                format!("{message}\n{}", UpgradeStage::Failed.describe(&self.name)),
            ))
        })
    }

    /// Returns whether the node answers, works, and is ready for requests.
    fn is_ready(&self) -> bool {
        // `stuck` has a reason if the node's process needs a restart.
        let status = self.target.send_blocking(&GetStatus {});
        status.is_ok_and(|status| status.stuck.is_none() && status.not_ready.is_empty())
    }

    /// Returns whether the node answers and works, even if it is not ready for requests.
    fn is_responsive(&self) -> bool {
        self.target.send_blocking(&GetStatus {}).is_ok_and(|status| status.stuck.is_none())
    }

    /// Waits until the cluster can do without this machine.
    fn wait_until_stop_is_safe(&self) -> Result<(), Failure> {
        self.wait_for(|| {
            let check = self.check_stop()?;
            Ok((!check.can_stop).then(|| check.reasons.join("; ")))
        })
    }

    /// Takes all steps of the upgrade. `earlier_claim` is the claim of an earlier attempt that has failed or was
    /// interrupted. With that, this machine has its turn already.
    pub fn upgrade(
        &self,
        earlier_claim: Option<UpgradeClaim>,
        mut command: Command,
        reboots: bool,
    ) -> Result<(), Failure> {
        if reboots && systemctl(&["is-enabled", "--quiet", SERVICE]).is_err() {
            let why = format!(
                "nothing would finish the upgrade after the reboot: systemctl enable {SERVICE}"
            );
            return Err(Failure::new(Exit::Config, why));
        }
        // An earlier attempt may have broken the node. The cluster does not rely on it then, so the stop check and the
        // drain are skipped, and the command gets the chance to repair it.
        let was_broken = earlier_claim.is_some() && !self.is_ready();
        let claim = match earlier_claim {
            Some(claim) => claim,
            None => match self.wait_for_turn() {
                Ok(claim) => claim,
                Err(failure) => {
                    // The machine is unchanged, so it must not keep the others waiting.
                    self.remove_claim()?;
                    return Err(failure);
                }
            },
        };
        self.during_turn(&claim, || {
            self.store_claim(&claim, UpgradeStage::Running)?;
            if !was_broken {
                self.wait_until_stop_is_safe()?;
                self.drain(&claim)?;
            }
            eprint_line(&format!("upgrading {}", self.name));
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
            // Another machine may have failed while the command ran, so the stop check is repeated if the cluster may rely
            // on this node. That is so if the node is ready now. It is also so if the node was not broken before the
            // command and still responds, because it may then be unready only through that other failure.
            if self.is_ready() || (!was_broken && self.is_responsive()) {
                self.wait_until_stop_is_safe()?;
            }
            self.store_claim(&claim, UpgradeStage::Rebooting)?;
            eprint_line(&format!("rebooting; {SERVICE} finishes the upgrade"));
            let rebooted = systemctl(&["reboot"]).map(drop);
            rebooted.map_err(|error| Failure::new(Exit::OsError, format!("cannot reboot: {error}")))
        })
    }

    /// Waits until it is this machine's turn, and returns the stored claim.
    fn wait_for_turn(&self) -> Result<UpgradeClaim, Failure> {
        let mut poller = self.poller();
        // The claim that this machine has stored, if any.
        let mut claim = None;
        // The machines that were last seen in their turns.
        let mut upgrading = BTreeMap::new();
        loop {
            let step = match Attempt::from_result(self.check_stop())? {
                Attempt::TryLater(why) => TurnStep::Wait { keeps_claim: false, why },
                Attempt::Done(check) => {
                    let step = next_step(&self.name, &check);
                    let mut upgrading_now = check.upgrades;
                    upgrading_now.retain(|_, stage| *stage != UpgradeStage::Asking);
                    if upgrading_now.keys().any(|machine| !upgrading.contains_key(machine)) {
                        // Another machine has begun its turn. The timeout starts over, because it applies to each turn.
                        upgrading = upgrading_now;
                        poller.began = Instant::now();
                    }
                    step
                }
            };
            match step {
                TurnStep::Go => match claim {
                    Some(claim) => return Ok(claim),
                    // The node reports a claim that this run has not stored. It is replaced, and checked again.
                    None => claim = Some(self.claim_turn()?),
                },
                // The claim is stored, but the node does not report it.
                TurnStep::Claim if claim.is_some() => {
                    let why = "the running node is older than this command; restart it first";
                    return Err(Failure::new(Exit::Unavailable, why));
                }
                TurnStep::Claim => claim = Some(self.claim_turn()?),
                TurnStep::Wait { keeps_claim, why } => {
                    if !keeps_claim && claim.is_some() {
                        claim = None;
                        self.remove_claim()?;
                    }
                    poller.wait(why)?;
                }
                TurnStep::GiveUp(why) => {
                    return Err(Failure::new(
                        Exit::Unavailable,
                        format!("{} is not upgraded: {why}", self.name),
                    ));
                }
            }
        }
    }

    /// Stores and returns a claim with the stage `Asking`. The claim also records the state that [`Self::finish`] has to
    /// find again: which applications can run on this machine, and whether it is drained.
    fn claim_turn(&self) -> Result<UpgradeClaim, Failure> {
        let status = self.target.send_blocking(&GetStatus {})?;
        // An application can run on the machines on which its *guard*, the supervising process, is up.
        let applications = status
            .applications
            .into_iter()
            .filter(|application| application.guards.contains(&self.name))
            .map(|application| application.name)
            .collect();
        let was_drained = status.drained.contains(&self.name);
        let claim = UpgradeClaim { stage: UpgradeStage::Asking, applications, was_drained };
        self.store_claim(&claim, UpgradeStage::Asking)?;
        Ok(claim)
    }

    /// Drains this machine, and returns when its applications run elsewhere. If that fails, the machine is undrained,
    /// so that they can come back, unless an operator had drained it before.
    fn drain(&self, claim: &UpgradeClaim) -> Result<(), Failure> {
        // If the cluster replicates with LiteFS instead of the built-in engine, it has no applications, and a node that
        // stops hands over the leadership by itself.
        let is_built_in_engine = self.target.running_config()?.has_files();
        if !is_built_in_engine {
            return Ok(());
        }
        let list_applications = || self.target.send_blocking(&ListApplications {});
        let runs_here = |application: &ApplicationStatus| {
            matches!(application.state, ApplicationState::Running | ApplicationState::Starting)
                && application.node.as_ref() == Some(&self.name)
        };
        let to_move: Vec<_> = list_applications()?
            .into_iter()
            .filter(runs_here)
            .map(|application| application.name)
            .collect();
        eprint_line(&format!("draining {}", self.name));
        // Repeat the request until it succeeds, and each of those applications runs again or was stopped.
        let drained = self.wait_for(|| {
            let mut obstacle = match Attempt::from_result(self.ask_to_drain())? {
                Attempt::Done(()) => None,
                Attempt::TryLater(why) => Some(why),
            };
            for ApplicationStatus { name, state, .. } in list_applications()?
                .iter()
                .filter(|application| to_move.contains(&application.name))
            {
                match state {
                    ApplicationState::Running | ApplicationState::Stopped => {}
                    ApplicationState::Failed => {
                        return Err(Failure::new(
                            Exit::Software,
                            format!("{name} fails on the other machines"),
                        ));
                    }
                    state => obstacle = Some(format!("{name} is {}", state.as_str())),
                }
            }
            Ok(obstacle)
        });
        if drained.is_err() && !claim.was_drained {
            // A failure to undrain is only printed, because the failure of the drain is the one to return.
            if let Err(failure) = self.wait_for(|| self.ask_to_undrain().map(|()| None)) {
                eprint_line(&format!("{} is still drained: {}", self.name, failure.message));
            }
        }
        drained
    }

    /// Waits until the machine serves as it did before, undrains it, and removes the claim. `outcome` goes into the
    /// final message.
    pub fn finish(&self, claim: &UpgradeClaim, outcome: &str) -> Result<(), Failure> {
        self.wait_for(|| {
            let status = self.target.send_blocking(&GetStatus {})?;
            if let Some(why) = status.stuck.as_ref().or(status.not_ready.first()) {
                return Ok(Some(format!("the node is not ready: {why}")));
            }
            // Each application that could run here before the upgrade needs its guard on this machine again.
            let mut expected = status
                .applications
                .iter()
                .filter(|application| claim.applications.contains(&application.name));
            if let Some(application) =
                expected.find(|application| !application.guards.contains(&self.name))
            {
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
        self.remove_claim()?;
        print(&format!("{} {outcome}, and serves again\n", self.name))
    }
}

/// What a machine that wants its turn does after a stop check.
#[derive(Debug, PartialEq, Eq)]
pub enum TurnStep {
    /// It is this machine's turn.
    Go,
    /// Nobody is in the way. The machine stores its claim, and checks again.
    Claim,
    /// The machine checks again later. Unless `keeps_claim`, it withdraws its claim meanwhile, so that another can go
    /// first.
    Wait { keeps_claim: bool, why: String },
    /// Waiting cannot help, for this reason.
    GiveUp(String),
}

/// Decides what the machine `name` does next. `check` has to be newer than the last change of this machine's claim.
pub fn next_step(name: &str, check: &StopCheck) -> TurnStep {
    let mut other_claims = check.upgrades.clone();
    let has_claimed = other_claims.remove(name).is_some();
    // `unknown` lists the members that have not answered. Each may have a claim, and may be rebooting right now.
    let silent = check.unknown.iter().map(|other| format!("{other} does not answer"));
    let why = if check.can_stop {
        silent.collect::<Vec<_>>().join("; ")
    } else {
        check.reasons.join("; ")
    };
    if check.needs_more_members {
        TurnStep::GiveUp(
            "the cluster has fewer than three members, so it cannot serve meanwhile".to_owned(),
        )
    } else if let Some((other, stage)) =
        other_claims.iter().find(|(_, stage)| **stage == UpgradeStage::Failed)
    {
        TurnStep::GiveUp(stage.describe(other))
    } else if !check.can_stop || !check.unknown.is_empty() || !other_claims.is_empty() {
        cov_mark::hit!(upgrade_waits_for_the_others);
        // Of machines that ask at the same time, only the one whose name sorts first keeps its claim. So this machine
        // keeps its claim if all other claimants are going to withdraw theirs.
        let will_withdraw =
            |(other, stage): (&String, _)| stage == &UpgradeStage::Asking && other.as_str() > name;
        let keeps_claim = !other_claims.is_empty() && other_claims.iter().all(will_withdraw);
        TurnStep::Wait { keeps_claim, why }
    } else if has_claimed {
        TurnStep::Go
    } else {
        TurnStep::Claim
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use UpgradeStage::{Asking, Failed, Rebooting};

    fn step_of_n2(claims: &[(&str, UpgradeStage)], unknown: &[&str]) -> TurnStep {
        let upgrades = claims.iter().map(|(name, stage)| ((*name).to_owned(), *stage)).collect();
        let unknown = unknown.iter().map(|name| (*name).to_owned()).collect();
        next_step("n2", &StopCheck { can_stop: true, upgrades, unknown, ..StopCheck::default() })
    }

    #[test]
    fn a_machine_goes_only_when_all_have_answered_after_its_claim() {
        cov_mark::check!(upgrade_waits_for_the_others);
        let keeps = |next| match next {
            TurnStep::Wait { keeps_claim, .. } => keeps_claim,
            other => panic!("{other:?}"),
        };
        assert_eq!(step_of_n2(&[], &[]), TurnStep::Claim);
        assert_eq!(step_of_n2(&[("n2", Asking)], &[]), TurnStep::Go);
        assert!(!keeps(step_of_n2(&[("n2", Asking)], &["n5"])), "n5 may be rebooting");
        assert!(!keeps(step_of_n2(&[("n1", Asking), ("n2", Asking)], &[])));
        assert!(keeps(step_of_n2(&[("n2", Asking), ("n3", Asking)], &[])));
        assert!(!keeps(step_of_n2(&[("n2", Asking), ("n3", Rebooting)], &[])));
        assert!(matches!(step_of_n2(&[("n3", Failed)], &[]), TurnStep::GiveUp(_)));
    }
}
