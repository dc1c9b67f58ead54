//! Answers the HTTP API when the databases are replicated by LiteFS, which the node runs as a child process.
//!
//! One LiteFS is the *primary* and takes all writes. The cluster's Raft log decides which one, by giving it a *lease*,
//! so the primary need not be Raft's leader. A *position* is a database's last transaction number with its checksum.
//!
//! [`LitefsEngine`] answers for the databases, the primary and switchovers itself. For everything that both engines
//! have in common (members, configuration, uploads, data that was set aside, the machine) it asks an
//! [`EmbeddedEngine`], which has no databases here.

use std::collections::{BTreeMap, VecDeque};
use std::io::Read;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::engines::embedded::EmbeddedEngine;
use crate::error::NodeError;
use crate::parts::Parts;
use crate::safety;
use crate::services::Services;
use litefs_py_api::Engine;
use litefs_py_base::engine::{
    BackupRefusal, BackupRequest, BackupStatus, BarrierPassed, BoxedFuture, CheckedDatabase,
    DatabaseStatus, JournalMode, Metrics, Role, Status, Switchover, SwitchoverError, Unavailable,
};
use litefs_py_base::history::LeaderChange;
use litefs_py_base::local_user::{LocalUser, Rights};
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};
use litefs_py_base::transfer::{
    Diverged, Export, Imported, TransferError, Transfers, Upload, UploadId, Uploaded,
};
use litefs_py_base::{DatabaseName, Incarnation, Position};
use litefs_py_commit::{UploadImporter, Uploads, verify_upload};
use litefs_py_config::{ChangeError, Config, ConfigView, JournalPolicy};
use litefs_py_litefs::{Litefs, LitefsShape, Positions, holds_all_of, litefs_shape};
use litefs_py_logic::cluster::PrimaryPeriod;
use litefs_py_supervision::Tasks;

/// How often the files of changed databases are read.
const FILES_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long LiteFS may take to report its positions.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a barrier checks whether this node has caught up.
const BARRIER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The LiteFS engine, as the API sees it.
pub struct LitefsEngine {
    /// Answers the requests that do not depend on the engine.
    common: Arc<EmbeddedEngine>,
    litefs: Arc<Litefs>,
    tasks: Tasks,
    /// The size and the journal mode of each database, by name. They are cached, so that the API never waits for the
    /// disk.
    shapes: Mutex<BTreeMap<String, CachedShape>>,
}

/// The size and the journal mode of a database's file, and the position at which they were read.
#[derive(Clone, Copy)]
struct CachedShape {
    position: Position,
    shape: LitefsShape,
}

impl LitefsEngine {
    pub fn new(
        config: &Config,
        parts: &Parts,
        services: &Services,
        litefs: Arc<Litefs>,
    ) -> Result<Arc<Self>, NodeError> {
        let uploads = parts.directory.part("imports");
        let as_wal = config.journal == JournalPolicy::Wal;
        let importer = Arc::new(LitefsImporter { litefs: Arc::clone(&litefs), as_wal });
        let uploads = Uploads::open(&uploads, importer);
        let uploads = uploads.map_err(NodeError::io("create the directory for imports"))?;
        let engine = Arc::new(Self {
            common: EmbeddedEngine::new(config, &parts.context, services, uploads, None),
            litefs,
            tasks: parts.context.tasks.clone(),
            shapes: Mutex::default(),
        });
        parts.context.tasks.spawn(Arc::clone(&engine).watch_files());
        Ok(engine)
    }

    /// Converts the history of the lease, one period for each primary, into the API's changes of the leader. The number
    /// of a period stands in for Raft's term.
    fn leader_changes(&self, periods: &VecDeque<PrimaryPeriod>) -> Vec<LeaderChange> {
        let name = |id| self.common.name_of(id);
        let changes = periods.iter().map(|period| LeaderChange {
            term: period.number,
            leader: name(period.node),
            since_ms: i64::try_from(period.since_ms).unwrap_or(i64::MAX),
            before: period.before.map(name),
            cause: period.cause(),
            asked: period.requested_by.clone(),
            without_leader_ms: period.end.map(|_| period.vacant_ms),
            told_by: name(period.node),
        });
        changes.collect()
    }

    /// Reads the shape of each database again when its position has changed. Runs until the node stops.
    async fn watch_files(self: Arc<Self>) {
        loop {
            let directory = self.litefs.settings().directory.clone();
            let reported = self.litefs.cached_status();
            let cached_shapes = self.shapes.lock().clone();
            let read = tokio::task::spawn_blocking(move || {
                // A database whose file cannot be read is left out.
                let current_shape = |(name, at): (String, Position)| {
                    let same = cached_shapes.get(&name).filter(|cached| cached.position == at);
                    let shape = same.map(|cached| cached.shape);
                    let shape = shape.or_else(|| litefs_shape(&directory, &name));
                    shape.map(|shape| (name, CachedShape { position: at, shape }))
                };
                reported.positions.into_iter().filter_map(current_shape).collect()
            });
            if let Ok(shapes) = read.await {
                *self.shapes.lock() = shapes;
            }
            tokio::time::sleep(FILES_POLL_INTERVAL).await;
        }
    }

