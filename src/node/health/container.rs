//! The problems that `litefs-py serve` finds in its container, such as a failing application. It hands them to its
//! node, which counts them for the cluster's safety.
//!
//! They are kept in a file in memory, so that a full disk cannot leave an outdated list in place.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::process::Command;

use rustix::fs::{MemfdFlags, memfd_create};

use litefs_py_base::engine::{ProblemKind, SafetyLevel, SafetyProblem};

/// The variable that gives the node the path of that file.
const PATH_VARIABLE: &str = "LITEFS_PY_CONTAINER_PROBLEMS";

/// The list of problems, as `serve` writes it. The node reads it through `/proc`.
pub struct ContainerProblems(File);

impl ContainerProblems {
    pub fn new(problems: &[SafetyProblem]) -> io::Result<Self> {
        let list = Self(memfd_create("problems", MemfdFlags::CLOEXEC)?.into());
        list.replace(problems).map(|()| list)
    }

    /// Makes the node that this command starts report the list.
    pub fn give_to(&self, node: &mut Command) {
        node.env(PATH_VARIABLE, format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd()));
    }

    /// Replaces the list. It fails with `WouldBlock` while the node is reading it.
    pub fn replace(&self, problems: &[SafetyProblem]) -> io::Result<()> {
        let json = serde_json::to_vec(problems)?;
        self.0.try_lock()?;
        let written = self.0.set_len(0).and_then(|()| self.0.write_all_at(&json, 0));
        self.0.unlock().and(written)
    }
}

/// The problem of a member whose application does not work. `what` completes "the application on NAME".
pub fn application_problem(member: &str, what: &str) -> SafetyProblem {
    let text = format!("the application on {member} {what}");
    let problem = SafetyProblem::new(ProblemKind::ApplicationUnhealthy, member, text);
    SafetyProblem { application: None, ..problem }.with_next_step("read the log of that container")
}

/// Whether a problem comes from [`application_problem`].
pub fn is_application_problem(problem: &SafetyProblem) -> bool {
    problem.kind == ProblemKind::ApplicationUnhealthy && problem.application.is_none()
}

/// Returns the list, which is empty unless `serve` has started this node.
pub(super) fn problems(member: &str) -> Vec<SafetyProblem> {
    let Some(path) = std::env::var_os(PATH_VARIABLE) else { return Vec::new() };
    let read = || -> io::Result<_> {
        let mut file = File::open(path)?;
        file.lock_shared()?;
        let mut json = Vec::new();
        file.read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    };
    read().unwrap_or_else(|error| {
        let problem = application_problem(member, &format!("was not checked: {error}"));
        vec![problem.with_level(SafetyLevel::Unknown)]
    })
}
