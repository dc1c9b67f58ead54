//! Whoever keeps the mount while no daemon serves it: systemd, by its file descriptor store, or `litefs-py dev`, which
//! does the same. Applications then go on after a restart or a crash of the node (`docs/operations.md`).
//!
//! The mount's descriptors are sent to the keeper as soon as it is there (`sd_pid_notify_with_fds(3)`), and come back
//! with the next start (`sd_listen_fds(3)`).

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use sd_notify::NotifyState;

use crate::core::config::{Config, EngineKind};
use crate::mount::{InheritedMount, Mount, NotResumable, time_left_to_follow};
use crate::node::data_folder::DataFolderError;

/// What the descriptors are called.
pub const MOUNT_DESCRIPTOR: &str = "litefs-py-mount";

/// The exit code after which the node is not started again (`RestartPreventExitStatus` in the unit): `EX_CONFIG`.
const NOT_RESTARTED: &str = "78";

/// How many descriptors the keeper takes. systemd sets it from version 254 on, and our unit for the earlier ones.
const STORE_VARIABLE: &str = "FDSTORE";

fn has_store() -> bool {
    let most = std::env::var(STORE_VARIABLE).ok().and_then(|most| most.parse::<u32>().ok());
    most.is_some_and(|most| most > 0)
}

pub fn is_there() -> bool {
    has_store() && std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// The mount that the daemon before this one has left, if applications can go on with it. Else they have to open their
/// databases again, and the log says why.
pub fn inherited(config: &Config, has_files: bool) -> Option<InheritedMount> {
    let kept = sd_notify::listen_fds_with_names().ok()?;
    let kept: Vec<_> =
        kept.filter(|(_, name)| name == MOUNT_DESCRIPTOR).map(|(number, _)| number).collect();
    if kept.is_empty() {
        return None;
    }
    let path = &config.mount.path;
    let found = if config.engine == EngineKind::Embedded {
        InheritedMount::find(path, &config.data_dir, &kept, has_files)
    } else {
        Err(NotResumable::OtherEngine)
    };
    match found {
        Ok(mount) => Some(mount),
        Err(NotResumable::Ended) => None,
        Err(why) => {
            give_up(path, &why);
            None
        }
    }
}

/// The mount has to be made anew.
pub fn give_up(path: &Path, why: &dyn std::fmt::Display) {
    tracing::warn!(%why, "programs that had databases open before this start have to open them again");
    if let Err(error) = crate::mount::end_by_force(path) {
        tracing::debug!(%error, "the mount of before has ended");
    }
}

/// The node does not start, and will not before somebody changes something: programs need not wait for that.
pub fn give_up_if_final(config: &Config, is_inherited: bool, why: &DataFolderError) {
    if is_inherited
        && matches!(why, DataFolderError::Removed { .. } | DataFolderError::Newer { .. })
    {
        give_up(&config.mount.path, why);
    }
}

/// Has the mount kept from now on.
pub fn keep(mount: &Mount) {
    let Some(connection) = mount.to_keep().filter(|_| is_there()) else { return };
    let descriptors: Vec<BorrowedFd<'_>> = connection.descriptors().collect();
    let states = [NotifyState::FdStore, NotifyState::FdName(MOUNT_DESCRIPTOR)];
    let kept = mount.leave_record().and_then(|()| {
        // What the keeper has of an earlier mount.
        forget();
        sd_notify::notify_with_fds(&states, &descriptors)
    });
    match kept {
        Ok(()) => tracing::info!("applications go on if this node is restarted"),
        Err(error) => tracing::warn!(%error, "the mount cannot be kept over a restart"),
    }
}

/// The mount has ended.
pub fn forget() {
    let states = [NotifyState::FdStoreRemove, NotifyState::FdName(MOUNT_DESCRIPTOR)];
    if is_there()
        && let Err(error) = sd_notify::notify(&states)
    {
        tracing::debug!(%error, "the mount's descriptors are still kept");
    }
}

/// Whether another daemon is about to follow the one that was sent this signal.
pub fn is_restart(signal: Signal) -> bool {
    is_there() && (signal == Signal::USR2 || (signal == Signal::TERM && systemd_restarts()))
}

/// Whether systemd is about to start another daemon after the one that has just ended (`ExecStopPost`),
/// soon enough for the programs that wait.
pub fn is_followed(config: &Config) -> bool {
    // `systemd.exec(5)`: what the main process has exited with.
    let is_final = std::env::var("EXIT_STATUS").is_ok_and(|code| code == NOT_RESTARTED);
    // systemd tells only the main process where it can be notified.
    has_store()
        && !is_final
        && !job_is(|kind| kind == "stop")
        && !time_left_to_follow(&config.data_dir).is_zero()
}

/// A stop and a restart begin with the same signal. The unit's job tells them apart (`systemctl(1)`, list-jobs).
fn systemd_restarts() -> bool {
    job_is(|kind| kind.ends_with("restart"))
}

/// What is being done to the unit of this process. Nothing: after a crash.
fn job_is(wanted: impl Fn(&str) -> bool) -> bool {
    let cgroup = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    let Some(unit) = unit_of(&cgroup) else { return false };
    let listed = Command::new("systemctl").args(["list-jobs", "--no-legend", "--plain"]).output();
    listed.is_ok_and(|output| {
        job_of(&String::from_utf8_lossy(&output.stdout), &unit).is_some_and(wanted)
    })
}

/// `cgroups(7)`: each line ends with the path, whose last part is the unit.
fn unit_of(cgroup: &str) -> Option<String> {
    let path = cgroup.lines().find_map(|line| line.strip_prefix("0::"))?;
    path.rsplit('/').find(|part| part.ends_with(".service")).map(str::to_owned)
}

/// A line for each job: its number, the unit, the type, the state.
fn job_of<'a>(jobs: &'a str, unit: &str) -> Option<&'a str> {
    jobs.lines().find_map(|job| {
        let mut fields = job.split_whitespace().skip(1);
        fields.next().filter(|of| *of == unit)?;
        fields.next()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_told_from_a_stop_by_the_units_job() {
        let unit = unit_of("0::/system.slice/litefs-py.service\n").unwrap();
        assert_eq!(unit, "litefs-py.service");
        let jobs = "1203 other.service     restart running\n1204 litefs-py.service stop running\n";
        assert_eq!(job_of(jobs, &unit), Some("stop"));
        assert_eq!(job_of("7 litefs-py.service restart running\n", &unit), Some("restart"));
        assert_eq!(job_of("", &unit), None);
        assert_eq!(unit_of("0::/init.scope\n"), None);
    }
}
