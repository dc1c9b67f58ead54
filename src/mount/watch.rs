//! Lets the node notice that programs can no longer use the mount, because it was detached or its workers are stuck.
//!
//! It sends the mount no request, because a daemon that waits for its own mount cannot be killed.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::mountpoint::{device_of, resolve};
use super::session::Mount;
use litefs_py_base::procfs::MOUNT_TABLE;
use litefs_py_fuse::Connection;

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Observes a running mount without keeping it alive.
#[derive(Debug, Clone)]
pub struct MountWatch {
    path: PathBuf,
    connection: Weak<Connection>,
}

impl MountWatch {
    /// Creates the watch. It blocks while it resolves the mount's path.
    pub fn new(mount: &Mount) -> Self {
        Self { path: resolve(&mount.path), connection: Arc::downgrade(&mount.connection) }
    }

    /// The number of the request that is waiting for a worker, if one is. If it stays the same, the workers are stuck.
    pub fn waiting_request(&self) -> Option<u64> {
        self.connection.upgrade()?.probe_progress()
    }

    /// Waits until the mount is no longer at its path. After `umount --lazy`, the connection lives on while a file is
    /// open, but no path leads to it.
    pub async fn detached(&self) {
        if let Err(error) = self.follow_mount_table().await {
            tracing::warn!(path = ?self.path, %error, "cannot watch whether the mount stays attached");
            std::future::pending::<()>().await;
        }
    }

    /// Returns when the mount has left the mount table. The table has a priority event after each change
    /// (`proc_pid_mounts(5)`), so it is only read again then.
    async fn follow_mount_table(&self) -> io::Result<()> {
        let table = File::open(MOUNT_TABLE)?;
        let device = device_of(&self.path)?.ok_or(io::ErrorKind::NotFound)?;
        while device_of(&self.path)? == Some(device) {
            let now = Some(&Timespec { tv_sec: 0, tv_nsec: 0 });
            while poll(&mut [PollFd::new(&table, PollFlags::PRI)], now) == Ok(0) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }
}
