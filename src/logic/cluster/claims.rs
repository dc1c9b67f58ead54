//! How a cluster recognises its own backup, so that no other cluster lets that backup expire (Rule 26).
//!
//! A leader generates a random number, puts it into the log, and only then writes it into the catalog. So
//! every later leader of this cluster knows the claim that it finds there. Another cluster does not, whatever its name
//! and certificates are.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// How many claims the cluster remembers. It forgets those of the earliest terms.
const CLAIMS_MAX: usize = 256;

#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Claim {
    pub term: u64,
    pub random: u64,
}

/// The claims of this cluster's leaders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Claims {
    known: BTreeSet<Claim>,
    /// The claims from before `litefs-py recover`. Their backup may have transactions that the operator gave up.
    abandoned: BTreeSet<Claim>,
    /// The claims whose backup was found ahead of this cluster. With enough transactions of its own, a clone would no
    /// longer look like one.
    forked: BTreeSet<Claim>,
    /// The claim of the cluster whose backup `litefs-py init --restore` read, and when it did so.
    inherited: Option<(Claim, i64)>,
}

impl Claims {
    pub fn of(claim: Claim) -> Self {
        Self { known: [claim].into(), ..Self::default() }
    }

    pub fn of_fork(claim: Claim) -> Self {
        Self { forked: [claim].into(), ..Self::of(claim) }
    }

    pub fn of_original(claim: Claim, restored_ms: i64) -> Self {
        Self { inherited: Some((claim, restored_ms)), ..Self::of(claim) }
    }

    /// When this cluster was restored from the backup with this claim, if it was.
    pub fn restored_ms(&self, claim: Claim) -> Option<i64> {
        self.inherited.filter(|(inherited, _)| *inherited == claim).map(|(_, ms)| ms)
    }

    pub fn is_forked(&self, claim: Claim) -> bool {
        self.forked.contains(&claim)
    }

    pub fn knows(&self, claim: Claim) -> bool {
        self.known.contains(&claim)
    }

    pub fn is_abandoned(&self, claim: Claim) -> bool {
        self.abandoned.contains(&claim)
    }

    pub fn abandon_all(&mut self) {
        self.abandoned.clone_from(&self.known);
    }

    pub fn merge(&mut self, other: &Self) {
        self.known.extend(&other.known);
        self.abandoned.extend(&other.abandoned);
        self.forked.extend(&other.forked);
        self.inherited = self.inherited.max(other.inherited);
        while self.known.len() > CLAIMS_MAX {
            self.known.pop_first();
        }
        self.forked.retain(|claim| self.known.contains(claim));
        self.abandoned.retain(|claim| self.known.contains(claim));
    }
}
