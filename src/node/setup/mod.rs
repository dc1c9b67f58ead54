//! Checks what a node needs in order to start: the FUSE device, its certificates, its secrets and its addresses.
//!
//! `doctor` and `config check` show these checks, also while no node runs. A running node repeats them, and reports
//! each that fails as a problem, because its next start would fail.

pub mod identity;
pub mod named_files;
pub mod network;

use rustix::process::geteuid;

use litefs_py_base::engine::{ProblemKind, SafetyProblem, Status};
use litefs_py_base::report::doctor::{Check, State};
use litefs_py_config::Config;

/// Returns the failed checks of a running node as problems. The names of unreachable members are not resolved: such a
/// member is a problem already, and its name may have gone with it.
pub(crate) fn problems(config: &Config, status: &Status) -> Vec<SafetyProblem> {
    const RUNS: bool = true;
    let mut checks = vec![fuse()];
    checks.extend(identity::inspect(config));
    checks.extend(named_files::secrets(config));
    checks.extend(network::ports(config, RUNS));
    let others = status.members.iter().filter(|one| one.reachable && one.id != status.id);
    checks.extend(others.filter_map(|one| network::resolve(&one.name, &one.address).err()));
    let problem = |Check { name, found, advice, .. }| {
        let text = format!("{}: {name}: {found}", status.name);
        let problem = SafetyProblem::new(ProblemKind::SetupBroken, &status.name, text);
        match advice {
            Some(advice) => problem.with_next_step(advice),
            None => problem,
        }
    };
    checks.into_iter().filter(|check| check.state == State::Wrong).map(problem).collect()
}

/// Checks that this user can mount a FUSE file system.
pub fn fuse() -> Check {
    let name = "fuse";
    let device = std::fs::File::options().read(true).write(true).open("/dev/fuse");
    match device {
        Err(error) => Check::wrong(
            name,
            format!("/dev/fuse: {error}"),
            "load the kernel module (modprobe fuse); give a container the device and CAP_SYS_ADMIN",
        ),
        Ok(_) if geteuid().is_root() => Check::fine(name, "/dev/fuse can be used"),
        Ok(_) if in_path("fusermount3") => {
            Check::fine(name, "/dev/fuse can be used, by way of fusermount3")
        }
        Ok(_) => Check::wrong(
            name,
            "this user is not root, and there is no fusermount3",
            "install the package fuse3, or run the node as root",
        ),
    }
}

fn in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|directory| directory.join(program).is_file())
}
