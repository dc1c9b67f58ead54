//! Answers the HTTP API for the embedded engine, which replicates the databases through the node's own Raft log.
//! The LiteFS engine uses this type too, for the answers that both have in common.
//!
//! [`EmbeddedEngine`] implements the API's trait [`Engine`]. It assembles the [`status`], the list of databases and the
//! metrics from the node's parts, and passes other requests on: changes of settings, switchovers of the leader, checks
//! of the copies, and *barriers*, which wait until readers on this node see all earlier commits.
//!
//! Health checks ask for the status, so it has to answer while the disk hangs. Whatever may wait for the disk goes
//! through [`EmbeddedEngine::inspect`].
//!
//! The *arbiter* is the part of the leader that hands out each database's write lock. An *incarnation* tells a database
//! from an earlier one of the same name. Beside databases, the mount has *ordinary files*.

mod status;

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use crate::health::StateReader;
use crate::machine::MachineWatch;
use crate::parts::NodeContext;
use crate::safety;
use crate::scrub::CheckCall;
use crate::services::Services;
use litefs_py_api::Engine;
use litefs_py_base::engine::{
    BackupRefusal, BackupRequest, BackupStatus, BarrierPassed, BoxedFuture, CheckedDatabase, Copy,
    DatabaseStatus, JournalMode, Metrics, Status, Switchover, SwitchoverError, Unavailable, Writer,
};
use litefs_py_base::history::LeaderChange;
use litefs_py_base::local_user::{LocalUser, Rights};
use litefs_py_base::members::{MemberRefusal, MemberRequest, Told};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_commit::Uploads;
use litefs_py_config::{ChangeError, Config, ConfigView};
use litefs_py_files::Files;
use litefs_py_members::RosterEntry;
use litefs_py_mesh::Call;

/// A node reports that it has no quorum if no majority has answered for this long: three election timeouts, by
/// default. With slow heartbeats, it waits longer ([`NodeGroup::quorum_age_max`]).
const QUORUM_AGE_MAX: Duration = Duration::from_millis(900);

/// After this time without a quorum, a switchover is refused at once. A shorter gap may be only a pause of a node.
const SWITCHOVER_QUORUM_AGE_MAX: Duration = Duration::from_secs(3);

/// The embedded engine, as the API sees it.
pub struct EmbeddedEngine {
    pub(super) context: Arc<NodeContext>,
    cluster: String,
    id: NodeId,
    name: String,
    started: Instant,
    quorum_age_max: Duration,
    /// The imports of databases that are being received.
    pub uploads: Arc<Uploads>,
    /// Samples the machine's resources for the metrics.
    machine: Arc<MachineWatch>,
    pub services: Services,
    /// The ordinary files of the mount. `None` with the LiteFS engine, which uses this type for members and settings.
    pub files: Option<Arc<Files>>,
    /// Runs the reads of [`Self::inspect`] on another thread.
    reader: StateReader,
    /// A reference to this engine, which [`Self::inspect`] moves to another thread.
    weak_self: Weak<Self>,
}

impl EmbeddedEngine {
    pub fn new(
        config: &Config,
        context: &Arc<NodeContext>,
        services: &Services,
        uploads: Arc<Uploads>,
        files: Option<Arc<Files>>,
    ) -> Arc<Self> {
        let machine = MachineWatch::new(config);
        context.tasks.spawn(Arc::clone(&machine).run());
        Arc::new_cyclic(|this| Self {
            cluster: config.cluster.clone(),
            id: NodeId(config.node.id),
            name: config.node.name.clone(),
            started: Instant::now(),
            quorum_age_max: context.group.quorum_age_max(QUORUM_AGE_MAX),
            context: Arc::clone(context),
            uploads,
            machine,
            services: services.clone(),
            files,
            reader: StateReader::new(tokio::runtime::Handle::current()),
            weak_self: Weak::clone(this),
        })
    }

