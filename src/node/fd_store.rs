//! Keeps the FUSE mount open while no daemon serves it, by means of systemd's file descriptor store (*fd store*).
//! `litefs-py dev` imitates that store. With it, applications continue after a restart or a crash of the daemon.
//!
//! The daemon sends the mount's descriptors to the fd store as soon as it has mounted (`sd_pid_notify_with_fds(3)`).
//! The next daemon inherits them (`sd_listen_fds(3)`). A daemon that gets a signal has to know whether another one will
//! follow, because it must unmount otherwise; see [`is_restart`].

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::process::Command;

use rustix::process::Signal;
use sd_notify::NotifyState;

use crate::data_directory::DataDirectoryError;
use litefs_py_config::{Config, EngineKind};
use litefs_py_mount::{InheritedMount, Mount, NotResumable, time_left_to_resume};

/// The name of the mount's descriptors in the fd store.
pub const MOUNT_DESCRIPTOR: &str = "litefs-py-mount";

/// The exit code after which the node is not started again (`RestartPreventExitStatus` in the unit): `EX_CONFIG`.
const EXIT_CODE_WITHOUT_RESTART: &str = "78";

/// The variable with the capacity of the fd store. systemd sets it from version 254 on, and the unit file sets it for
/// earlier versions.
const STORE_VARIABLE: &str = "FDSTORE";

fn has_store() -> bool {
    let capacity =
        std::env::var(STORE_VARIABLE).ok().and_then(|capacity| capacity.parse::<u32>().ok());
    capacity.is_some_and(|capacity| capacity > 0)
}

/// Whether this process has an fd store, and can send descriptors to it.
pub fn is_available() -> bool {
    has_store() && std::env::var_os("NOTIFY_SOCKET").is_some()
}

/// Returns the previous daemon's mount, if it can be resumed. Otherwise applications have to open their databases
/// again, and the log says why.
pub fn take_inherited_or_end(config: &Config) -> Option<InheritedMount> {
    let stored = sd_notify::listen_fds_with_names().ok()?;
    let stored: Vec<_> =
        stored.filter(|(_, name)| name == MOUNT_DESCRIPTOR).map(|(number, _)| number).collect();
    if stored.is_empty() {
        return None;
    }
    let path = &config.mount.path;
    let found = if config.engine == EngineKind::Embedded {
        InheritedMount::find(path, &config.data_dir, &stored)
    } else {
        Err(NotResumable::OtherEngine)
    };
    match found {
        Ok(mount) => Some(mount),
        // The mount is gone already, so there is nothing to end.
        Err(NotResumable::Ended) => None,
        Err(why) => {
            end_inherited_mount(path, &why);
            None
        }
    }
}

/// Ends an inherited mount that cannot be resumed.
pub fn end_inherited_mount(path: &Path, why: &dyn std::fmt::Display) {
    tracing::warn!(%why, "programs that had databases open before this start have to open them again");
    if let Err(error) = litefs_py_mount::end_by_force(path) {
        tracing::debug!(%error, "the inherited mount has already ended");
    }
}

/// Ends the inherited mount if the node cannot start until an operator acts, so that programs do not wait in vain.
pub fn end_mount_if_final(config: &Config, is_inherited: bool, why: &DataDirectoryError) {
    if is_inherited
        && matches!(why, DataDirectoryError::Removed { .. } | DataDirectoryError::Newer { .. })
    {
        end_inherited_mount(&config.mount.path, why);
    }
}

/// Puts the mount's descriptors into the fd store.
pub fn store(mount: &Mount) {
    let Some(connection) = mount.resumable_connection() else { return };
    if !is_available() {
        return;
    }
    let descriptors: Vec<BorrowedFd<'_>> = connection.descriptors().collect();
    let states = [NotifyState::FdStore, NotifyState::FdName(MOUNT_DESCRIPTOR)];
    // The record is the file from which the next daemon learns how to resume this mount.
    let stored = mount.write_restart_record().and_then(|()| {
        // The fd store may still have the descriptors of an earlier mount.
        clear();
        sd_notify::notify_with_fds(&states, &descriptors)
    });
    match stored {
        Ok(()) => tracing::info!("applications continue if this node is restarted"),
        Err(error) => tracing::warn!(%error, "the mount cannot be kept over a restart"),
    }
}

/// Removes the mount's descriptors from the fd store.
pub fn clear() {
    let states = [NotifyState::FdStoreRemove, NotifyState::FdName(MOUNT_DESCRIPTOR)];
    if is_available()
        && let Err(error) = sd_notify::notify(&states)
    {
        tracing::debug!(%error, "cannot remove the mount's descriptors from the fd store");
    }
}

/// Whether this signal begins a restart, and not a stop. SIGUSR2 always does. systemd sends SIGTERM for both.
pub fn is_restart(signal: Signal) -> bool {
    is_available() && (signal == Signal::USR2 || (signal == Signal::TERM && systemd_restarts()))
}

/// Whether systemd is about to start another daemon after the one that has just ended, soon enough for the programs
/// that wait. The unit's `ExecStopPost` command asks this before it clears the mount away.
pub fn next_daemon_follows(config: &Config) -> bool {
    // `systemd.exec(5)`: what the main process has exited with.
    let is_final = std::env::var("EXIT_STATUS").is_ok_and(|code| code == EXIT_CODE_WITHOUT_RESTART);
    // This cannot use `is_available`, because systemd gives `NOTIFY_SOCKET` only to the unit's main process.
    has_store()
        && !is_final
        && !job_is(|kind| kind == "stop")
        && !time_left_to_resume(&config.data_dir).is_zero()
}

/// A stop and a restart begin with the same signal. The unit's job tells them apart (`systemctl(1)`, list-jobs).
fn systemd_restarts() -> bool {
    job_is(|kind| kind.ends_with("restart"))
}

/// Tests the type of systemd's current job for this process's unit. After a crash there is no job.
fn job_is(wanted: impl Fn(&str) -> bool) -> bool {
    let Some(unit) = litefs_py_base::procfs::own_service() else { return false };
    let listed = Command::new("systemctl").args(["list-jobs", "--no-legend", "--plain"]).output();
    listed.is_ok_and(|output| {
        job_of(&String::from_utf8_lossy(&output.stdout), &unit).is_some_and(wanted)
    })
}

/// Finds the type of a unit's job in the output of `systemctl list-jobs`. That has a line for each job, with its
/// number, the unit, the type and the state.
fn job_of<'a>(jobs: &'a str, unit: &str) -> Option<&'a str> {
    jobs.lines().find_map(|job| {
        let mut fields = job.split_whitespace().skip(1);
        fields.next().filter(|job_unit| *job_unit == unit)?;
        fields.next()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restart_is_told_from_a_stop_by_the_units_job() {
        let unit = "litefs-py.service";
        assert_eq!(unit, "litefs-py.service");
        let jobs = "1203 other.service     restart running\n1204 litefs-py.service stop running\n";
        assert_eq!(job_of(jobs, unit), Some("stop"));
        assert_eq!(job_of("7 litefs-py.service restart running\n", unit), Some("restart"));
        assert_eq!(job_of("", unit), None);
    }
}
