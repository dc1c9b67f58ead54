//! Runs the migration of `litefs-py serve` on one node at a time (Rule 190).
//!
//! With the embedded engine, a lock on the mount keeps the nodes apart. LiteFS has none, and only its primary can write. So
//! there the primary's role is the lock: a node asks for it, and the primary keeps it until its own migration has ended.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::{sleep, timeout};

use super::arguments::Args;
use super::children::{Children, End};
use super::readiness::{POLL_INTERVAL, wait_until_current};
use super::setup::Setup;
use crate::output::tell;
use crate::runtime::in_thread;
use crate::seed::host::OwnMachine;
use crate::seed::progress::Progress;
use crate::{Failure, file_failure};
use litefs_py_base::config::{Config, EngineKind};
use litefs_py_base::engine::{Role, Status};
use litefs_py_seed::exchange::{Host, ask_for_handover};

const LOCK_FILE: &str = "litefs-py-migrate.lock";
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(
    args: &Args,
    Setup { own, user, .. }: &Setup,
    config: &Config,
    children: &mut Children,
) -> Result<(), End> {
    let Some(command) = &args.migrate else { return Ok(()) };
    if let Some(check) = &args.migrate_unless
        && children.run("the check of the migration", &["sh", "-c", check], user).await? == 0
    {
        return Ok(());
    }
    let what = "the migration";
    let migrate = async |children: &mut Children| {
        // The node must show what the migration before this one has committed.
        children.during(wait_until_current(own)).await?;
        tell("migrating");
        children.run(what, &["sh", "-c", command], user).await
    };
    let code = match config.engine {
        EngineKind::Embedded => {
            let _lock = children.during(lock(config.mount.path.join(LOCK_FILE))).await?;
            migrate(children).await?
        }
        EngineKind::Litefs => {
            let role = children.during(own.primary_role.lock()).await?;
            let (lender, code) = loop {
                let lender = children.during(become_primary(own)).await?;
                let code = migrate(children).await?;
                if code == 0 || own.status().await.is_ok_and(|it| it.role == Role::Primary) {
                    break (lender, code);
                }
                tell("the migration has failed, and this node is no longer the primary");
            };
            drop(role);
            if let Some(lender) = lender {
                // Its application may be running, unlike ours. If this fails, the role stays here, which works too.
                let _ = timeout(HANDOVER_TIMEOUT, own.give_up_primary_role(Some(&lender))).await;
            }
            code
        }
    };
    if code == 0 { Ok(()) } else { Err(End::Exited { what, code }) }
}

/// If this node loses the lock, the children of this process can no longer write (docs/reference/files.md, "A lost lock").
async fn lock(path: PathBuf) -> File {
    let mut progress = Progress::default();
    progress.report("waiting for the turn to migrate");
    loop {
        let path = path.clone();
        let take = move || -> Result<File, Failure> {
            let failed = |error| file_failure("lock", &path, &error);
            let file = File::options().create(true).append(true).open(&path).map_err(failed)?;
            file.lock().map(|()| file).map_err(failed)
        };
        // It fails while there is no quorum.
        match in_thread(take).await {
            Ok(file) => return file,
            Err(failure) => progress.report(&failure.message),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns the node that has handed the role over, if one has.
async fn become_primary(own: &OwnMachine) -> Option<String> {
    let mut progress = Progress::default();
    let mut lender = None;
    loop {
        match own.status().await {
            Ok(Status { role: Role::Primary, .. }) => return lender,
            Ok(Status { leader: Some(primary), .. }) if primary != own.name() => {
                let asked = match own.seed.machines.iter().find(|peer| peer.name == primary) {
                    Some(peer) => ask_for_handover(&own.tls, peer, own.name()).await,
                    None => Err(format!("the primary, {primary}, is not among the peers")),
                };
                match asked {
                    Ok(()) => lender = Some(primary),
                    Err(why) => progress.report(&format!("waiting for the turn to migrate: {why}")),
                }
            }
            // The node is restarting, or the primary is changing.
            _ => {}
        }
        sleep(POLL_INTERVAL).await;
    }
}
