//! Exchanges the standing with the other nodes, and acts on what they say.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use parking_lot::Mutex;
use serde_json::Value;

use super::cluster_settings::ClusterSettings;
use super::message::{Message, NoAnswer, Restart, Room, Standing};
use super::room::{MemberRoom, RoomMeter, size_limit};
use crate::fitness::Fitness;
use crate::parts::Parts;
use crate::runtime_config::RuntimeConfig;
use litefs_py_base::config::{ChangeError, shared_digests};
use litefs_py_base::engine::{ConfigDifference, Disk};
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_commit::{AllDatabases, Arbiter};
use litefs_py_logic::cluster::{CRASH_RETURN_TIME, RETURN_TIME};
use litefs_py_members::{LateFiles, Membership, Peers};

const EXCHANGE_INTERVAL: Duration = Duration::from_secs(2);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a restart waits for the other nodes to acknowledge its announcement.
const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(100);

/// Version 0.1.0 does not announce restarts, so it keeps its locks this long whenever its daemon ends.
const EARLIER_RETURN_TIME: Duration = Duration::from_secs(1);

pub struct Standings {
    data_dir: PathBuf,
    peers: Peers,
    membership: Arc<Membership>,
    databases: Arc<AllDatabases>,
    arbiter: Arc<Arbiter>,
    files: LateFiles,
    config: Arc<RuntimeConfig>,
    fitness: Arc<Fitness>,
    settings: ClusterSettings,
    restart: Mutex<Restart>,
    room: Mutex<Option<Room>>,
    /// What each other node said last.
    heard: Mutex<BTreeMap<NodeId, Standing>>,
}

impl Standings {
    /// `has_fd_store` is true if an fd store keeps the mount when this daemon ends.
    pub fn new(
        parts: &Parts,
        config: &Arc<RuntimeConfig>,
        fitness: &Arc<Fitness>,
        has_fd_store: bool,
    ) -> Arc<Self> {
        let path = parts.config.data_dir.join("cluster-settings.json");
        Arc::new(Self {
            data_dir: parts.config.data_dir.clone(),
            peers: parts.peers.clone(),
            membership: Arc::clone(&parts.membership),
            databases: Arc::clone(&parts.databases),
            arbiter: Arc::clone(&parts.arbiter),
            files: Arc::clone(&parts.files),
            config: Arc::clone(config),
            fitness: Arc::clone(fitness),
            settings: ClusterSettings::open(path, Arc::clone(config)),
            restart: Mutex::new(if has_fd_store { Restart::Possible } else { Restart::Impossible }),
            room: Mutex::default(),
            heard: Mutex::default(),
        })
    }

    /// Runs until the node stops.
    pub async fn run(self: Arc<Self>) {
        let mut meter = RoomMeter::default();
        loop {
            self.measure_room(&mut meter).await;
            self.exchange(ANSWER_TIMEOUT).await;
            self.limit_files();
            tokio::time::sleep(EXCHANGE_INTERVAL).await;
        }
    }

    /// Changes settings here, and the shared ones among them on all nodes. Those that are not reached get them later.
    pub async fn change_everywhere(self: &Arc<Self>, patch: Value) -> Result<(), ChangeError> {
        // This change has to win over all that the others know, whatever the clocks say.
        self.exchange(ANSWER_TIMEOUT).await;
        let me = Arc::clone(self);
        let changed =
            tokio::task::spawn_blocking(move || me.settings.change(&patch, me.peers.me()));
        changed.await.map_err(|error| ChangeError::Failed(error.to_string()))??;
        self.exchange(ANSWER_TIMEOUT).await;
        Ok(())
    }

    /// Asks the others to keep this node's write locks for the next daemon.
    pub async fn announce_restart(self: &Arc<Self>) {
        *self.restart.lock() = Restart::Announced;
        self.exchange(ANNOUNCEMENT_TIMEOUT).await;
    }

    /// Answers another node.
    pub async fn answer(self: &Arc<Self>, from: NodeId, theirs: Message) -> Message {
        self.hear(from, theirs).await;
        self.message()
    }

