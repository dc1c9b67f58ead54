//! Opens the data directory at a start, also when the previous daemon was killed and still holds it.
//!
//! A daemon without FUSE passthrough that was killed together with the mount's helper may be unable to exit: the
//! kernel waits for it to answer for pages of a shm file that was mapped through its own mount. Its lock on the data
//! directory would then be held for ever. So its mount is ended by force first, and no start hangs.

use std::time::{Duration, Instant};

use super::data_directory::{DataDirectory, DataDirectoryError};
use litefs_py_config::Config;
use litefs_py_mount::end_by_force;

/// How long a killed daemon may take to release its data directory, once its mount has ended.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long it takes at most until the system shows that a process was killed, and its mount ends.
pub const KILL_VISIBLE_TIMEOUT: Duration = Duration::from_millis(500);

/// The delay between attempts to take what a killed daemon still holds.
pub const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Opens the data directory, and retries while a killed daemon holds it. `is_resuming` is true if this daemon has
/// inherited the mount, which should then survive.
pub async fn open_data_directory(
    config: &Config,
    is_resuming: bool,
) -> Result<DataDirectory, DataDirectoryError> {
    let started = Instant::now();
    loop {
        let opened = DataDirectory::open(&config.data_dir, &config.cluster, config.node.id);
        let in_use = matches!(opened, Err(DataDirectoryError::InUse(_)));
        let is_dead = in_use && DataDirectory::holder_is_exiting(&config.data_dir);
        let timeout = if is_dead { RELEASE_TIMEOUT } else { KILL_VISIBLE_TIMEOUT };
        if !in_use || started.elapsed() > timeout {
            return opened;
        }
        // With passthrough, a killed daemon soon exits by itself.
        if is_dead && (!is_resuming || started.elapsed() > RELEASE_TIMEOUT / 2) {
            tracing::warn!(path = ?config.mount.path, "ending the mount of a daemon that was killed");
            if let Err(error) = end_by_force(&config.mount.path) {
                tracing::debug!(%error, "the killed daemon has no mount");
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
