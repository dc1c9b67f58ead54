//! How a cluster recognises its own backup, so that a clone or a copied configuration cannot let that backup expire.
//!
//! A leader generates a random number, its *claim*. It puts that into the Raft log, and only then writes it into the
//! backup's catalog. So every later leader of this cluster knows the claim that it finds there. Another cluster does
//! not, whatever its name and certificates are.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// How many claims the cluster remembers. It forgets those of the earliest terms.
const CLAIMS_MAX: usize = 256;

/// The mark with which one leader identifies a backup as its cluster's.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct BackupClaim {
    pub term: u64,
    pub random: u64,
}

/// The claims of this cluster's leaders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BackupClaims {
    known: BTreeSet<BackupClaim>,
    /// The claims from before `litefs-py recover`. Their backup may have transactions that the operator gave up.
    abandoned: BTreeSet<BackupClaim>,
    /// The claims whose backup was found ahead of this cluster. With enough transactions of its own, a clone would no
    /// longer look like one.
    forked: BTreeSet<BackupClaim>,
    /// The claim of the cluster whose backup `litefs-py init --restore` read, and when it did so.
    inherited: Option<(BackupClaim, i64)>,
}

impl BackupClaims {
    /// Creates the set with one new claim of this cluster, which a log entry then merges into the state.
    pub fn from_claim(claim: BackupClaim) -> Self {
        Self { known: [claim].into(), ..Self::default() }
    }

    /// Creates the set which records that the backup with this claim was found ahead of this cluster.
    pub fn from_fork(claim: BackupClaim) -> Self {
        Self { forked: [claim].into(), ..Self::from_claim(claim) }
    }

    /// Creates the set of a new cluster that was restored at `restored_ms` from the backup with this claim.
    pub fn from_restore(claim: BackupClaim, restored_ms: i64) -> Self {
        Self { inherited: Some((claim, restored_ms)), ..Self::from_claim(claim) }
    }

    /// Returns when this cluster was restored from the backup with this claim, if it was.
    pub fn restored_ms(&self, claim: BackupClaim) -> Option<i64> {
        self.inherited.filter(|(inherited, _)| *inherited == claim).map(|(_, ms)| ms)
    }

    pub fn is_forked(&self, claim: BackupClaim) -> bool {
        self.forked.contains(&claim)
    }

    pub fn knows(&self, claim: BackupClaim) -> bool {
        self.known.contains(&claim)
    }

    pub fn is_abandoned(&self, claim: BackupClaim) -> bool {
        self.abandoned.contains(&claim)
    }

    pub fn abandon_all(&mut self) {
        self.abandoned.clone_from(&self.known);
    }

    /// Adds the claims of `other`, and forgets the oldest ones beyond the limit.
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
