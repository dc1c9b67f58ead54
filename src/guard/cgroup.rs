//! The control group of a Compose project, by which its containers are killed without the help of Docker or systemd.
//!
//! The kernel's `Documentation/admin-guide/cgroup-v2.rst` describes the files. All calls block.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::tool;

pub const ROOT: &str = "/sys/fs/cgroup";

const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Cgroup {
    /// The value of `cgroup_parent`: a slice with Docker's systemd driver, and otherwise a path.
    pub parent: String,
}

fn children(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries
        .filter(|one| one.file_type().is_ok_and(|it| it.is_dir()))
        .map(|one| one.path())
        .collect()
}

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
    pub fn new(application: &str, has_systemd_driver: bool) -> Self {
        // A dash in the name of a slice means nesting (`systemd.slice(5)`).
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

    /// Lets containers start.
    pub fn open(&self) -> io::Result<()> {
        self.create()?;
        fs::write(self.path().join("cgroup.max.descendants"), "max")
    }

    pub fn kill(&self) {
        kill(&self.path());
    }
}

/// Rule 81: returns when no process is left, and none can start. `cgroup.kill` alone misses a container that is just
/// being started, so that start has to lose its group too.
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

    /// Rule 81: a container that is just being started must not survive the kill. This test uses plain directories, and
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
