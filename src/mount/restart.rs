//! Lets the daemon restart without unmounting, so that applications notice at most a pause.
//!
//! A FUSE mount outlives its daemon as long as some process holds its descriptors. An *fd store*, such as systemd's,
//! does that and passes them to the next daemon. The steps are:
//!
//! 1. The running daemon writes a [`MountRecord`] into the data directory ([`Mount::write_restart_record`]).
//! 2. It stops serving with [`Mount::stop_serving`], or it crashes. The calls of programs then wait in the kernel.
//! 3. The next daemon checks the descriptors against the record ([`InheritedMount::find`]).
//! 4. It attaches its databases ([`InheritedMount::attach_databases`]), and later starts answering
//!    ([`PausedMount::serve`]).
//!
//! Programs wait for at most [`WAIT_MAX`], over all attempts to start a daemon. After that the mount is not resumed.
//!
//! This needs FUSE passthrough for SQLite's `-shm` files. Without it, the daemon shares those with applications by
//! opening them through its own mount, and such open files are lost when it exits.

use std::os::fd::RawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use serde::{Deserialize, Serialize};

use super::mountpoint::{self, MountError};
use super::session::{Mount, MountConfig, start_helper};
use super::shared::{SharedState, ShmSharing};
use crate::nodes::names::Special;
use litefs_py_base::clock::since_boot;
use litefs_py_base::procfs;
use litefs_py_commit::file_api::Databases;
use litefs_py_fuse::{self as fuse, Connection, Notifier};

/// The time between the requests that wake the workers so that they exit.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The mount of the previous daemon.
pub struct InheritedMount {
    connection: Arc<Connection>,
    time_left: Duration,
}

impl InheritedMount {
    /// Checks that the previous daemon's mount on `path` can be resumed. `descriptors` are the mount's descriptors, which
    /// this process has inherited. `data` is the data directory.
    ///
    /// # Errors
    /// The mount cannot be resumed, and the caller has to mount again.
    pub fn find(path: &Path, data: &Path, descriptors: &[RawFd]) -> Result<Self, NotResumable> {
        let descriptors = fuse::inherited_descriptors(descriptors);
        let record = read_record(data)?;
        let connection =
            Connection::inherit(descriptors, record.max_write).map_err(NotResumable::NoRings)?;
        let device = mountpoint::device_of(path)?;
        if connection.has_ended() || device != Some(record.device) {
            return Err(NotResumable::Ended);
        }
        // The state of open files that a very old release has left cannot be taken over.
        if !litefs_py_files::is_resumable(&data.join("files")) {
            return Err(NotResumable::TooOld);
        }
        let time_left = time_left_to_resume(data);
        if time_left.is_zero() {
            Err(NotResumable::TooLate)
        } else {
            Ok(Self { connection, time_left })
        }
    }

    /// How much longer programs may be kept waiting for [`PausedMount::serve`].
    pub fn time_left(&self) -> Duration {
        self.time_left
    }

    /// Attaches the databases, so that their changes invalidate the kernel's cache. Requests still wait until
    /// [`PausedMount::serve`].
    pub fn attach_databases(
        self,
        config: MountConfig,
        databases: Arc<dyn Databases>,
    ) -> PausedMount {
        let shared = SharedState::new(&config, databases);
        // Only a mount with passthrough is ever left to the next daemon.
        shared.set_shm_sharing(ShmSharing::Passthrough);
        // The helper is a child process that keeps this daemon from hanging on its own mount if it is killed.
        start_helper(&self.connection, &config, &shared);
        shared.inodes.resume(&self.connection);
        PausedMount { connection: self.connection, shared, config }
    }
}

/// A mount that no daemon serves at the moment. Programs that use it wait.
pub struct PausedMount {
    connection: Arc<Connection>,
    shared: Arc<SharedState>,
    config: MountConfig,
}

impl PausedMount {
    pub fn path(&self) -> &Path {
        &self.config.path
    }

    /// Whether somebody has unmounted it.
    pub fn has_ended(&self) -> bool {
        self.connection.has_ended()
    }

