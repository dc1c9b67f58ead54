//! A mount outlives its daemon as long as somebody keeps its descriptors. The next daemon goes on with it, and the
//! applications notice a pause at most.
//!
//! This works where the shm is passed through to the kernel. Elsewhere the daemon itself maps files of its mount, and
//! those go with it.

use std::fs;
use std::io;
use std::os::fd::RawFd;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::config::MountConfig;
use super::mountpoint::{self, MountError};
use super::record::{self, NotResumable};
use super::session::Mount;
use super::shared::Shared;
use super::waiting;
use crate::commit::file_api::Databases;
use crate::fuse::{self, Connection, Notifier};
use crate::mount::nodes::names::Special;

/// Between two requests that end the threads.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The mount of a daemon that has ended.
pub struct InheritedMount {
    connection: Arc<Connection>,
    time_left: Duration,
}

impl InheritedMount {
    /// `kept`: the numbers of its descriptors, which are this process's now. `data`: the data folder.
    ///
    /// # Errors
    /// Why the mount has to be made anew.
    pub fn find(
        path: &Path,
        data: &Path,
        kept: &[RawFd],
        has_files: bool,
    ) -> Result<Self, NotResumable> {
        let kept = fuse::inherited_descriptors(kept);
        let record = record::read(data)?;
        let connection = Connection::take_over(kept, record.max_write);
        let device = mountpoint::device_of(path)?;
        if connection.has_ended() || device != Some(record.device) {
            return Err(NotResumable::Ended);
        }
        if record.has_files != has_files {
            return Err(NotResumable::OtherFiles);
        }
        let time_left = waiting::time_left(data);
        if time_left.is_zero() {
            Err(NotResumable::TooLate)
        } else {
            Ok(Self { connection, time_left })
        }
    }

    /// For so long programs wait for [`PausedMount::serve`].
    pub fn time_left(&self) -> Duration {
        self.time_left
    }

    /// From now on the databases' changes reach the kernel's cache. Requests wait until [`PausedMount::serve`].
    pub fn connect(self, config: MountConfig, databases: Arc<dyn Databases>) -> PausedMount {
        let shared = Shared::of(&config, databases);
        shared.set_passthrough(true);
        shared.tree.go_on(&self.connection);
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

    /// Somebody has unmounted it.
    pub fn has_ended(&self) -> bool {
        self.connection.has_ended()
    }

    /// Begins to answer, first what the last daemon had read and not answered. May block for a moment.
    ///
    /// # Errors
    /// The kernel's; or no thread can be started.
    pub fn serve(self) -> Result<Mount, MountError> {
        let failed = |source| MountError::Mount { path: self.config.path.clone(), source };
        // What the kernel has cached of the others, the replayed log may have changed.
        self.shared.tree.forget_closed_files();
        // Before anything is read: that would be sent again, too.
        Notifier::new(&self.connection).resend().map_err(failed)?;
        // The last daemon may have had another setting.
        if let Err(error) = fuse::set_exec(&self.config.path, self.config.exec) {
            tracing::warn!(%error, "mount.exec stays as it was until the folder is mounted anew");
        }
        waiting::is_over(&self.config.data);
        Mount::run(self.connection, self.shared, self.config)
    }
}

impl Mount {
    /// For whoever keeps the mount while no daemon serves it. `None`: the next daemon could not go on with it.
    pub fn to_keep(&self) -> Option<Arc<Connection>> {
        self.passthrough().then(|| Arc::clone(&self.connection))
    }

    /// Writes down what the next daemon has to know.
    ///
    /// # Errors
    /// The disk's.
    pub fn leave_record(&self) -> io::Result<()> {
        let device = mountpoint::device_of(&self.path)?.ok_or(io::ErrorKind::NotFound)?;
        record::write(&self.data, device, self.connection.max_write(), self.files.is_some())
    }

    /// Leaves the mount to the next daemon. To be called from a thread that may block.
    pub fn leave(mut self) {
        let Some(session) = self.session.take() else { return };
        self.connection.leave();
        let path = self.path.join(Special::Lag.name());
        while !session.is_finished() {
            // Each of the threads ends with the next request. This makes one.
            let asked = path.clone();
            std::thread::spawn(move || fs::metadata(asked));
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}
