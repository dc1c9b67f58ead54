//! Polls a running LiteFS process, caches its status, and decides when it has to be killed and started again.
//!
//! That is when it has stopped answering, when its mount has gone, or when it has to read a restored cluster id.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::node::{Litefs, PreparedMountPoint};
use crate::timing;
use litefs_py_base::procfs;

/// The interval between requests for LiteFS's status.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shorter interval for a while after each new Raft log entry, because LiteFS's role is then about to change.
const CHANGE_POLL_INTERVAL: Duration = Duration::from_millis(20);
const CHANGE_POLL_DURATION: Duration = Duration::from_secs(1);
/// How long LiteFS may take to report its status. This is longer than any harmless pause of the machine.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// How long after its first answer LiteFS must have mounted its file system.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(2);

/// Polls LiteFS, and caches its status, its lag and whether it has mounted. Returns only when LiteFS has to be killed,
/// with the reason. `mount_point` is held until the mount exists.
pub(super) async fn watch_health(litefs: Arc<Litefs>, mount_point: PreparedMountPoint) -> String {
    let mut mount_point = Some(mount_point);
    let mut last_answer: Option<Instant> = None;
    let mut first_answer: Option<Instant> = None;
    let mut lag_read: Option<Instant> = None;
    let mut applied = litefs.raft.applied();
    let mut log_changed = Instant::now();
    loop {
        match litefs.client.status(STATUS_TIMEOUT).await {
            Ok(status) => {
                last_answer = Some(Instant::now());
                let first_answer = *first_answer.get_or_insert_with(Instant::now);
                *litefs.process.failure.lock() = None;
                *litefs.process.status.lock() = status;
                let mounted = update_mount_state(&litefs, &mut mount_point).await;
                if mounted == Some(false) && first_answer.elapsed() > MOUNT_TIMEOUT {
                    return "something has removed its mount".to_owned();
                }
                if let Some(why) = restore_cluster_id_for_restart(&litefs).await {
                    return why;
                }
                litefs.open_or_close_shm_files().await;
                // The lag needs a request of its own, so it is read less often than the status.
                if lag_read.is_none_or(|at| at.elapsed() > STATUS_TIMEOUT) {
                    lag_read = Some(Instant::now());
                    if let Ok(lag) = litefs.client.lag(STATUS_TIMEOUT).await {
                        *litefs.process.lag.lock() = Some((lag, std::time::Instant::now()));
                    }
                }
            }
            Err(error) => {
                // A LiteFS that has never answered is still starting, and is not killed however long that takes.
                let is_primary = litefs.process.status.lock().primary;
                let silence_max = timing::silent_litefs(litefs.settings.ttl, is_primary);
                if let Some(at) = last_answer
                    && at.elapsed() > silence_max
                {
                    return format!("it has not answered for {silence_max:?}: {error}");
                }
            }
        }
        let pause = if log_changed.elapsed() < CHANGE_POLL_DURATION {
            CHANGE_POLL_INTERVAL
        } else {
            POLL_INTERVAL
        };
        tokio::select! {
            // With this engine, every log entry is about the lease, so poll faster for a while.
            changed = applied.changed(), if pause == POLL_INTERVAL => match changed {
                Ok(()) => log_changed = Instant::now(),
                Err(_) => return "the node is stopping".to_owned(),
            },
            () = sleep(pause) => {}
        }
    }
}

/// Returns and caches whether LiteFS's mount exists. Once it does, this drops the prepared `mount_point`. Returns
/// `None`, and changes nothing, if the mount table cannot be read.
async fn update_mount_state(
    litefs: &Litefs,
    mount_point: &mut Option<PreparedMountPoint>,
) -> Option<bool> {
    // Read the kernel's mount table, because a request to the mount itself hangs if LiteFS does.
    let mount = litefs.settings.mount.clone();
    let mounted = tokio::task::spawn_blocking(move || look_up_mount(&mount));
    let mounted = mounted.await.unwrap_or(Some(true))?;
    // Dropping the mount point may change its mode, so it can block.
    if let Some(mount_point) = mount_point.take_if(|_| mounted) {
        let _ = tokio::task::spawn_blocking(move || drop(mount_point)).await;
    }
    *litefs.process.is_mounted.lock() = mounted;
    Some(mounted)
}

/// A crash in a cluster's first election can leave no node with LiteFS's id for the cluster, and then none can become
/// primary. This writes the id from the Raft log to LiteFS's directory in that case. LiteFS reads it only at its start,
/// so this then returns the reason for a restart.
async fn restore_cluster_id_for_restart(litefs: &Litefs) -> Option<String> {
    match litefs.restore_cluster_id().await {
        Ok(false) => None,
        Ok(true) => Some("no node had the cluster id, so it starts again with it".to_owned()),
        Err(error) => Some(format!("cannot store the cluster id for it: {error}")),
    }
}

/// Whether a FUSE file system is mounted there, by the kernel's table.
pub(super) fn is_mounted(path: &Path) -> bool {
    look_up_mount(path) == Some(true)
}

/// Like [`is_mounted`], but returns `None` if the table cannot be read.
fn look_up_mount(path: &Path) -> Option<bool> {
    let table = procfs::mounts().ok()?;
    let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
    Some(table.iter().any(|mount| mount.point == path && mount.kind.starts_with("fuse")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_file_system_is_not_taken_for_litefs() {
        assert!(!is_mounted(Path::new("/proc")));
        assert!(!is_mounted(Path::new("/proc/self")));
    }
}