    /// Runs `read`, which may have to wait for the disk, on another thread. Fails instead of waiting if the disk hangs.
    fn inspect<T: Default + Send + 'static>(&self, read: fn(&Self) -> T) -> Result<T, Unavailable> {
        let this = self.weak_self.upgrade();
        let read = move || this.as_deref().map_or_default(read);
        self.reader.read(|| self.services.health.disk.blocking_fault(), read)
    }

    pub fn name_of(&self, id: NodeId) -> String {
        self.context.peers.name_of(id)
    }

    pub fn by_name(&self, name: &str) -> Option<NodeId> {
        self.context.peers.member_list().by_name(name)
    }

    /// Asks another node to read its copy of a database. The answer says what it has found.
    async fn ask_to_check(&self, node: NodeId, database: &DatabaseName, timeout: Duration) -> Copy {
        // A machine that is off does not refuse the call, so each database would wait for the whole timeout.
        if !self.context.peers.is_up(node) {
            return Copy::Unread { why: "the node cannot be reached".to_owned() };
        }
        // The other node gets half of the time, so that its answer arrives before this call times out.
        let timeout_ms = u64::try_from(timeout.as_millis() / 2).unwrap_or(u64::MAX);
        let request = (database.clone(), timeout_ms);
        let answer = CheckCall::call(&self.context.peers, node, &request, timeout).await;
        answer.unwrap_or_else(|error| Copy::Unread { why: error.to_string() })
    }

    /// Describes each database. Only the leader's arbiter knows all write locks; a follower knows only its own.
    fn list_databases(&self) -> Vec<DatabaseStatus> {
        let locks = self.context.arbiter.status();
        let locks: Option<HashMap<_, _>> = locks
            .as_ref()
            .map(|locks| locks.databases.iter().map(|lock| (&lock.database, lock)).collect());
        let in_log = self.context.raft.state();
        self.context
            .databases
            .all()
            .into_iter()
            .filter_map(|database| {
                let store = database.store();
                let arbiter_lock = locks.as_ref().and_then(|locks| locks.get(&database.name));
                let holder = match arbiter_lock {
                    Some(lock) => lock.holder.map(|id| self.name_of(id)),
                    None => database.state().holds_cluster_lock().then(|| self.name.clone()),
                };
                // A database without an incarnation is not in the log yet, and is left out.
                Some(DatabaseStatus {
                    name: database.name.clone(),
                    incarnation: database.state().incarnation()?,
                    position: store.position(),
                    page_size: store.page_size(),
                    pages: store.pages(),
                    journal: if database.is_wal() {
                        JournalMode::Wal
                    } else {
                        JournalMode::Rollback
                    },
                    wal_bytes: store.handles().wal_len().unwrap_or(0),
                    write_lock: holder,
                    writer: database.writer().map(|writer| Writer {
                        node: self.name_of(writer.node),
                        held_ms: writer.held_ms(),
                        pid: writer.pid,
                        program: writer.program,
                    }),
                    waiting: arbiter_lock.map_or(0, |lock| lock.waiting.len() as u32),
                    // The number of transactions that the log has for this incarnation, and the file does not.
                    behind: in_log
                        .database(&database.name)
                        .filter(|logged| Some(logged.incarnation) == database.state().incarnation())
                        .map_or(0, |logged| {
                            logged.position.txid.0.saturating_sub(store.position().txid.0)
                        }),
                })
            })
            .collect()
    }
}

impl Engine for EmbeddedEngine {
    fn status(&self) -> Status {
        safety::add_member_reports(
            self.own_status(),
            &self.services.health.cluster_health(),
            &self.context.leaders.history,
        )
    }

    fn databases(&self) -> Result<Vec<DatabaseStatus>, Unavailable> {
        self.inspect(Self::list_databases)
    }

    /// The access that a local user has to a path of the mount, by its Unix permissions.
    fn rights(&self, user: &LocalUser, path: &str) -> Rights {
        let permissions =
            self.files.as_ref().and_then(|files| files.attributes.permissions_at(path));
        permissions.map_or(Rights::None, |permissions| {
            user.rights(permissions.mode, permissions.uid, permissions.gid)
        })
    }

    fn history(&self) -> Vec<LeaderChange> {
        self.context.leaders.history.changes()
    }

    fn metrics(&self) -> Metrics {
        let shared = self.context.databases.shared();
        let value = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let counters = &shared.counters;
        let raft = self.context.raft.status();
        Metrics {
            committed: value(&counters.committed),
            refused: value(&counters.refused),
            indeterminate: shared.proposer.indeterminate_count(),
            committed_bytes: value(&counters.committed_bytes),
            commit_latency: counters.latency.snapshot(),
            applied: value(&counters.applied),
            locks_granted: value(&counters.locks_granted),
            locks_busy: value(&counters.locks_busy),
            locks_doomed: value(&counters.doomed),
            leader_changes: self.context.leaders.leaders_seen(),
            checkpoints: value(&counters.checkpoints),
            snapshots_sent: value(&counters.snapshots_sent),
            snapshots_received: value(&counters.snapshots_received),
            set_aside: value(&counters.set_aside),
            corrupt_pages: value(&counters.corrupt_pages),
            repaired_pages: value(&counters.repaired_pages),
            log_bytes: raft.log_bytes,
            machine: self.machine.last(),
        }
    }

    fn config(&self) -> ConfigView {
        self.services.runtime_config.view()
    }

