//! Keeps the time at which an application last ran on this machine, so that an outage can be dated.

use std::fs::File;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use litefs_py_base::engine::Status;
use litefs_py_supervision::Job;

const STORE_INTERVAL: Duration = Duration::from_secs(5);

/// Remembers when an application last ran on this machine. After a power cut of all machines, that is the only evidence
/// of when its outage began.
///
/// The time is the modification time of an empty file, which is never synced. A node without applications writes
/// nothing.
pub struct Activity {
    path: PathBuf,
    last: Mutex<Option<SystemTime>>,
    is_active: AtomicBool,
}

impl Activity {
    pub fn open(path: PathBuf) -> Arc<Self> {
        let last = path.metadata().and_then(|file| file.modified()).ok();
        Arc::new(Self { path, last: Mutex::new(last), is_active: AtomicBool::new(false) })
    }

    /// When an application last ran here, in milliseconds since 1970.
    pub fn last_ms(&self) -> Option<i64> {
        let last = (*self.last.lock())?;
        i64::try_from(last.duration_since(UNIX_EPOCH).ok()?.as_millis()).ok()
    }

    /// Notes whether an application runs here now. After a reboot, the log may still name this node as an application's
    /// machine although nothing runs. So the application's supervisor must also report that it works steadily under the
    /// current permission to run, which the epoch identifies.
    pub fn update(&self, status: &Status) {
        let is_active = status.applications.iter().any(|application| {
            let steady_epoch =
                application.active_findings().and_then(|findings| findings.steady_epoch);
            application.node.as_ref() == Some(&status.name) && steady_epoch == application.epoch
        });
        self.is_active.store(is_active, Ordering::Relaxed);
    }

    /// Updates the file at intervals, until the node stops. While this fails, an outage would be dated too early.
    pub async fn store(self: Arc<Self>) {
        let store = || async {
            if !self.is_active.load(Ordering::Relaxed) {
                return Ok(());
            }
            let (path, now) = (self.path.clone(), SystemTime::now());
            *self.last.lock() = Some(now);
            tokio::task::spawn_blocking(move || File::create(path)?.set_modified(now)).await?
        };
        Job::new("noting when an application last ran", STORE_INTERVAL).repeat(store).await;
    }
}
