//! Finds the control groups by which a rule of the firewall tells whose socket a packet belongs to (`cgroups(7)`). So
//! the guard and the application can still connect while the ports are closed to all others. All functions here block
//! the calling thread.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use procfs::process::Process;

use crate::cgroup::{self, ROOT};
use crate::payload::own_service;
use crate::processes::sample_descendants;
use litefs_py_base::procfs::{pids, program_of};

/// The name of a group that a guard has made for itself begins with this.
const OWN_PREFIX: &str = "litefs-py-guard-";

/// A control group of version 2 that exists.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ControlGroup {
    /// Its path below [`ROOT`], as nftables wants it.
    pub path: String,
    /// Its depth in the hierarchy.
    pub level: usize,
    /// The kernel's number of the group. A loaded rule holds this number, which is another one if the group is made
    /// again.
    pub id: u64,
}

/// Where the hierarchy is mounted. A machine that still has version 1 mounts it beside that.
fn hierarchy() -> PathBuf {
    let beside = Path::new(ROOT).join("unified");
    if beside.join("cgroup.procs").exists() { beside } else { ROOT.into() }
}

/// The path of a process's group in the hierarchy of version 2.
fn group_of(pid: u32) -> Option<String> {
    let groups = Process::new(pid.cast_signed()).ok()?.cgroups().ok()?;
    groups.into_iter().find(|group| group.hierarchy == 0).map(|group| group.pathname)
}

impl ControlGroup {
    /// Looks up a group by its path. Returns `None` for a missing group, and for the top one, which has all processes.
    pub fn named(name: &str) -> Option<Self> {
        let within = Path::new(name.trim_start_matches('/'));
        let directory = hierarchy().join(within);
        let path = directory.strip_prefix(ROOT).ok()?.to_str()?.to_owned();
        let level = within.iter().count();
        let id = directory.metadata().ok()?.ino();
        (level > 0 && !path.contains('"')).then_some(Self { path, level, id })
    }

    /// The group of Docker's engine, whose proxy passes on the connections to a published port of localhost.
    pub fn for_docker() -> Option<Self> {
        let is_engine = |pid: &u32| program_of(*pid).is_some_and(|name| name == "dockerd");
        Self::named(&group_of(pids().find(is_engine)?)?)
    }
}

/// The control group that has the guard with its children, and nothing else.
pub struct OwnGroup {
    pub group: ControlGroup,
    /// The directory of a group that was made for this purpose. A guard that is a service has one already.
    made: Option<PathBuf>,
}

impl OwnGroup {
    /// Returns the group of the guard's service. A guard that is no service makes a group, and moves there with its
    /// descendants.
    pub fn enter() -> io::Result<Self> {
        let unknown = || io::Error::other("the guard is in no control group of version 2");
        let present = group_of(std::process::id()).ok_or_else(unknown)?;
        if own_service().is_some() {
            return Ok(Self {
                group: ControlGroup::named(&present).ok_or_else(unknown)?,
                made: None,
            });
        }
        let parent = hierarchy().join(present.trim_start_matches('/'));
        for entry in fs::read_dir(&parent)?.flatten() {
            let name = entry.file_name();
            let guard = name.to_str().and_then(|name| name.strip_prefix(OWN_PREFIX));
            if guard.is_some_and(|pid| !Path::new("/proc").join(pid).exists()) {
                // A guard that was killed has left it. This fails while it has processes.
                let _ = fs::remove_dir(entry.path());
            }
        }
        let name = format!("{OWN_PREFIX}{}", std::process::id());
        let directory = parent.join(&name);
        fs::create_dir_all(&directory)?;
        let group = ControlGroup::named(&format!("{present}/{name}")).ok_or_else(unknown)?;
        let own = Self { group, made: Some(directory.clone()) };
        fs::write(directory.join("cgroup.procs"), "0")?;
        move_all(&sample_descendants(), &directory);
        Ok(own)
    }
}

fn move_all(pids: &[u32], group: &Path) {
    for pid in pids {
        // It fails if the process has just ended.
        let _ = fs::write(group.join("cgroup.procs"), pid.to_string());
    }
}

/// Returns the processes to the group from which they came.
impl Drop for OwnGroup {
    fn drop(&mut self) {
        let Some(directory) = &self.made else { return };
        // A process may start another one meanwhile.
        for _ in 0..8 {
            move_all(&cgroup::processes(directory), &directory.join(".."));
            if fs::remove_dir(directory).is_ok() {
                return;
            }
        }
    }
}
