//! Reports the problems with file locks that `litefs-py status` shows.

use std::sync::atomic::Ordering;

use super::FileLocks;
use litefs_py_base::engine::{ProblemKind, SafetyProblem};

impl FileLocks {
    /// Notes that a program outside the daemon's PID namespace has used the mount, and warns once.
    pub fn note_unseen_program(&self) {
        if !self.has_unseen_programs.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "a program outside this node's PID namespace uses the mount; give the node's container the host's, with \
                 pid: host or --pid host"
            );
        }
    }

    /// Returns the problems with locks that `litefs-py status` reports. `node` is this node's name.
    pub fn problems(&self, node: &str) -> Vec<SafetyProblem> {
        let mut problems = Vec::new();
        if self.has_unseen_programs.load(Ordering::Relaxed) {
            let text = format!(
                "{node} cannot tell the programs on its mount apart, because they are outside its PID namespace"
            );
            problems.push(SafetyProblem::new(ProblemKind::ProgramsUnseen, node, text));
        }
        if let Some((_, holder)) = self.context.leases.local_locks().lost_locks().first() {
            let pid = holder.owner();
            let who = pid.map_or_else(|| "a program".to_owned(), |pid| format!("process {pid}"));
            let text = format!("{who} on {node} has lost its lock of a file, and still runs");
            problems.push(SafetyProblem::new(ProblemKind::LockLost, node, text));
        }
        problems
    }
}
