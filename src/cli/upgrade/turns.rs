//! Rule 82: decides whose turn it is. A machine claims the turn, and then asks all others for their claims, so that no
//! two machines reboot together.

use litefs_py_base::engine::{StopCheck, UpgradeStage};

/// What a machine that wants its turn does after a stop check.
#[derive(Debug, PartialEq, Eq)]
pub enum Move {
    Go,
    Claim,
    Wait { keeps_claim: bool, why: String },
    GiveUp(String),
}

/// The check has to be newer than the last change of this machine's claim.
pub fn next_move(name: &str, check: &StopCheck) -> Move {
    let mut others = check.upgrades.clone();
    let has_claimed = others.remove(name).is_some();
    let silent = check.unknown.iter().map(|other| format!("{other} does not answer"));
    let why = if check.can_stop {
        silent.collect::<Vec<_>>().join("; ")
    } else {
        check.reasons.join("; ")
    };
    if check.needs_more_members {
        Move::GiveUp(
            "the cluster has fewer than three members, so it cannot serve meanwhile".to_owned(),
        )
    } else if let Some((other, stage)) =
        others.iter().find(|(_, stage)| **stage == UpgradeStage::Failed)
    {
        Move::GiveUp(stage.describe(other))
    } else if !check.can_stop || !check.unknown.is_empty() || !others.is_empty() {
        cov_mark::hit!(upgrade_waits_for_the_others);
        // Of machines that ask at the same time, only the one with the first name keeps its claim.
        let yields =
            |(other, stage): (&String, _)| stage == &UpgradeStage::Asking && other.as_str() > name;
        Move::Wait { keeps_claim: !others.is_empty() && others.iter().all(yields), why }
    } else if has_claimed {
        Move::Go
    } else {
        Move::Claim
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use UpgradeStage::{Asking, Failed, Rebooting};

    fn move_of_n2(claims: &[(&str, UpgradeStage)], unknown: &[&str]) -> Move {
        let upgrades = claims.iter().map(|(name, stage)| ((*name).to_owned(), *stage)).collect();
        let unknown = unknown.iter().map(|name| (*name).to_owned()).collect();
        next_move("n2", &StopCheck { can_stop: true, upgrades, unknown, ..StopCheck::default() })
    }

    #[test]
    fn a_machine_goes_only_when_all_have_answered_after_its_claim() {
        cov_mark::check!(upgrade_waits_for_the_others);
        let keeps = |next| match next {
            Move::Wait { keeps_claim, .. } => keeps_claim,
            other => panic!("{other:?}"),
        };
        assert_eq!(move_of_n2(&[], &[]), Move::Claim);
        assert_eq!(move_of_n2(&[("n2", Asking)], &[]), Move::Go);
        assert!(!keeps(move_of_n2(&[("n2", Asking)], &["n5"])), "n5 may be rebooting");
        assert!(!keeps(move_of_n2(&[("n1", Asking), ("n2", Asking)], &[])));
        assert!(keeps(move_of_n2(&[("n2", Asking), ("n3", Asking)], &[])));
        assert!(!keeps(move_of_n2(&[("n2", Asking), ("n3", Rebooting)], &[])));
        assert!(matches!(move_of_n2(&[("n3", Failed)], &[]), Move::GiveUp(_)));
    }
}
