//! How a cluster recognises its own backup, so that no other cluster lets that backup expire (Rule 26).
//!
//! A leader generates a random number, stores it on a quorum of the nodes, and only then writes it into the catalog. So
//! every later leader of this cluster knows the claim that it finds there. Another cluster does not, whatever its name
//! and certificates are. The claims are not in the log, so that nodes of an earlier version can still read that.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::error::{BackupError, io_at};
use litefs_py_base::durable;

/// The name of the file in the data directory.
const FILE: &str = "backup-claims";

/// How many claims a node remembers. It forgets those of the earliest terms.
const CLAIMS_MAX: usize = 256;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    pub term: u64,
    pub random: u64,
}

/// The claims of this cluster's leaders.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claims {
    known: BTreeSet<Claim>,
    /// The claims from before `litefs-py recover`. Their backup may have transactions that the operator gave up.
    abandoned: BTreeSet<Claim>,
    /// The claims whose backup was found ahead of this cluster. With enough transactions of its own, a clone would no
    /// longer look like one.
    forked: BTreeSet<Claim>,
    /// The claim of the cluster whose backup `litefs-py init --restore` read, and when it did so.
    #[serde(default)]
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

    /// Changes the claims in a data directory, durably, and returns them.
    pub fn update(data_dir: &Path, change: impl FnOnce(&mut Self)) -> Result<Self, BackupError> {
        let path = data_dir.join(FILE);
        let old: Self = match std::fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Self::default(),
            // A damaged file counts as empty, because the other nodes have the same claims.
            bytes => {
                serde_json::from_slice(&bytes.map_err(io_at("reading", &path))?).unwrap_or_default()
            }
        };
        let mut new = old.clone();
        change(&mut new);
        if new != old {
            let bytes = serde_json::to_vec(&new).map_err(io::Error::from);
            let bytes = bytes.map_err(io_at("writing", &path))?;
            durable::write(&path, &bytes).map_err(io_at("writing", &path))?;
        }
        Ok(new)
    }
}