    /// The positions that the primary has now.
    async fn primary_positions(&self, within: Duration) -> Result<Positions, Unavailable> {
        let holder = self.litefs.lease().holder().cloned();
        let holder = holder.ok_or_else(|| Unavailable("no node is primary".to_owned()))?;
        self.litefs.positions_of(holder.node, within).await
    }
}

impl Engine for LitefsEngine {
    /// Takes the common status, and replaces Raft's leader and lag by LiteFS's primary and lag.
    fn status(&self) -> Status {
        let mut status = self.common.own_status();
        let reported = self.litefs.cached_status();
        let lease = self.litefs.lease();
        let holder = lease.holder().map(|holder| holder.node);
        // What LiteFS reported is some moments old; the lease is up to date.
        let primary = reported.primary && holder == Some(status.id);
        status.role = if primary { Role::Primary } else { Role::Replica };
        status.leader = holder.map(|holder| self.common.name_of(holder));
        status.members = self.common.members(holder);
        status.lag_ms =
            self.litefs.lag().map(|lag| u64::try_from(lag.as_millis()).unwrap_or(u64::MAX));
        status.not_ready.extend(self.litefs.failures());
        let mounted = self.litefs.mounted();
        if reported.running && !mounted {
            status.not_ready.push("LiteFS has not mounted yet".to_owned());
        }
        if holder.is_none() {
            status.not_ready.push("no primary is known".to_owned());
        } else if reported.running && !reported.primary && reported.attached_to.is_none() {
            status.not_ready.push("LiteFS is not attached to the primary".to_owned());
        }
        status.serving = reported.running && mounted && !self.tasks.is_stopping();
        let services = &self.common.services;
        let status = safety::add_member_reports(
            status,
            &services.health.cluster_health(),
            &services.incidents.history,
        );
        let safety = safety::adapt_for_litefs(&status, &services.runtime_config.running());
        Status { safety, ..status }
    }

    /// Lists the databases that LiteFS has reported, and whose shape [`Self::watch_files`] has read.
    fn databases(&self) -> Result<Vec<DatabaseStatus>, Unavailable> {
        let shapes = self.shapes.lock();
        let describe = |(name, position): (String, Position)| {
            let shape = &shapes.get(&name)?.shape;
            Some(DatabaseStatus {
                name: DatabaseName::new(name.clone()).ok()?,
                // Only the embedded engine tells databases of the same name apart.
                incarnation: Incarnation::default(),
                position,
                page_size: shape.page_size,
                pages: shape.pages,
                journal: if shape.is_wal { JournalMode::Wal } else { JournalMode::Rollback },
                wal_bytes: shape.wal_bytes,
                // LiteFS does not say who writes.
                write_lock: None,
                writer: None,
                waiting: 0,
                behind: 0,
            })
        };
        Ok(self.litefs.cached_status().positions.into_iter().filter_map(describe).collect())
    }

    /// The directory and all its files have the same permissions.
    fn rights(&self, user: &LocalUser, _: &str) -> Rights {
        self.litefs.settings().access.rights(user)
    }

    fn history(&self) -> Vec<LeaderChange> {
        self.leader_changes(self.litefs.lease().history())
    }

    fn metrics(&self) -> Metrics {
        Metrics {
            leader_changes: self.litefs.lease().primary_count(),
            set_aside: self.litefs.number_set_aside(),
            ..self.common.metrics()
        }
    }

    fn config(&self) -> ConfigView {
        self.common.config()
    }

