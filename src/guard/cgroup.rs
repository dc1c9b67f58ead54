//! The control group of a Compose project, by which its containers are killed without the help of Docker or systemd.
//!
//! A machine may run the project only while it has the cluster's *grant*, an expiring permission. When that ends, the
//! containers have to die at once, even if Docker is stuck. So all of them get one `cgroup_parent`, which [`Cgroup`]
//! opens for a start and closes with a kill. The kernel's `Documentation/admin-guide/cgroup-v2.rst` describes the
//! files. All functions here block the calling thread.
//!
//! # Rules
//!
//! - **No container starts after the kill.** A project's containers start only with the *permit*, a file that each of
//!   them mounts and that [`Project`](crate::compose::Project) keeps only during a grant. [`Cgroup::kill`] first forbids
//!   new control groups, and then removes the existing ones. Without this, a container whose start was under way survives
//!   the kill, and runs beside its successor.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::tool;

/// Where the hierarchy of control groups is mounted.
pub const ROOT: &str = "/sys/fs/cgroup";

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The control group below which all containers of one application are.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Cgroup {
    /// The value of `cgroup_parent`: a slice with Docker's systemd driver, and otherwise a path.
    pub parent: String,
}

/// The groups directly below a group.
fn children(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|one| one.file_type().is_ok_and(|it| it.is_dir()))
        .map(|one| one.path())
        .collect()
}

/// Removes a group and those below it, as far as they have no processes.
fn remove(directory: &Path) {
    for child in children(directory) {
        remove(&child);
    }
    // It fails while the group has processes.
    let _ = fs::remove_dir(directory);
}

/// The processes in a group and in the groups below it.
pub fn processes(directory: &Path) -> Vec<u32> {
    let own = fs::read_to_string(directory.join("cgroup.procs")).unwrap_or_default();
    let below = children(directory).into_iter().flat_map(|child| processes(&child));
    own.lines().filter_map(|pid| pid.parse().ok()).chain(below).collect()
}

impl Cgroup {
    /// Names the group of an application, and creates nothing. `has_systemd_driver` is about Docker's cgroup driver.
    pub fn new(application: &str, has_systemd_driver: bool) -> Self {
        // A dash in the name of a slice means nesting (`systemd.slice(5)`), so it is escaped.
        let name = application.replace('_', "__").replace('-', "_d").replace('.', "_p");
        let parent = if has_systemd_driver {
            format!("litefs_py_{name}.slice")
        } else {
            format!("/litefs_py_{name}")
        };
        Self { parent }
    }

    pub fn path(&self) -> PathBuf {
        Path::new(ROOT).join(self.parent.trim_start_matches('/'))
    }

    /// Creates the group unless it exists. Fails if the kernel could not kill it.
    pub fn create(&self) -> io::Result<()> {
        if !self.parent.starts_with('/') {
            tool::output(tool::command("systemctl").args(["start", "--", &self.parent]))?;
        }
        fs::create_dir_all(self.path())?;
        if self.path().join("cgroup.kill").exists() {
            return Ok(());
        }
        Err(io::Error::other("this kernel has no cgroup.kill; it needs Linux 5.14 or later"))
    }

    /// Creates the group, and allows groups below it, so that containers can start.
    pub fn open(&self) -> io::Result<()> {
        self.create()?;
        fs::write(self.path().join("cgroup.max.descendants"), "max")
    }

    /// Kills all containers, and keeps new ones from starting until [`Self::open`].
    pub fn kill(&self) {
        kill(&self.path());
    }
}

/// Returns when no process is left below a group, and none can start. `cgroup.kill` alone misses a container that is
/// just being started, so that start has to lose its group too.
fn kill(group: &Path) {
    // These fail if the group does not exist.
    let _ = fs::write(group.join("cgroup.max.descendants"), "0");
    while fs::write(group.join("cgroup.kill"), "1").is_ok() {
        for child in children(group) {
            remove(&child);
        }
        if children(group).is_empty() {
            return;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SYSTEMD_DRIVER: bool = true;

    /// A container that is just being started must not survive the kill. This test uses plain directories, and
    /// `vm-tests/applications/compose_trials.py` has the race with a real engine.
    #[test]
    fn a_kill_leaves_no_group_for_a_start_that_is_under_way() {
        let group = tempfile::tempdir().unwrap();
        fs::create_dir_all(group.path().join("docker-1.scope/init")).unwrap();
        kill(group.path());
        assert_eq!(fs::read_to_string(group.path().join("cgroup.max.descendants")).unwrap(), "0");
        assert!(children(group.path()).is_empty());
        kill(&group.path().join("missing"));
    }

    #[test]
    fn each_application_has_a_slice_of_its_own_at_the_top() {
        let parents =
            ["a-b", "a_b", "a.b", "a_db"].map(|name| Cgroup::new(name, SYSTEMD_DRIVER).parent);
        assert!(parents.iter().all(|parent| !parent.contains('-')));
        assert_eq!(std::collections::BTreeSet::from(parents).len(), 4);
    }
}