    /// Changes settings on this node. New backup settings are checked first.
    fn change_config(
        &self,
        patch: serde_json::Value,
    ) -> BoxedFuture<'_, Result<ConfigView, ChangeError>> {
        let runtime_config = Arc::clone(&self.services.runtime_config);
        Box::pin(async move {
            self.services.backups.check_settings(runtime_config.preview(&patch)?.backup).await?;
            let changed = tokio::task::spawn_blocking(move || runtime_config.change(&patch)).await;
            changed.unwrap_or_else(|error| Err(ChangeError::Failed(error.to_string())))
        })
    }

    fn change_config_everywhere(
        &self,
        patch: serde_json::Value,
    ) -> BoxedFuture<'_, Result<ConfigView, ChangeError>> {
        Box::pin(async move {
            let new = self.services.runtime_config.preview(&patch)?;
            self.services.backups.check_settings(new.backup).await?;
            self.services.exchange.change_everywhere(patch).await?;
            Ok(self.services.runtime_config.view())
        })
    }

    /// Waits first for the databases, and then until the kernel's cache of the ordinary files is current too.
    fn barrier(&self, timeout: Duration) -> BoxedFuture<'_, Result<BarrierPassed, Unavailable>> {
        Box::pin(async move {
            let index = self
                .context
                .databases
                .visibility()
                .barrier(timeout)
                .await
                .map_err(|error| Unavailable(error.to_string()))?;
            if let Some(files) = &self.files {
                files
                    .cache
                    .until_cache_is_current()
                    .await
                    .map_err(|why| Unavailable(why.to_string()))?;
            }
            Ok(BarrierPassed { index })
        })
    }

    fn barrier_of(
        &self,
        database: DatabaseName,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<(), Unavailable>> {
        Box::pin(async move {
            let passed = self.context.databases.visibility().barrier_of(&database, timeout).await;
            passed.map_err(|error| Unavailable(error.to_string()))
        })
    }

    /// Hands the leadership to the member `to`, or to any suitable one. `requested_by` says what has requested that, for the
    /// history of leaders. If this node leads and the timeout passes, the switchover is reported only as accepted.
    fn switchover(
        &self,
        to: Option<String>,
        requested_by: &'static str,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Switchover, SwitchoverError>> {
        Box::pin(async move {
            let target = match &to {
                None => None,
                Some(name) => Some(self.by_name(name).ok_or_else(|| {
                    SwitchoverError::Refused(format!("there is no member named {name:?}"))
                })?),
            };
            if self.context.group.quorum_age().is_some_and(|age| age > SWITCHOVER_QUORUM_AGE_MAX) {
                let why =
                    "there is no quorum, so no node can take over; start the members that are down";
                return Err(SwitchoverError::Unavailable(why.to_owned()));
            }
            let leader = self.context.raft.status().leader.ok_or_else(|| {
                SwitchoverError::Unavailable("no leader is known; nothing to hand over".to_owned())
            })?;
            if target == Some(leader) {
                return Err(SwitchoverError::Refused(format!(
                    "{} leads already",
                    self.name_of(leader)
                )));
            }
            let asked = format!("{requested_by} of {}", self.name);
            let done = if leader == self.id {
                let handing = self.context.membership.switch_over(target, asked);
                match tokio::time::timeout(timeout, handing).await {
                    Ok(handed) => handed,
                    Err(_) => return Ok(Switchover::Accepted { to: to.unwrap_or_default() }),
                }
            } else {
                self.context.membership.ask_to_switch_over(leader, target, &asked, timeout).await
            };
            done.map(|id| Switchover::Done { leader: self.name_of(id) })
        })
    }

    fn administer(
        &self,
        request: MemberRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Told, MemberRefusal>> {
        Box::pin(self.context.membership.administer(request, timeout))
    }

    fn back_up(
        &self,
        request: BackupRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<Vec<BackupStatus>, BackupRefusal>> {
        Box::pin(self.services.backups.back_up_now(request, timeout))
    }

    /// Makes all members read their copy of a database at the same time, and collects the results.
    fn check(&self, database: DatabaseName, timeout: Duration) -> BoxedFuture<'_, CheckedDatabase> {
        Box::pin(async move {
            let known = self.context.peers.member_list();
            let copies = known.members.iter().map(async |(id, RosterEntry { name, .. })| {
                let copy = if *id == self.id {
                    let read = self.services.scrubber.check_copy(database.clone(), timeout / 2);
                    let late = |_| Copy::Unread { why: format!("not read within {timeout:?}") };
                    tokio::time::timeout(timeout, read).await.unwrap_or_else(late)
                } else {
                    self.ask_to_check(*id, &database, timeout).await
                };
                (name.clone(), copy)
            });
            let copies = futures::future::join_all(copies).await.into_iter().collect();
            let differences = self.services.health.data_differences();
            let has_difference =
                differences.iter().any(|difference| difference.databases.contains(&database));
            CheckedDatabase { name: database, copies, has_difference }
        })
    }
}