    /// Starts answering, first the requests that the previous daemon had read but not answered. It may block briefly.
    ///
    /// # Errors
    /// The kernel refuses to resend requests, or a thread cannot be started.
    pub fn serve(self) -> Result<Mount, MountError> {
        let failed = |source| MountError::Mount { path: self.config.path.clone(), source };
        // Replaying the Raft log may have changed closed databases of which the kernel has cached pages.
        self.shared.inodes.invalidate_closed_databases();
        // Have the kernel queue the unanswered requests again. That has to happen before a worker reads its first
        // request, or that request would be resent too.
        Notifier::new(&self.connection).resend().map_err(failed)?;
        // The previous daemon may have had another value of the setting `mount.exec`.
        if let Err(error) = fuse::set_exec(&self.config.path, self.config.exec) {
            tracing::warn!(%error, "cannot change mount.exec; the old setting applies until the directory is mounted again");
        }
        end_wait(&self.config.data);
        Mount::run(self.connection, self.shared, self.config)
    }
}

impl Mount {
    /// The connection to put into the fd store. Returns `None` if the next daemon could not resume it.
    pub fn resumable_connection(&self) -> Option<Arc<Connection>> {
        self.passthrough().then(|| Arc::clone(&self.connection))
    }

    /// Writes the record that the next daemon needs to resume the mount.
    ///
    /// # Errors
    /// The mount has ended, or the file cannot be written.
    pub fn write_restart_record(&self) -> io::Result<()> {
        let device = mountpoint::device_of(&self.path)?.ok_or(io::ErrorKind::NotFound)?;
        write_record(&self.data, device, &self.connection)
    }

