//! A fake node for the tests of the API and of the commands, which returns preset answers and records its requests.
//!
//! By default it is n1, the healthy leader of two members, with the one database `app.db`. A test changes the public
//! fields to set up a case, and reads them to see what the server has asked for.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt, stream};

use crate::node::{Console, Engine};
use litefs_py_base::console::{
    BackupContents, Check, ContentsRequest, Event, EventBatch, EventData, EventFilter, EventStart,
    EventStream, Incident, IncidentKind, ReportedNode, RestoreNote, RestoreRequest, RestoreStatus,
    RestoreUnderWay, TestDelivery,
};
use litefs_py_base::engine::{
    BackupRefusal, BackupRequest, BackupStatus, BarrierPassed, BoxedFuture, CheckedDatabase, Copy,
    DatabaseStatus, DiskCondition, DiskMetrics, JournalMode, Latency, MachineMetrics, MemberRole,
    MemberStatus, Metrics, Quorum, RaftRole, Role, Safety, Status, StopCheck, Switchover,
    SwitchoverError, Unavailable, Writer,
};
use litefs_py_base::history::{Cause, LeaderChange};
use litefs_py_base::local_user::{LocalUser, Rights};
use litefs_py_base::members::{CaStep, MemberRefusal, MemberRequest, Told};
use litefs_py_base::transfer::{
    Diverged, Export, Imported, TransferError, Transfers, Upload, UploadId, Uploaded,
};
use litefs_py_base::{Checksum, DatabaseName, Incarnation, NodeId, Position, Txid};
use litefs_py_config::{ChangeError, ConfigView, Overlay, example};

/// Implements all traits through which the API asks a node, apart from that for applications.
pub struct FakeEngine {
    pub status: Mutex<Status>,
    /// The preset result of a barrier, which waits until the node has applied all that is committed.
    pub barrier: Mutex<Result<BarrierPassed, Unavailable>>,
    /// The preset result of a handover of the leadership.
    pub switchover: Mutex<Result<Switchover, SwitchoverError>>,
    /// The preset result of a check of any database: the state of its copy on each node, by the node's name.
    pub copies: Mutex<BTreeMap<String, Copy>>,
    /// The settings that requests have changed, on top of the example configuration.
    pub changed: Mutex<Overlay>,
    /// How long barriers and switchovers take.
    pub delay: Mutex<Duration>,
    /// How many barriers have begun.
    pub barriers_begun: AtomicU32,
    /// Whether the export has released the database.
    pub export_over: Arc<AtomicBool>,
    /// The target node and the timeout of each switchover that was requested.
    pub requested_switchovers: Mutex<Vec<(Option<String>, Duration)>>,
    /// The interface through which the last switchover was requested.
    pub asked_by: Mutex<Option<&'static str>>,
    /// The last subscription to events.
    pub subscribed: Mutex<Option<(EventStart, EventFilter)>>,
}

impl Default for FakeEngine {
    fn default() -> Self {
        Self {
            status: Mutex::new(primary()),
            barrier: Mutex::new(Ok(BarrierPassed { index: 42 })),
            switchover: Mutex::new(Ok(Switchover::Done { leader: "n2".into() })),
            copies: Mutex::default(),
            changed: Mutex::default(),
            delay: Mutex::default(),
            barriers_begun: AtomicU32::new(0),
            export_over: Arc::default(),
            requested_switchovers: Mutex::default(),
            asked_by: Mutex::default(),
            subscribed: Mutex::default(),
        }
    }
}

impl FakeEngine {
    /// Edits the status that the node reports.
    pub fn change(&self, change: impl FnOnce(&mut Status)) {
        change(&mut self.status.lock().unwrap());
    }
}

