//! Creates the FUSE mount of the embedded engine, or resumes that of the previous daemon.
//!
//! While the daemon restarts, systemd's file descriptor store keeps the FUSE connection open, and programs that use the
//! mount wait. The next daemon *inherits* the connection. That mount stays *paused* until the Raft log is replayed, and
//! [`mount`] then resumes it. If it cannot be resumed, it is ended, and programs have to open their files again.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::data_directory::DataDirectory;
use crate::error::{NodeError, run_blocking};
use crate::fd_store;
use crate::parts::Parts;
use crate::restart::{KILL_VISIBLE_TIMEOUT, RETRY_DELAY};
use litefs_py_base::accounts;
use litefs_py_blocks::Blocks;
use litefs_py_commit::AllDatabases;
use litefs_py_config::{Config, Immutable, Passthrough};
use litefs_py_files::{Files, LeaseTiming, Permissions, Start, Timing};
use litefs_py_mount::{HelperConfig, Mount, MountConfig, MountError, PausedMount};

/// Each start of the node has a range of file handles of its own, with this many bits.
const HANDLE_BITS: u32 = 24;

/// Returns two times of the ordinary files: how long a node keeps its file locks without renewing its lease, and how
/// long content that no file uses any more is kept. Tests shorten both with environment variables.
fn timing() -> Timing {
    let from_variable = |name| Some(Duration::from_millis(std::env::var(name).ok()?.parse().ok()?));
    let Timing { lease, expiry } = Timing::default();
    Timing {
        lease: LeaseTiming {
            time: from_variable("LITEFS_PY_DEV_LEASE_MS").unwrap_or(lease.time),
            ..lease
        },
        expiry: from_variable("LITEFS_PY_DEV_EXPIRY_MS").unwrap_or(expiry),
    }
}

/// Loads the state of the ordinary files, and builds the mount's configuration around it.
pub fn load_mount_config(
    config: &Config,
    directory: &DataDirectory,
    databases: &Arc<AllDatabases>,
    blocks: &Arc<Blocks>,
    start: Start,
) -> Result<MountConfig, NodeError> {
    let settings = &config.mount;
    let owner = accounts::user(&settings.owner)?;
    let group = accounts::group(Some(&settings.group))?.unwrap_or(0);
    // The default permissions of files: the configured mode, without the bits for execution.
    let defaults = Permissions {
        mode: libc::S_IFREG | u32::from(settings.mode.0 & 0o666),
        uid: owner,
        gid: group,
    };
    let (databases, blocks) = (Arc::clone(databases), Arc::clone(blocks));
    let files = Files::load(databases, blocks, directory.part("files"), defaults, timing(), start);
    Ok(MountConfig {
        files: files.map_err(NodeError::io("read the drafts of files"))?,
        path: settings.path.clone(),
        owner,
        group,
        mode: settings.mode.0,
        allow_other: settings.allow_other,
        exec: settings.exec,
        passthrough: settings.passthrough == Passthrough::Auto,
        immutable: settings.immutable == Immutable::Auto,
        helper: Some(HelperConfig { has_fd_store: fd_store::is_available() }),
        data: directory.path().to_owned(),
        // Programs may still use handles of the previous daemon, so the ranges must not overlap. The boot number is
        // at least the time in seconds, and no daemon opens 2^24 files for each second that it runs.
        first_handle: directory.boot().0 << HANDLE_BITS,
    })
}

/// Ends the inherited mount, if this daemon does not resume it in time.
pub async fn end_mount_after_deadline(
    paused: Arc<Mutex<Option<PausedMount>>>,
    databases: Arc<AllDatabases>,
    time_left: Duration,
) {
    tokio::time::sleep(time_left).await;
    let late = paused.lock().take();
    if let Some(late) = late {
        disconnect_programs(late, databases, "the node has not started in time").await;
    }
}

/// Ends the inherited mount, and forgets the files that programs had open on it.
async fn disconnect_programs(paused: PausedMount, databases: Arc<AllDatabases>, why: &'static str) {
    let disconnect = move || {
        fd_store::end_inherited_mount(paused.path(), &why);
        for database in databases.all() {
            database.close_all_handles();
        }
    };
    if let Err(error) = run_blocking(disconnect).await {
        tracing::error!(%error, "cannot end the inherited mount; programs may still wait for it");
    }
}

/// Resumes the inherited mount, or creates a new one and puts it into the fd store for the next daemon.
pub async fn mount(config: &Config, parts: &Parts) -> Result<Mount, NodeError> {
    let paused = parts.paused_mount.lock().take();
    match paused {
        Some(paused) if !paused.has_ended() => {
            return Ok(run_blocking(move || paused.serve()).await??);
        }
        Some(ended) => {
            let databases = Arc::clone(&parts.context.databases);
            disconnect_programs(ended, databases, "the mount was taken away").await;
        }
        None => {}
    }
    // There is no mount to resume, so a new one is made.
    let settings = &config.mount;
    std::fs::create_dir_all(&settings.path).or_else(|error| match error.kind() {
        // It is there already, or a dead daemon is still mounted on it: `Mount::start` tells them apart.
        ErrorKind::AlreadyExists | ErrorKind::NotConnected => Ok(()),
        _ => Err(NodeError::Io { what: "make the mount point", source: error }),
    })?;
    let databases = &parts.context.databases;
    let blocks = &parts.context.blocks;
    let mount_config =
        load_mount_config(config, &parts.directory, databases, blocks, Start::NewMount)?;
    let started = Instant::now();
    loop {
        let databases = Arc::clone(&parts.context.databases);
        let config = mount_config.clone();
        match run_blocking(move || Mount::start(config, databases)).await? {
            // A daemon that was just killed releases the data directory a little before its mount ends.
            Err(MountError::InUse { .. }) if started.elapsed() < KILL_VISIBLE_TIMEOUT => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            mounted => {
                let mount = mounted?;
                fd_store::store(&mount);
                return Ok(mount);
            }
        }
    }
}