    /// Stops serving without unmounting, so that the next daemon can resume the mount. It blocks.
    pub fn stop_serving(mut self) {
        let Some(session) = self.joining_thread.take() else { return };
        self.connection.leave();
        // The generated file `.lag` always exists, and its attributes are never cached, so each `stat` causes a request.
        let path = self.path.join(Special::Lag.name());
        while !session.is_finished() {
            // A worker that reads `/dev/fuse` exits only after its next request, so cause one. The `stat` needs its own
            // thread, because it may stay unanswered.
            if !self.connection.uses_io_uring() {
                let connection = Arc::clone(&self.connection);
                let path = path.clone();
                std::thread::spawn(move || connection.stat(&path));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

/// The version of the whole restart state, which is the [`MountRecord`] and the saved state of each database. The record
/// itself has the same fields in the formats 1 and 2, so those are accepted too.
const FORMAT: u32 = 3;

/// The name of the file in the data directory that holds the [`MountRecord`].
const RECORD_FILE: &str = "mount";

/// What the next daemon has to know in order to resume the mount.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MountRecord {
    format: u32,
    /// The kernel's boot id. The record is ignored after a reboot.
    boot: String,
    /// The minor number of the mount's device, which identifies the connection.
    device: u32,
    /// The size of the largest write that was agreed with the kernel, in bytes.
    max_write: u32,
    /// False for a *flat* mount, which an earlier release has made with only databases in it. Its connection lacks the
    /// FUSE features that ordinary files need, so it cannot be resumed.
    #[serde(default)]
    has_files: bool,
}

/// Why the previous daemon's mount cannot be resumed.
#[derive(Debug, thiserror::Error)]
pub enum NotResumable {
    #[error("the previous daemon's mount has ended")]
    Ended,
    #[error("the node's engine was changed")]
    OtherEngine,
    #[error("the previous daemon's mount was flat")]
    Flat,
    #[error("the mount is from a release before 0.4.0")]
    TooOld,
    #[error("the previous daemon's mount uses io_uring, which this one cannot: {0}")]
    NoRings(io::Error),
    #[error("the node did not start in time")]
    TooLate,
    #[error("the previous daemon left no restart state")]
    NothingLeft,
    #[error(
        "the previous daemon's restart state has format {0}, and this version knows format {FORMAT}"
    )]
    Format(u32),
    #[error("the previous daemon's restart state cannot be read: {0}")]
    Unreadable(#[from] io::Error),
}

/// Reads the previous daemon's record.
///
/// # Errors
/// The record is missing, unreadable, of an unknown format, of a flat mount, or from before a reboot.
fn read_record(data: &Path) -> Result<MountRecord, NotResumable> {
    #[derive(Deserialize)]
    struct Version {
        format: u32,
    }
    let bytes = match fs::read(data.join(RECORD_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            return Err(NotResumable::NothingLeft);
        }
        bytes => bytes?,
    };
    // The format is read by itself first, because the record of an unknown format may not parse.
    let Version { format } = serde_json::from_slice(&bytes).map_err(io::Error::from)?;
    if !(1..=FORMAT).contains(&format) {
        return Err(NotResumable::Format(format));
    }
    let record: MountRecord = serde_json::from_slice(&bytes).map_err(io::Error::from)?;
    if record.boot != procfs::boot_id()? {
        return Err(NotResumable::NothingLeft);
    }
    if record.has_files { Ok(record) } else { Err(NotResumable::Flat) }
}

/// Writes the record atomically, and resets the time that programs have waited, since this daemon serves the mount.
///
/// # Errors
/// The file cannot be written.
fn write_record(data: &Path, device: u32, connection: &Connection) -> io::Result<()> {
    end_wait(data);
    let max_write = connection.max_write();
    let record = MountRecord {
        format: FORMAT,
        boot: procfs::boot_id()?,
        device,
        max_write,
        has_files: true,
    };
    let temporary = data.join("mount.new");
    fs::write(&temporary, serde_json::to_vec(&record)?)?;
    fs::rename(temporary, data.join(RECORD_FILE))
}

/// Removes the record after a clean unmount, which leaves nothing to resume.
pub(super) fn remove_record(data: &Path) {
    end_wait(data);
    // If it stays, the next start finds that the mount has ended.
    let _ = fs::remove_file(data.join(RECORD_FILE));
}

/// How long programs may wait for the next daemon. A healthy node starts in less time. After it, programs get errors,
/// so that no call hangs forever.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(30);

/// The file in the data directory that says when the wait began, in seconds since boot.
const WAIT_FILE: &str = "mount-waits";

/// Returns how much longer programs may be kept waiting for a daemon. `data` is the data directory.
///
/// The first call after the previous daemon has exited starts the clock, by writing [`WAIT_FILE`]. So a daemon that
/// keeps failing at its start does not get the full time at each attempt.
pub fn time_left_to_resume(data: &Path) -> Duration {
    let path = data.join(WAIT_FILE);
    let now = since_boot().as_secs();
    let written = fs::read_to_string(&path).ok().and_then(|text| text.trim().parse::<u64>().ok());
    let began = match written {
        // A time in the future is from before a reboot.
        Some(began) if began <= now => began,
        _ => {
            // If this fails, each attempt gets the full time.
            let _ = fs::write(&path, now.to_string());
            now
        }
    };
    WAIT_MAX.saturating_sub(Duration::from_secs(now - began))
}

/// Ends the wait, because a daemon serves the mount again or the mount has ended.
fn end_wait(data: &Path) {
    // If it stays, the next wait is shorter.
    let _ = fs::remove_file(data.join(WAIT_FILE));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_records_of_all_formats_are_resumed_unless_their_mount_was_flat() {
        let data = tempfile::tempdir().unwrap();
        let read_with = |fields: &str| {
            let boot = procfs::boot_id().unwrap();
            let text = format!(r#"{{"boot":"{boot}","device":7,"max_write":4096,{fields}}}"#);
            fs::write(data.path().join(RECORD_FILE), text).unwrap();
            read_record(data.path()).map(|record| record.device)
        };
        assert_eq!(read_with(r#""format":2,"has_files":true"#).unwrap(), 7);
        assert_eq!(read_with(r#""format":3,"has_files":true"#).unwrap(), 7);
        assert!(matches!(read_with(r#""format":1"#), Err(NotResumable::Flat)));
        assert!(matches!(read_with(r#""format":3,"has_files":false"#), Err(NotResumable::Flat)));
        assert!(matches!(read_with(r#""format":4"#), Err(NotResumable::Format(4))));
    }

    #[test]
    fn all_start_attempts_share_one_timeout() {
        let data = tempfile::tempdir().unwrap();
        assert_eq!(time_left_to_resume(data.path()), WAIT_MAX);
        let now = since_boot().as_secs().cast_signed();
        fs::write(data.path().join(WAIT_FILE), (now - 20).to_string()).unwrap();
        assert!(time_left_to_resume(data.path()) <= WAIT_MAX / 3);
        fs::write(data.path().join(WAIT_FILE), (now - 40).to_string()).unwrap();
        assert_eq!(time_left_to_resume(data.path()), Duration::ZERO);
        end_wait(data.path());
        assert_eq!(time_left_to_resume(data.path()), WAIT_MAX);
        fs::write(data.path().join(WAIT_FILE), (now + 1000).to_string()).unwrap();
        assert_eq!(
            time_left_to_resume(data.path()),
            WAIT_MAX,
            "a time from before a reboot is ignored"
        );
    }
}