    fn change_config(
        &self,
        patch: serde_json::Value,
    ) -> BoxedFuture<'_, Result<ConfigView, ChangeError>> {
        self.common.change_config(patch)
    }

    fn change_config_everywhere(
        &self,
        patch: serde_json::Value,
    ) -> BoxedFuture<'_, Result<ConfigView, ChangeError>> {
        self.common.change_config_everywhere(patch)
    }

    /// Waits until this node has every transaction that the primary has now. That includes all acknowledged commits,
    /// because the primary's position advances before it acknowledges a commit.
    fn barrier(&self, timeout: Duration) -> BoxedFuture<'_, Result<BarrierPassed, Unavailable>> {
        Box::pin(async move {
            let begun = Instant::now();
            let wanted = self.primary_positions(timeout).await?;
            loop {
                let left = timeout.saturating_sub(begun.elapsed());
                let reported = self.litefs.client().status(left.min(STATUS_TIMEOUT)).await;
                let reported = reported.map_err(|error| Unavailable(error.to_string()))?;
                if holds_all_of(&reported.positions, &wanted) {
                    let index = self.common.status().applied_index;
                    return Ok(BarrierPassed { index });
                }
                if begun.elapsed() > timeout {
                    let why = format!("this node lacks what the primary had {timeout:?} ago");
                    return Err(Unavailable(why));
                }
                tokio::time::sleep(BARRIER_POLL_INTERVAL).await;
            }
        })
    }

    /// Makes the member `to`, or any suitable one, the primary. `asked` says what has requested that, for the history.
    fn switchover(
        &self,
        to: Option<String>,
        asked: &'static str,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Switchover, SwitchoverError>> {
        Box::pin(async move {
            let refused = |why: String| Err(SwitchoverError::Refused(why));
            let target = match &to {
                None => None,
                Some(name) => match self.common.by_name(name) {
                    None => return refused(format!("there is no member named {name:?}")),
                    known => known,
                },
            };
            let holder = self.litefs.lease().holder().map(|holder| holder.node);
            let Some(holder) = holder else {
                let why = "nobody is primary; nothing to hand over".to_owned();
                return Err(SwitchoverError::Unavailable(why));
            };
            if target == Some(holder) {
                return refused(format!("{} is primary already", self.common.name_of(holder)));
            }
            let asked = format!("{asked} of {}", self.common.status().name);
            let leader = self.litefs.switch_over(target, asked, timeout).await?;
            Ok(Switchover::Done { leader: self.common.name_of(leader) })
        })
    }

    fn administer(
        &self,
        request: MemberRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Told, MemberRefusal>> {
        self.common.administer(request, timeout)
    }

    fn back_up(
        &self,
        _: BackupRequest,
        _: Duration,
    ) -> BoxedFuture<'_, Result<Vec<BackupStatus>, BackupRefusal>> {
        Box::pin(async { Err(BackupRefusal::Failed("the backup needs engine: embedded".into())) })
    }

    fn check(&self, database: DatabaseName, timeout: Duration) -> BoxedFuture<'_, CheckedDatabase> {
        Box::pin(async move {
            let copies = self.litefs.copies_of(database.as_str(), timeout).await;
            let copies = copies.into_iter().map(|(node, copy)| (self.common.name_of(node), copy));
            CheckedDatabase { name: database, copies: copies.collect(), has_difference: false }
        })
    }
}

impl Transfers for LitefsEngine {
    fn begin_upload(&self, upload: Upload) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        self.common.begin_upload(upload)
    }

    fn upload_piece(
        &self,
        id: UploadId,
        offset: u64,
        piece: Bytes,
    ) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        self.common.upload_piece(id, offset, piece)
    }

    fn finish_upload(
        &self,
        id: UploadId,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Option<Imported>, TransferError>> {
        self.common.finish_upload(id, timeout)
    }

    fn drop_upload(&self, id: UploadId) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        self.common.drop_upload(id)
    }

    /// LiteFS writes the database to a temporary file first, so that what is sent is complete.
    fn export(
        &self,
        database: DatabaseName,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Export, TransferError>> {
        Box::pin(async move {
            let unavailable = |why: String| TransferError::Unavailable(why);
            let reported = self.litefs.cached_status();
            if !reported.positions.contains_key(database.as_str()) {
                return Err(TransferError::Missing(format!("there is no database {database}")));
            }
            let spooled = tokio::time::timeout(timeout, self.litefs.spool(database.as_str())).await;
            let Ok(spooled) = spooled else {
                return Err(unavailable(format!("not written within {timeout:?}")));
            };
            let (spooled, bytes) = spooled?;
            // The file is removed when `spooled` is dropped, but the open descriptor can still read it.
            let file = std::fs::File::open(&spooled.path);
            let file = file.map_err(|error| unavailable(error.to_string()))?;
            Ok(Export { position: None, bytes, file: Box::new(file.take(bytes)) })
        })
    }

    fn diverged(&self) -> BoxedFuture<'_, Result<Vec<Diverged>, TransferError>> {
        self.common.diverged()
    }

    fn export_diverged(
        &self,
        id: String,
        database: Option<DatabaseName>,
    ) -> BoxedFuture<'_, Result<Export, TransferError>> {
        self.common.export_diverged(id, database)
    }

    fn drop_diverged(&self, id: String) -> BoxedFuture<'_, Result<Diverged, TransferError>> {
        self.common.drop_diverged(id)
    }
}

/// Turns a complete upload into a database of LiteFS.
pub struct LitefsImporter {
    pub litefs: Arc<Litefs>,
    /// Whether imported databases are switched to WAL mode, as the setting `journal: wal` demands.
    pub as_wal: bool,
}

impl UploadImporter for LitefsImporter {
    /// Fails if this name cannot be used for a new database.
    fn must_be_free(&self, name: &DatabaseName) -> Result<(), TransferError> {
        self.litefs.must_be_free(name)
    }

    fn import_upload(
        self: Arc<Self>,
        _id: UploadId,
        upload: Upload,
        data: PathBuf,
    ) -> BoxFuture<'static, Result<Imported, TransferError>> {
        Box::pin(async move {
            let name = upload.database.clone();
            let verifying = tokio::task::spawn_blocking(move || verify_upload(&upload, &data));
            let verified_file = match verifying.await {
                Ok(verified_file) => verified_file?,
                Err(_) => {
                    return Err(TransferError::Unavailable("the node is stopping".to_owned()));
                }
            };
            self.litefs.import_database(name, verified_file, self.as_wal).await
        })
    }
}