/// The status of a healthy leader.
fn primary() -> Status {
    let member = |id, role| MemberStatus {
        id: NodeId(id),
        name: format!("n{id}"),
        address: format!("10.0.0.{id}:4321"),
        role,
        reachable: true,
        matched: Some(120),
        lag: Some(0),
        waiting: None,
        round_trip_ms: (id != 1).then_some(70),
        disk: Some(DiskCondition { sync_ms: 5, fault: None }),
    };
    Status {
        cluster: "app".into(),
        id: NodeId(1),
        name: "n1".into(),
        version: "0.1.0".into(),
        cluster_version: litefs_py_base::ClusterVersion::NEWEST,
        unfinished_upgrade: Vec::new(),
        uptime_seconds: 3725,
        role: Role::Primary,
        raft_role: RaftRole::Leader,
        term: 7,
        leader: Some("n1".into()),
        quorum: Quorum { ok: true, age_ms: Some(12) },
        applied_index: 120,
        committed_index: 120,
        lag_ms: Some(0),
        serving: true,
        not_ready: Vec::new(),
        stuck: None,
        config_differences: Vec::new(),
        data_differences: Vec::new(),
        catch_up_failures: Vec::new(),
        applications: Vec::new(),
        drained: Vec::new(),
        witness: None,
        safety: Safety::default(),
        members: vec![member(1, MemberRole::Leader), member(2, MemberRole::Voter)],
        indeterminate: Vec::new(),
        snapshots: Vec::new(),
        work: Vec::new(),
        backups: Vec::new(),
        unpublished_files: Vec::new(),
        unpublished_age_ms: 0,
        blocks: litefs_py_base::engine::BlockStatus::default(),
        webhooks: Vec::new(),
    }
}

impl Engine for FakeEngine {
    fn status(&self) -> Status {
        self.status.lock().unwrap().clone()
    }

    fn databases(&self) -> Result<Vec<DatabaseStatus>, Unavailable> {
        Ok(vec![DatabaseStatus {
            name: DatabaseName::new("app.db").unwrap(),
            incarnation: Incarnation(3),
            position: Position { txid: Txid(31), checksum: Checksum(Checksum::FLAG) },
            page_size: 4096,
            pages: 12,
            journal: JournalMode::Wal,
            wal_bytes: 8272,
            write_lock: Some("n2".into()),
            writer: Some(Writer {
                node: "n2".into(),
                pid: Some(1234),
                program: Some("python3".into()),
                held_ms: 5300,
            }),
            waiting: 1,
            behind: 0,
        }])
    }

    fn rights(&self, _: &LocalUser, _: &str) -> Rights {
        Rights::None
    }

    fn history(&self) -> Vec<LeaderChange> {
        vec![LeaderChange {
            term: 7,
            leader: "n1".into(),
            since_ms: 1_700_000_000_123,
            before: Some("n2".into()),
            cause: Cause::Died,
            asked: None,
            without_leader_ms: Some(31),
            told_by: "n1".into(),
        }]
    }

    fn metrics(&self) -> Metrics {
        let commit_latency =
            Latency { count: 10, sum_seconds: 0.5, buckets: vec![(0.001, 4), (0.01, 5)] };
        let machine = MachineMetrics {
            disk: Some(DiskMetrics { bytes: 1 << 40, free: 1 << 30 }),
            certificates: vec![("node", 1_800_000_000)],
        };
        Metrics { committed: 9, indeterminate: 1, commit_latency, machine, ..Metrics::default() }
    }

    fn config(&self) -> ConfigView {
        let changed = self.changed.lock().unwrap();
        let running = changed.apply_to(&example()).unwrap();
        changed.view(&example(), &running).unwrap()
    }

