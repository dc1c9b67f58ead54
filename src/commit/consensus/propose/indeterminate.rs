//! Lists this node's *indeterminate* transactions for the status: those whose caller has stopped waiting before the log
//! accepted or refused them.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::{Indeterminate, Outcome};
use litefs_py_base::{DatabaseName, TransactionId};
use litefs_py_logic::cluster::Verdict;

/// How many transactions the list keeps.
const RECENT_MAX: usize = 100;

/// The indeterminate transactions since the daemon's start.
#[derive(Default)]
pub(super) struct IndeterminateList {
    total: AtomicU64,
    /// A transaction stays here after its late verdict.
    recent: Mutex<VecDeque<Indeterminate>>,
}

impl IndeterminateList {
    pub fn total(&self) -> u64 {
        self.total.load(Ordering::Relaxed)
    }

    pub fn recent(&self) -> Vec<Indeterminate> {
        self.recent.lock().iter().cloned().collect()
    }

    /// Counts a proposal. That includes those without a database, which are not listed.
    pub fn count_one(&self) {
        self.total.fetch_add(1, Ordering::Relaxed);
    }

    /// Lists a transaction, whose outcome is open.
    pub fn add(&self, id: TransactionId, database: DatabaseName) {
        let mut kept = self.recent.lock();
        if kept.len() == RECENT_MAX {
            kept.pop_front();
        }
        let transaction = id.to_string();
        let answered_ms = signed_unix_ms();
        let outcome = Outcome::Open;
        kept.push_back(Indeterminate { transaction, database, answered_ms, outcome });
    }

    /// Enters the late verdict of a transaction.
    pub fn note_verdict(&self, id: TransactionId, verdict: Verdict) {
        let transaction = id.to_string();
        let mut kept = self.recent.lock();
        if let Some(open) = kept.iter_mut().find(|open| open.transaction == transaction) {
            open.outcome = match verdict {
                Verdict::Accepted { .. } => Outcome::Committed,
                Verdict::Refused(_) => Outcome::Refused,
            };
        }
    }
}
