//! Lets only one node at a time run the schema migration of `litefs-py serve --migrate`.
//!
//! The containers of a cluster often start together, and each wants to migrate before it starts its application.
//! [`MigrationTurn`] is the lock that each takes first. With the built-in engine, it is a file lock on the mount, which
//! holds across the cluster. LiteFS has no such locks, and only its primary can write, so there the primary's role is
//! the lock.
//!
//! # Rules
//!
//! - **The primary keeps its role while it migrates.** With LiteFS, `serve` migrates only on the primary, and passes
//!   that role on only while it is not migrating. A node that wants the role asks the primary for it. Without this,
//!   containers that start together take the role from each other in the middle of a migration, and apply a part of it
//!   twice.

use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;

use tokio::sync::MutexGuard;
use tokio::time::{sleep, timeout};

use super::{POLL_INTERVAL, wait_until_ready_for_application};
use crate::progress::StatusLine;
use crate::runtime::in_thread;
use crate::seed::host::LocalMachine;
use crate::{Failure, file_failure};
use litefs_py_base::engine::{Role, Status};
use litefs_py_config::{Config, EngineKind};
use litefs_py_seed::exchange::{Host, ask_for_handover};
use litefs_py_supervision::Turn;

const LOCK_FILE: &str = "litefs-py-migrate.lock";
/// How long this node waits for another one to take the role of LiteFS's primary from it.
pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(5);

/// This node's turn to migrate, with what it holds meanwhile.
pub struct MigrationTurn<'a> {
    local: &'a LocalMachine,
    exclusion: Exclusion<'a>,
}

/// The lock that keeps the other nodes from migrating, which depends on the engine.
enum Exclusion<'a> {
    /// The built-in engine uses a lock on a file in the mount.
    FileLock {
        path: PathBuf,
        /// The locked file, during the turn.
        held: Option<File>,
    },
    /// LiteFS uses the role of its primary.
    PrimaryRole {
        /// The local lock that makes this node refuse other nodes' requests for the role, during the turn.
        held: Option<MutexGuard<'a, ()>>,
        /// The node that has handed the role over, and gets it back after the turn.
        lender: Option<String>,
    },
}

impl<'a> MigrationTurn<'a> {
    pub fn new(local: &'a LocalMachine, config: &Config) -> Self {
        let exclusion = match config.engine {
            EngineKind::Embedded => {
                Exclusion::FileLock { path: config.mount.path.join(LOCK_FILE), held: None }
            }
            EngineKind::Litefs => Exclusion::PrimaryRole { held: None, lender: None },
        };
        Self { local, exclusion }
    }
}

impl Turn for MigrationTurn<'_> {
    /// Waits until it is this node's turn. It is called again if the turn was lost.
    async fn take(&mut self) {
        match &mut self.exclusion {
            Exclusion::FileLock { path, held } => *held = Some(lock(path.clone()).await),
            Exclusion::PrimaryRole { held, lender } => {
                if held.is_none() {
                    *held = Some(self.local.migration_lock.lock().await);
                }
                *lender = become_primary(self.local).await;
            }
        }
        // The migration has to see what earlier migrations have committed.
        wait_until_ready_for_application(self.local).await;
    }

    /// Whether another node has become the primary meanwhile, so that a failed migration has to be repeated. For the loss
    /// of a file lock, see [`lock`].
    async fn is_lost(&mut self) -> bool {
        matches!(self.exclusion, Exclusion::PrimaryRole { .. })
            && !self.local.status().await.is_ok_and(|status| status.role == Role::Primary)
    }

    /// Releases the lock after the migration.
    async fn end(&mut self, _exit_code: i32) {
        match &mut self.exclusion {
            Exclusion::FileLock { held, .. } => *held = None,
            Exclusion::PrimaryRole { held, lender } => {
                *held = None;
                if let Some(lender) = lender {
                    // The role goes back, because replicas forward their writes to the primary's application. The
                    // lender's may be running, and this node's has not started yet. After a failure, the role stays here.
                    let _ =
                        timeout(HANDOVER_TIMEOUT, self.local.give_up_primary_role(Some(lender)))
                            .await;
                }
            }
        }
    }
}

/// Waits for the lock on the file at `path`, and returns the file that holds it.
///
/// The node can lose the lock later, if it is cut off from the cluster. The mount then refuses all writes of this
/// process's children (docs/reference/files.md, "A lost lock"), so a migration cannot go on without the lock.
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
        // Locking fails while there is no quorum.
        match in_thread(take).await {
            Ok(file) => return file,
            Err(failure) => progress.report(&failure.message),
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Asks the primary for its role until this node has it. Returns the node that has handed it over, if one has.
async fn become_primary(local: &LocalMachine) -> Option<String> {
    let mut progress = StatusLine::default();
    let mut lender = None;
    loop {
        match local.status().await {
            Ok(Status { role: Role::Primary, .. }) => return lender,
            Ok(Status { leader: Some(primary), .. }) if primary != local.name() => {
                let asked = match local.seed.machines.iter().find(|peer| peer.name == primary) {
                    Some(peer) => ask_for_handover(&local.tls, peer, local.name()).await,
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