    fn change_config(
        &self,
        patch: serde_json::Value,
    ) -> BoxedFuture<'_, Result<ConfigView, ChangeError>> {
        Box::pin(async move {
            let changed = self.changed.lock().unwrap().patched(&example(), &patch)?.0;
            *self.changed.lock().unwrap() = changed;
            Ok(self.config())
        })
    }

    fn barrier(&self, timeout: Duration) -> BoxedFuture<'_, Result<BarrierPassed, Unavailable>> {
        Box::pin(async move {
            self.barriers_begun.fetch_add(1, Ordering::Relaxed);
            let takes = *self.delay.lock().unwrap();
            tokio::time::sleep(takes.min(timeout)).await;
            if takes > timeout {
                return Err(Unavailable(format!("not caught up within {timeout:?}")));
            }
            self.barrier.lock().unwrap().clone()
        })
    }

    fn switchover(
        &self,
        to: Option<String>,
        interface: &'static str,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Switchover, SwitchoverError>> {
        Box::pin(async move {
            self.requested_switchovers.lock().unwrap().push((to, timeout));
            *self.asked_by.lock().unwrap() = Some(interface);
            let takes = *self.delay.lock().unwrap();
            tokio::time::sleep(takes).await;
            self.switchover.lock().unwrap().clone()
        })
    }

    /// Gives each kind of request a fixed answer. Together they cover the successes and refusals that the API has to map
    /// to status codes.
    fn administer(
        &self,
        request: MemberRequest,
        _: Duration,
    ) -> BoxedFuture<'_, Result<Told, MemberRefusal>> {
        Box::pin(async move {
            match request {
                MemberRequest::CreateToken { ttl_seconds, .. } => Ok(Told::Token {
                    token: "lfs1.a.b.c".into(),
                    id: "b".into(),
                    expires_seconds: ttl_seconds,
                }),
                MemberRequest::ListTokens => Ok(Told::Tokens { tokens: Vec::new() }),
                MemberRequest::RevokeToken { id } => {
                    Err(MemberRefusal::Unknown(format!("no token {id}")))
                }
                MemberRequest::Add { name, .. } => {
                    Err(MemberRefusal::Conflict(format!("{name} is there")))
                }
                MemberRequest::Remove { name } => {
                    Err(MemberRefusal::Refused(format!("{name} is the last")))
                }
                MemberRequest::Promote { name } | MemberRequest::SetAddress { name, .. } => {
                    Ok(Told::Done { name, id: NodeId(4) })
                }
                MemberRequest::Demote { .. } => Err(MemberRefusal::Unavailable("no leader".into())),
                MemberRequest::CaStatus => Ok(Told::Ca {
                    sha256: "ab".into(),
                    step: CaStep::Spreading,
                    waits_for: Vec::new(),
                }),
                MemberRequest::UpgradeFiles => {
                    Ok(Told::Files { upgrade: litefs_py_base::members::FilesUpgrade::Done })
                }
                MemberRequest::AddWitness { address, .. } => {
                    Ok(Told::Witness { address, note: None })
                }
                MemberRequest::RemoveWitness => Err(MemberRefusal::Unknown("no witness".into())),
                MemberRequest::RotateCa => Ok(Told::Accepted { what: "it goes on".into() }),
            }
        })
    }

    fn back_up(
        &self,
        _: BackupRequest,
        _: Duration,
    ) -> BoxedFuture<'_, Result<Vec<BackupStatus>, BackupRefusal>> {
        Box::pin(async { Ok(self.status().backups) })
    }

    fn check(&self, database: DatabaseName, _: Duration) -> BoxedFuture<'_, CheckedDatabase> {
        let copies = self.copies.lock().unwrap().clone();
        Box::pin(async move { CheckedDatabase { name: database, copies, has_difference: false } })
    }
}

