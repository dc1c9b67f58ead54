//! Free disk space and the certificates' expiry, for the metrics. They are read every few seconds and kept, so
//! that a request for metrics never waits for a disk.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use parking_lot::Mutex;

use litefs_py_base::engine::{DiskMetrics, MachineMetrics};
use litefs_py_config::Config;
use litefs_py_mesh::certificate_expires;

const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Reads the free space and the certificates' expiry at intervals, and keeps the last values.
pub struct MachineWatch {
    data_dir: PathBuf,
    certificates: [(&'static str, PathBuf); 2],
    last: Mutex<MachineMetrics>,
}

impl MachineWatch {
    pub fn new(config: &Config) -> Arc<Self> {
        let tls = &config.mesh.tls;
        Arc::new(Self {
            data_dir: config.data_dir.clone(),
            certificates: [("node", tls.cert.clone()), ("ca", tls.ca.clone())],
            last: Mutex::default(),
        })
    }

    pub fn last(&self) -> MachineMetrics {
        self.last.lock().clone()
    }

    /// Refreshes the values until the node stops. If the disk hangs, this blocks one thread, and the last values stay.
    pub async fn run(self: Arc<Self>) {
        loop {
            let watch = Arc::clone(&self);
            let read = tokio::task::spawn_blocking(move || *watch.last.lock() = watch.read());
            if read.await.is_err() {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn read(&self) -> MachineMetrics {
        let disk = rustix::fs::statvfs(&self.data_dir).ok().map(|disk| DiskMetrics {
            bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
            free: disk.f_bavail.saturating_mul(disk.f_frsize),
        });
        let certificates = self.certificates.iter().filter_map(|(what, path)| {
            let pem = std::fs::read_to_string(path).ok()?;
            let expires = certificate_expires(&pem).ok()?;
            Some((*what, expires.duration_since(UNIX_EPOCH).ok()?.as_secs()))
        });
        MachineMetrics { disk, certificates: certificates.collect() }
    }
}