    /// The shared settings that are not equal on the nodes that can be reached.
    pub fn differences(&self) -> Vec<ConfigDifference> {
        let own = shared_digests(&self.config.running());
        let (known, heard) = (self.peers.known(), self.heard.lock());
        let others =
            heard.iter().filter(|(id, _)| known.members.contains_key(id) && self.peers.is_up(**id));
        let all: Vec<_> = others
            .map(|(id, standing)| (*id, &standing.digests))
            .chain([(self.peers.me(), &own)])
            .collect();
        let leader = self.membership.leader().ok();
        let difference = |key: &String| {
            let mut groups = BTreeMap::<_, BTreeSet<NodeId>>::new();
            for (id, digest) in
                all.iter().filter_map(|(id, digests)| Some((*id, digests.get(key)?)))
            {
                groups.entry(digest).or_default().insert(id);
            }
            let mut groups: Vec<_> = groups.into_values().collect();
            // The usual value is that of most nodes, and else the leader's.
            groups
                .sort_by_key(|ids| (ids.len(), leader.is_some_and(|leader| ids.contains(&leader))));
            groups.pop();
            let nodes: Vec<_> = groups.into_iter().flatten().map(|id| known.name_of(id)).collect();
            (!nodes.is_empty()).then(|| ConfigDifference { key: key.clone(), nodes })
        };
        own.keys().filter_map(difference).collect()
    }

    fn message(&self) -> Message {
        let config = self.config.running();
        let standing = Standing {
            digests: shared_digests(&config),
            has_files: config.has_files(),
            restart: *self.restart.lock(),
            room: *self.room.lock(),
            disk: Some(self.fitness.own_disk()),
            missing_block_bytes: self
                .files
                .get()
                .map_or(0, |files| files.block_status().missing_bytes),
        };
        Message { standing: Some(standing), settings: self.settings.known() }
    }

    async fn exchange(self: &Arc<Self>, timeout: Duration) {
        let message = self.message();
        let sent = Instant::now();
        let ask = async |node| match message.exchange(&self.peers, node, timeout).await {
            Ok(answer) => {
                self.fitness.note_round_trip(node, sent.elapsed());
                self.hear(node, answer).await;
            }
            Err(NoAnswer::EarlierVersion) => {
                self.heard.lock().remove(&node);
                self.arbiter.set_return_time(node, EARLIER_RETURN_TIME);
            }
            Err(NoAnswer::Failed) => {}
        };
        let mut others = self.peers.others();
        others.retain(|node| self.peers.is_up(*node));
        join_all(others.into_iter().map(ask).collect::<Vec<_>>()).await;
    }

    async fn hear(self: &Arc<Self>, node: NodeId, Message { standing, settings }: Message) {
        if let Some(standing) = standing {
            let return_time = match standing.restart {
                Restart::Impossible => Duration::ZERO,
                Restart::Possible => CRASH_RETURN_TIME,
                Restart::Announced => RETURN_TIME,
            };
            self.arbiter.set_return_time(node, return_time);
            if let Some(disk) = standing.disk.clone() {
                self.fitness.note_disk(node, disk);
            }
            self.heard.lock().insert(node, standing);
            self.limit_files();
        }
        if self.settings.has_news(&settings) {
            let me = Arc::clone(self);
            if let Ok(Err(error)) =
                tokio::task::spawn_blocking(move || me.settings.learn(settings)).await
            {
                tracing::warn!(%error, "a setting of the cluster is not applied yet");
            }
        }
    }

    async fn measure_room(&self, meter: &mut RoomMeter) {
        let (databases, data_dir) = (Arc::clone(&self.databases), self.data_dir.clone());
        let measure = move || {
            // The size comes first, so that what is applied in between counts as used twice rather than never.
            let tree = databases.find(&DatabaseName::of_tree());
            let tree_bytes = tree.map_or(0, |tree| {
                u64::from(tree.store().pages()) * u64::from(tree.store().page_size())
            });
            let disk = rustix::fs::statvfs(&data_dir).ok().filter(|disk| disk.f_blocks > 0)?;
            let [bytes, free] =
                [disk.f_blocks, disk.f_bavail].map(|blocks| blocks.saturating_mul(disk.f_frsize));
            Some((Disk { bytes, free }, tree_bytes))
        };
        let measured = tokio::task::spawn_blocking(measure).await.ok().flatten();
        *self.room.lock() = measured.map(|(disk, tree_bytes)| meter.measure(disk, tree_bytes));
    }

    fn limit_files(&self) {
        let Some(files) = self.files.get() else { return };
        let heard = self.heard.lock();
        let known = self.peers.known();
        let member = |id: &NodeId| MemberRoom {
            name: known.name_of(*id),
            is_voter: known.voters.contains(id),
            is_up: self.peers.is_up(*id),
            room: if *id == self.peers.me() {
                *self.room.lock()
            } else {
                heard.get(id).and_then(|heard| heard.room)
            },
        };
        let members: Vec<_> = known.members.keys().map(member).collect();
        files.set_size_limit(size_limit(&members, self.peers.witness_votes()));
    }
}
