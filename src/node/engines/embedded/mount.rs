//! Mounts the databases where the configuration says.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::blocks::Blocks;
use crate::commit::AllDatabases;
use crate::core::config::{Config, Immutable, Passthrough};
use crate::files::{Files, Lease, Permissions, Timing};
use crate::mount::{Mount, MountConfig, MountError, PausedMount};
use crate::node::accounts;
use crate::node::data_folder::DataFolder;
use crate::node::error::{NodeError, run_blocking};
use crate::node::mount_keeper;
use crate::node::parts::Parts;
use crate::node::takeover::{KILL_VISIBLE_TIMEOUT, RETRY_DELAY};

/// So many files may be opened between two starts of the node, each of which has a number of its own.
const HANDLE_BITS: u32 = 24;

/// Tests shorten the lease of file locks, and the time for which unused content stays, with these variables.
fn timing() -> Timing {
    let set = |name| Some(Duration::from_millis(std::env::var(name).ok()?.parse().ok()?));
    let Timing { lease, expiry } = Timing::default();
    Timing {
        lease: Lease { time: set("LITEFS_PY_DEV_LEASE_MS").unwrap_or(lease.time), ..lease },
        expiry: set("LITEFS_PY_DEV_EXPIRY_MS").unwrap_or(expiry),
    }
}

/// How the databases are to be mounted. `goes_on`: with the mount of the last daemon.
pub fn mount_config(
    config: &Config,
    folder: &DataFolder,
    databases: &Arc<AllDatabases>,
    blocks: &Arc<Blocks>,
    goes_on: bool,
) -> Result<MountConfig, NodeError> {
    let settings = &config.mount;
    let (owner, group) =
        (accounts::user(&settings.owner)?, accounts::group(Some(&settings.group))?.unwrap_or(0));
    let defaults = Permissions {
        mode: libc::S_IFREG | u32::from(settings.mode.0 & 0o666),
        uid: owner,
        gid: group,
    };
    let files = config.has_files().then(|| {
        let (databases, blocks) = (Arc::clone(databases), Arc::clone(blocks));
        Files::load(databases, blocks, folder.part("files"), defaults, timing(), goes_on)
    });
    Ok(MountConfig {
        files: files.transpose().map_err(NodeError::io("read the drafts of files"))?,
        path: settings.path.clone(),
        owner,
        group,
        mode: settings.mode.0,
        allow_other: settings.allow_other,
        exec: settings.exec && config.has_files(),
        passthrough: settings.passthrough == Passthrough::Auto,
        immutable: settings.immutable == Immutable::Auto,
        data: folder.path().to_owned(),
        // Each start has a higher number, and opens fewer files than that in the seconds between two.
        first_handle: folder.boot().0 << HANDLE_BITS,
    })
}

/// Ends the mount of the last daemon, if this one does not serve it in time.
pub async fn end_late_mount(
    paused: Arc<Mutex<Option<PausedMount>>>,
    databases: Arc<AllDatabases>,
    time_left: Duration,
) {
    tokio::time::sleep(time_left).await;
    let late = paused.lock().take();
    if let Some(late) = late {
        let_programs_go(late, databases, "the node has not started in time").await;
    }
}

/// Nobody has a database open any more.
async fn let_programs_go(paused: PausedMount, databases: Arc<AllDatabases>, why: &'static str) {
    let let_go = move || {
        mount_keeper::give_up(paused.path(), &why);
        for database in databases.all() {
            database.everybody_left();
        }
    };
    if let Err(error) = run_blocking(let_go).await {
        tracing::error!(%error, "programs may still wait for the mount of before");
    }
}

/// Goes on with the mount of the last daemon, or makes one and has it kept for the next.
pub async fn mount(config: &Config, parts: &Parts) -> Result<Mount, NodeError> {
    let paused = parts.paused_mount.lock().take();
    match paused {
        Some(paused) if !paused.has_ended() => {
            return Ok(run_blocking(move || paused.serve()).await??);
        }
        Some(ended) => {
            let databases = Arc::clone(&parts.membership.databases);
            let_programs_go(ended, databases, "the mount was taken away").await;
        }
        None => {}
    }
    let settings = &config.mount;
    std::fs::create_dir_all(&settings.path).or_else(|error| match error.kind() {
        // It is there already, or a dead daemon is still mounted on it: `Mount::start` tells them apart.
        ErrorKind::AlreadyExists | ErrorKind::NotConnected => Ok(()),
        _ => Err(NodeError::Io { what: "make the mount point", source: error }),
    })?;
    let (databases, blocks) = (&parts.membership.databases, &parts.membership.blocks);
    let mount_config = mount_config(config, &parts.folder, databases, blocks, false)?;
    let started = Instant::now();
    loop {
        let databases = Arc::clone(&parts.membership.databases);
        let config = mount_config.clone();
        match run_blocking(move || Mount::start(config, databases)).await? {
            // The mount of a daemon that was just killed ends a little later than its lock.
            Err(MountError::InUse { .. }) if started.elapsed() < KILL_VISIBLE_TIMEOUT => {
                tokio::time::sleep(RETRY_DELAY).await;
            }
            mounted => {
                let mount = mounted?;
                mount_keeper::keep(&mount);
                return Ok(mount);
            }
        }
    }
}
