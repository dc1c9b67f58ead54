//! Keeps the migrations of `litefs-py serve` on several nodes apart (Rule 190).
//!
//! With the embedded engine, a lock on the mount keeps the nodes apart. LiteFS has none, and only its primary can write. So
//! there the primary's role is the lock: a node asks for it, and the primary keeps it until its own migration has ended.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

use super::readiness::{POLL_INTERVAL, wait_until_current};
use crate::progress::StatusLine;
use crate::runtime::in_thread;
use crate::seed::host::OwnMachine;
use crate::{Failure, file_failure};
use litefs_py_base::engine::{Role, Status};
use litefs_py_config::{Config, EngineKind};
use litefs_py_seed::exchange::{Host, ask_for_handover};
use litefs_py_supervision::Turn;

const LOCK_FILE: &str = "litefs-py-migrate.lock";
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's turn to migrate, with what it holds meanwhile.
pub struct MigrationTurn<'a> {
    own: &'a OwnMachine,
    exclusion: Exclusion<'a>,
}

enum Exclusion<'a> {
    FileLock {
        path: PathBuf,
        held: Option<File>,
    },
    /// `lender` is the node that has handed the role over.
    PrimaryRole {
        held: Option<MutexGuard<'a, ()>>,
        lender: Option<String>,
    },
}

impl<'a> MigrationTurn<'a> {
    pub fn new(own: &'a OwnMachine, config: &Config) -> Self {
        let exclusion = match config.engine {
            EngineKind::Embedded => {
                Exclusion::FileLock { path: config.mount.path.join(LOCK_FILE), held: None }
            }
            EngineKind::Litefs => Exclusion::PrimaryRole { held: None, lender: None },
        };
        Self { own, exclusion }
    }
}

impl Turn for MigrationTurn<'_> {
    async fn take(&mut self) {
        match &mut self.exclusion {
            Exclusion::FileLock { path, held } => *held = Some(lock(path.clone()).await),
            Exclusion::PrimaryRole { held, lender } => {
                if held.is_none() {
                    *held = Some(self.own.primary_role.lock().await);
                }
                *lender = become_primary(self.own).await;
            }
        }
        wait_until_current(self.own).await;
    }

    async fn is_lost(&mut self) -> bool {
        matches!(self.exclusion, Exclusion::PrimaryRole { .. })
            && !self.own.status().await.is_ok_and(|status| status.role == Role::Primary)
    }

    async fn end(&mut self, _: i32) {
        match &mut self.exclusion {
            Exclusion::FileLock { held, .. } => *held = None,
            Exclusion::PrimaryRole { held, lender } => {
                *held = None;
                if let Some(lender) = lender {
                    // Its application may be running, unlike ours. If this fails, the role stays here, which works too.
                    let _ = timeout(HANDOVER_TIMEOUT, self.own.give_up_primary_role(Some(lender)))
                        .await;
                }
            }
        }
    }
}

/// If this node loses the lock, the children of this process can no longer write (docs/reference/files.md, "A lost lock").
async fn lock(path: PathBuf) -> File {
    let mut progress = StatusLine::default();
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
    let mut progress = StatusLine::default();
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
