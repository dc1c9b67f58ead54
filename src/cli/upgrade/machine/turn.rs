//! Decides when it is this machine's turn to be upgraded, if `litefs-py upgrade` runs on several at once.
//!
//! A machine asks for its turn by writing an [`UpgradeClaim`] into its node's data directory. The claim's stage is
//! `Asking` at first, then `Running` and perhaps `Rebooting` during the turn, and `Failed` if the upgrade has failed.
//! Each machine polls the *stop check*, the cluster's answer to whether it can do without a member now, which also lists
//! the claims of all members. [`next_step`] decides from that answer, and [`Machine::wait_for_turn`] acts on it.
//!
//! # Rules
//!
//! - **Claim first, then check.** A machine is upgraded only after it has stored its claim, and every other member has then
//!   answered that it has no claim. It keeps the claim until it serves again, also through a reboot. Without this, two
//!   machines that ask `can-stop` at the same time both get a yes, and reboot together.

use std::collections::BTreeMap;
use std::time::Instant;

use super::{Attempt, Machine};
use crate::{Exit, Failure};
use litefs_py_api::requests::GetStatus;
use litefs_py_base::engine::{StopCheck, UpgradeStage};
use litefs_py_base::upgrade::UpgradeClaim;

/// What a machine that wants its turn does after a stop check.
#[derive(Debug, PartialEq, Eq)]
enum TurnStep {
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
fn next_step(name: &str, check: &StopCheck) -> TurnStep {
    let mut other_claims = check.upgrades.clone();
    let has_claimed = other_claims.remove(name).is_some();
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
        TurnStep::Wait { keeps_claim, why: reason_to_wait(check) }
    } else if has_claimed {
        TurnStep::Go
    } else {
        TurnStep::Claim
    }
}

/// Why the cluster cannot do without this machine, or else which members have not answered. Each of those may have a
/// claim, and may be rebooting right now.
fn reason_to_wait(check: &StopCheck) -> String {
    if !check.can_stop {
        return check.reasons.join("; ");
    }
    let silent = check.unknown.iter().map(|other| format!("{other} does not answer"));
    silent.collect::<Vec<_>>().join("; ")
}

/// Whether a machine that is not in `upgrading` has begun its turn, according to the `claims` of a stop check. If so,
/// `upgrading` is replaced by the machines that are in their turns now.
fn has_new_turn_begun(
    upgrading: &mut BTreeMap<String, UpgradeStage>,
    mut claims: BTreeMap<String, UpgradeStage>,
) -> bool {
    claims.retain(|_, stage| *stage != UpgradeStage::Asking);
    let has_begun = claims.keys().any(|machine| !upgrading.contains_key(machine));
    if has_begun {
        *upgrading = claims;
    }
    has_begun
}

impl Machine {
    /// Waits until it is this machine's turn, and returns the stored claim.
    pub(super) fn wait_for_turn(&self) -> Result<UpgradeClaim, Failure> {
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
                    // The timeout applies to each machine's turn, so it starts over.
                    if has_new_turn_begun(&mut upgrading, check.upgrades) {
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
        self.store_claim(&claim, claim.stage)?;
        Ok(claim)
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