impl Console for FakeEngine {
    fn can_stop(&self, _: String, _: bool) -> BoxedFuture<'_, Option<StopCheck>> {
        let check = StopCheck { can_stop: true, ..StopCheck::default() };
        Box::pin(std::future::ready(Some(check)))
    }

    /// Returns a batch with one event, then an empty batch as if the filter had dropped its events, and then nothing
    /// more.
    fn events(&self, start: EventStart, filter: EventFilter) -> BoxedFuture<'_, EventStream> {
        *self.subscribed.lock().unwrap() = Some((start, filter));
        let data = EventData::Leader { term: 7, leader: Some("n1".into()) };
        let batches = [
            EventBatch { events: vec![Event { id: Some(121), data }], cursor: Some(121) },
            EventBatch { events: Vec::new(), cursor: Some(122) },
        ];
        Box::pin(async { stream::iter(batches).chain(stream::pending()).boxed() })
    }

    fn nodes(&self) -> BoxedFuture<'_, Vec<ReportedNode>> {
        Box::pin(async { Vec::new() })
    }

    fn incidents(&self) -> Vec<Incident> {
        self.history().iter().map(LeaderChange::incident).collect()
    }

    fn note_restore(&self, note: RestoreNote) -> Incident {
        Incident::new(IncidentKind::Restore, &note.path, &note.text, 0, "n1").momentary()
    }

    fn test_notify(&self) -> BoxedFuture<'_, Vec<TestDelivery>> {
        Box::pin(async { Vec::new() })
    }

    fn doctor(&self) -> BoxedFuture<'_, Result<Vec<Check>, Unavailable>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn restore(
        &self,
        request: RestoreRequest,
        _: Duration,
    ) -> BoxedFuture<'_, Result<RestoreStatus, RestoreUnderWay>> {
        Box::pin(async { Err(RestoreUnderWay(request.database)) })
    }

    fn backup_contents(
        &self,
        request: ContentsRequest,
    ) -> BoxedFuture<'_, Result<BackupContents, Unavailable>> {
        Box::pin(async { Err(Unavailable(request.path.unwrap_or_default())) })
    }

    fn backup_directory(
        &self,
        target: String,
        _name: String,
    ) -> BoxedFuture<'_, Result<Vec<String>, Unavailable>> {
        Box::pin(async { Err(Unavailable(target)) })
    }

    fn backup_file(
        &self,
        target: String,
        _name: String,
        _offset: u64,
        _bytes: u64,
    ) -> BoxedFuture<'_, Result<Option<Vec<u8>>, Unavailable>> {
        Box::pin(async { Err(Unavailable(target)) })
    }

    fn last_restore(&self) -> Option<RestoreStatus> {
        None
    }
}

/// Imports and exports move no real data here. `tests/cluster` tests real ones.
impl Transfers for FakeEngine {
    fn begin_upload(&self, upload: Upload) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        let missing = TransferError::Missing(format!("no import of {}", upload.database));
        Box::pin(async move { Err(missing) })
    }

    fn upload_piece(
        &self,
        upload: UploadId,
        offset: u64,
        piece: bytes::Bytes,
    ) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        Box::pin(async move { Ok(Uploaded { upload, received: offset + piece.len() as u64 }) })
    }

    fn finish_upload(
        &self,
        _: UploadId,
        _: Duration,
    ) -> BoxedFuture<'_, Result<Option<Imported>, TransferError>> {
        Box::pin(async { Ok(None) })
    }

    fn drop_upload(&self, upload: UploadId) -> BoxedFuture<'_, Result<Uploaded, TransferError>> {
        Box::pin(async move { Ok(Uploaded { upload, received: 0 }) })
    }

    /// Returns an endless file, with the largest size that can be announced.
    fn export(
        &self,
        _: DatabaseName,
        _: Duration,
    ) -> BoxedFuture<'_, Result<Export, TransferError>> {
        let position = Position { txid: Txid(31), checksum: Checksum(Checksum::FLAG) };
        let file = Box::new(Endless(Arc::clone(&self.export_over)));
        let export = Export { position: Some(position), bytes: u64::MAX, file };
        Box::pin(async { Ok(export) })
    }

    fn diverged(&self) -> BoxedFuture<'_, Result<Vec<Diverged>, TransferError>> {
        Box::pin(async { Ok(Vec::new()) })
    }

    fn export_diverged(
        &self,
        id: String,
        _: Option<DatabaseName>,
    ) -> BoxedFuture<'_, Result<Export, TransferError>> {
        Box::pin(async { Err(TransferError::Missing(id)) })
    }

    fn drop_diverged(&self, id: String) -> BoxedFuture<'_, Result<Diverged, TransferError>> {
        Box::pin(async { Err(TransferError::Missing(id)) })
    }
}

/// An endless file, which sets the flag when it is dropped.
struct Endless(Arc<AtomicBool>);

impl std::io::Read for Endless {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        buffer.fill(7);
        Ok(buffer.len())
    }
}

impl Drop for Endless {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Release);
    }
}
