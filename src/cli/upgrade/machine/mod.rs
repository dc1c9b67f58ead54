//! The steps of `litefs-py upgrade`, which upgrades this machine's system while the other machines keep serving.
//!
//! The command may be started on all machines at once, so they take turns. During its turn, a machine keeps an
//! [`UpgradeClaim`] in its node's data directory, which the others see. [`Machine::upgrade`] takes these steps:
//!
//! 1. It waits for its [`turn`], and until the cluster can do without it (the *stop check*).
//! 2. It *drains* the machine, which moves the applications and the leadership to other machines.
//! 3. It runs the upgrade command, and reboots if that was asked for. The claim's stage is `Running`, and then `Rebooting`.
//! 4. It waits until the machine serves again, and removes the claim. After a reboot, a systemd service does this step.
//!
//! A failure leaves the claim in place with the stage `Failed`, so that a bad upgrade does not spread to the other
//! machines.

mod turn;

use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, Instant};

use crate::output::{eprint_line, print};
use crate::target::NodeArgs;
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
    pub target: NodeArgs,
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
            None => self.take_turn()?,
        };
        self.during_turn(&claim, || {
            self.store_claim(&claim, UpgradeStage::Running)?;
            if !was_broken {
                self.wait_until_stop_is_safe()?;
                self.drain(&claim)?;
            }
            eprint_line(&format!("upgrading {}", self.name));
            run_command(&mut command)?;
            if !reboots {
                return self.finish(&claim, "is upgraded");
            }
            // Another machine may have failed while the command ran.
            if self.cluster_may_rely_on_node(was_broken) {
                self.wait_until_stop_is_safe()?;
            }
            self.reboot(&claim)
        })
    }

    /// Waits for this machine's turn. If that fails, the machine is unchanged, so it must not keep the others waiting.
    fn take_turn(&self) -> Result<UpgradeClaim, Failure> {
        self.wait_for_turn().or_else(|failure| {
            self.remove_claim()?;
            Err(failure)
        })
    }

    fn reboot(&self, claim: &UpgradeClaim) -> Result<(), Failure> {
        self.store_claim(claim, UpgradeStage::Rebooting)?;
        eprint_line(&format!("rebooting; {SERVICE} finishes the upgrade"));
        let rebooted = systemctl(&["reboot"]).map(drop);
        rebooted.map_err(|error| Failure::new(Exit::OsError, format!("cannot reboot: {error}")))
    }

    /// Whether a reboot needs another stop check. `was_broken` says that the node was unready before the upgrade.
    fn cluster_may_rely_on_node(&self, was_broken: bool) -> bool {
        // A node that worked before, and still responds, may be unready only because another machine has failed. The
        // cluster may then need it for a quorum.
        self.is_ready() || (!was_broken && self.is_responsive())
    }

    /// Drains this machine, and returns when its applications run elsewhere. If that fails, the machine is undrained,
    /// so that they can come back, unless an operator had drained it before.
    fn drain(&self, claim: &UpgradeClaim) -> Result<(), Failure> {
        // With LiteFS as its engine, a cluster replicates no ordinary files. It has no applications, and a node that
        // stops hands over the leadership by itself.
        let uses_litefs_engine = !self.target.running_config()?.has_files();
        if uses_litefs_engine {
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
            // Each application that could run here before the upgrade needs its *guard*, the process that supervises it,
            // on this machine again.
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

/// Runs the user's upgrade command, and fails unless it succeeds.
fn run_command(command: &mut Command) -> Result<(), Failure> {
    let program = command.get_program().display().to_string();
    let ended = command
        .status()
        .map_err(|error| Failure::new(Exit::OsError, format!("cannot run {program}: {error}")))?;
    if !ended.success() {
        return Err(Failure::new(Exit::Unavailable, format!("the command has ended with {ended}")));
    }
    Ok(())
}
