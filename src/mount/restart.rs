//! Restarts the daemon without unmounting. A mount outlives its daemon as long as the fd store has its descriptors. The
//! next daemon resumes it, and applications notice at most a pause.
//!
//! This needs passthrough. Without it, the daemon itself has files of its mount open, and those are lost when it exits.

use std::io;
use std::os::fd::RawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::config::MountConfig;
use super::mountpoint::{self, MountError};
use super::record::{self, NotResumable};
use super::session::{Mount, start_helper};
use super::shared::{Shared, ShmSharing};
use super::waiting;
use crate::nodes::names::Special;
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
    /// `descriptors` are the mount's descriptors, which this process has inherited. `data` is the data directory.
    ///
    /// # Errors
    /// The mount cannot be resumed, and the caller has to mount again.
    pub fn find(path: &Path, data: &Path, descriptors: &[RawFd]) -> Result<Self, NotResumable> {
        let descriptors = fuse::inherited_descriptors(descriptors);
        let record = record::read(data)?;
        let connection =
            Connection::inherit(descriptors, record.max_write).map_err(NotResumable::NoRings)?;
        let device = mountpoint::device_of(path)?;
        if connection.has_ended() || device != Some(record.device) {
            return Err(NotResumable::Ended);
        }
        if !litefs_py_files::is_resumable(&data.join("files")) {
            return Err(NotResumable::TooOld);
        }
        let time_left = waiting::time_left(data);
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

    /// From now on the databases' changes reach the kernel's cache. Requests wait until [`PausedMount::serve`].
    pub fn connect(self, config: MountConfig, databases: Arc<dyn Databases>) -> PausedMount {
        let shared = Shared::of(&config, databases);
        shared.set_shm_sharing(ShmSharing::Passthrough);
        start_helper(&self.connection, &config, &shared);
        shared.inodes.resume(&self.connection);
        PausedMount { connection: self.connection, shared, config }
    }
}

/// A mount that no daemon serves at the moment. Programs that use it wait.
pub struct PausedMount {
    connection: Arc<Connection>,
    shared: Arc<Shared>,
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
        // Replaying the log may have changed closed databases of which the kernel has cached pages.
        self.shared.inodes.invalidate_closed_databases();
        // This comes before the first read, or that request would be resent too.
        Notifier::new(&self.connection).resend().map_err(failed)?;
        // The previous daemon may have had another setting.
        if let Err(error) = fuse::set_exec(&self.config.path, self.config.exec) {
            tracing::warn!(%error, "cannot change mount.exec; the old setting applies until the directory is mounted again");
        }
        waiting::reset(&self.config.data);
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
        record::write(&self.data, device, &self.connection)
    }

    /// Stops serving without unmounting, so that the next daemon can resume the mount. It blocks.
    pub fn leave(mut self) {
        let Some(session) = self.session.take() else { return };
        self.connection.leave();
        let path = self.path.join(Special::Lag.name());
        while !session.is_finished() {
            // A worker of `/dev/fuse` exits after its next request, so this causes one.
            if !self.connection.uses_io_uring() {
                let connection = Arc::clone(&self.connection);
                let asked = path.clone();
                std::thread::spawn(move || connection.stat(&asked));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
