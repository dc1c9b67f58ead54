//! Raises the *cluster version* once all members run a release that knows the newest one.
//!
//! The version is stored in the Raft log, and says which formats and features the nodes may use. To *raise* it, the
//! leader commits an entry with the newest version. Until then, the operator can go back to the previous release. The
//! first leader of a new cluster raises the version at once.
//!
//! A cluster of version 4 keeps some metadata in files on each node ([`LegacyMetadata`]), and version 5 keeps it in the
//! log. So the entry that raises the version from 4 also imports these files:
//!
//! - The *approvals*, by which root allows all machines to run an application.
//! - The *claims*, which are marks that leaders leave in the backup. By them the cluster recognises its own backup.
//! - The *cursors*, which say up to which event each webhook is served.
//! - The settings that all nodes share.
//!
//! # Rules
//!
//! - **All members are present.** The leader raises the version only while every member is connected, and runs a
//!   release that knows it. A machine may be down because its operator is going back to the previous release, and it
//!   could never return to a raised cluster.
//! - **The import has every member's files.** The files of a majority are not enough. One of two nodes may have worked
//!   alone for a time, with the vote of a third machine without data (a witness). If its claim from that time were
//!   lost, the cluster would refuse its own backup.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::try_join_all;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::cluster_settings::{AppliedSettings, ClusterSettings};
use crate::data_directory::DataDirectory;
use crate::parts::NodeContext;
use litefs_py_base::approvals::{self, Approvals};
use litefs_py_base::{ClusterVersion, NodeId, durable};
use litefs_py_logic::cluster::{BackupClaims, Change, Imported, Setting};
use litefs_py_members::tell_mesh;
use litefs_py_mesh::{Call, calls};
use litefs_py_raft::{Leadership, ProposeError};

calls! {
    /// Asks a node for the content of its files. The leader of a cluster of version 4 sends it.
    pub LegacyMetadataCall = 102: Json<()> => Json<LegacyMetadata>;
}

/// From this version on, the log has the approvals, claims, cursors and settings.
pub const METADATA_IN_LOG: ClusterVersion = ClusterVersion::V5;

/// How often the leader checks the members, apart from changes of the connections, until the version is raised.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an attempt to raise the version has failed.
#[derive(Debug, thiserror::Error)]
enum RaiseError {
    #[error("cannot import the approvals, claims, cursors and settings of {node}: {why}")]
    Files { node: String, why: String },
    #[error(transparent)]
    Propose(#[from] ProposeError),
}

/// The task that raises the version while this node leads.
pub struct Upgrade {
    context: Arc<NodeContext>,
    settings: Arc<ClusterSettings>,
    /// Why this node has failed to raise the version.
    failure: Mutex<Option<String>>,
}

impl Upgrade {
    pub fn start(context: &Arc<NodeContext>, settings: &Arc<ClusterSettings>) -> Arc<Self> {
        let upgrade = Arc::new(Self {
            context: Arc::clone(context),
            settings: Arc::clone(settings),
            failure: Mutex::default(),
        });
        context.tasks.spawn(Arc::clone(&upgrade).run());
        upgrade
    }

    fn is_finished(&self) -> bool {
        self.context.raft.cluster_version() >= ClusterVersion::NEWEST
    }

    /// Returns when this node has applied the entry that gives the cluster this version, or a later one.
    pub async fn until_version(&self, version: ClusterVersion) {
        let mut changes = self.context.raft.metadata_changes();
        if changes.wait_for(|()| self.context.raft.cluster_version() >= version).await.is_err() {
            // Raft has stopped, and the node is about to end.
            std::future::pending::<()>().await;
        }
    }

    /// Says what an unfinished upgrade waits for, in sentences for the status. The list is empty when there is none.
    pub fn waits_for(&self) -> Vec<String> {
        let obstacles = self.context.peers.upgrade_obstacles();
        if !obstacles.is_empty() || self.is_finished() {
            return obstacles;
        }
        let failure = self.failure.lock().clone();
        vec![
            failure.unwrap_or_else(|| {
                "the leader has not raised the version; its status says why".into()
            }),
        ]
    }

    /// Answers a [`LegacyMetadataCall`].
    pub async fn own_metadata(&self) -> io::Result<LegacyMetadata> {
        let (data_dir, settings) = (self.context.config.data_dir.clone(), self.settings.applied());
        tokio::task::spawn_blocking(move || LegacyMetadata::read(&data_dir, settings)).await?
    }

    /// Tries to raise the version whenever this node leads, until that is done. Then it updates the data directory.
    async fn run(self: Arc<Self>) {
        let mut leadership = self.context.raft.leadership();
        let mut connections = self.context.peers.events();
        while !self.is_finished() {
            let current = *leadership.borrow_and_update();
            if current.is_leader && current.first_entry_applied {
                let failure = self.raise(current).await.err();
                *self.failure.lock() = failure.map(|why| why.to_string());
            }
            tokio::select! {
                Ok(()) = leadership.changed() => {}
                Ok(_) = connections.recv() => {}
                () = self.until_version(ClusterVersion::NEWEST) => {}
                () = sleep(POLL_INTERVAL) => {}
            }
        }
        // The version is raised. Nodes tell each other about it when they connect, so the mesh has to know.
        tell_mesh(&self.context.membership);
        let data_dir = self.context.config.data_dir.clone();
        // Dropping the handle lets the work go on in the background.
        drop(tokio::task::spawn_blocking(move || {
            if let Err(error) = DataDirectory::mark_as_raised(&data_dir) {
                tracing::warn!(%error, "the release before will call this node's data damaged, instead of newer");
            }
            LegacyMetadata::remove(&data_dir);
        }));
    }

    /// Proposes the entry that raises the version, unless a member is in the way. Returns when the entry is applied or the
    /// leadership has changed. The entry can enter the log only in the term of `own_leadership`.
    async fn raise(&self, own_leadership: Leadership) -> Result<(), RaiseError> {
        let Some(imported) = self.prepare(own_leadership).await? else { return Ok(()) };
        let version = ClusterVersion::NEWEST;
        let change = Change::RaiseVersion { version, imported: Box::new(imported) };
        self.context.raft.submit_change(own_leadership.term, change).await?;
        let mut leadership = self.context.raft.leadership();
        tokio::select! {
            () = self.until_version(version) => tracing::info!(%version, "the cluster's version is raised"),
            _ = leadership.wait_for(|now| *now != own_leadership) => {}
        }
        Ok(())
    }

    /// Collects what the entry has to import. Returns `None` if a member keeps the version from being raised.
    async fn prepare(&self, own_leadership: Leadership) -> Result<Option<Imported>, RaiseError> {
        let has_legacy_files = self.context.raft.cluster_version() < METADATA_IN_LOG;
        if has_legacy_files && self.context.raft.is_first_leader(own_leadership.term) {
            // The cluster is new, so there is nothing to import and no release to go back to.
            return Ok(Some(Imported::default()));
        }
        if !self.context.peers.upgrade_obstacles().is_empty() {
            return Ok(None);
        }
        let mut all = LegacyMetadata::default();
        if has_legacy_files {
            // All members are asked, for the second rule at the top of this file.
            let members =
                self.context.peers.others().into_iter().chain([self.context.peers.own_id()]);
            for files in try_join_all(members.map(|node| self.files_of(node))).await? {
                all.merge(files);
            }
        }
        // A member may have gone back to the previous release meanwhile.
        Ok(self.context.peers.upgrade_obstacles().is_empty().then(|| all.into()))
    }

    /// Reads the metadata files of one member, which may be this node.
    async fn files_of(&self, node: NodeId) -> Result<LegacyMetadata, RaiseError> {
        let files = if node == self.context.peers.own_id() {
            self.own_metadata().await.map_err(|error| error.to_string())
        } else {
            let answer =
                LegacyMetadataCall::call(&self.context.peers, node, &(), ANSWER_TIMEOUT).await;
            answer.map_err(|error| error.to_string())
        };
        files.map_err(|why| RaiseError::Files { node: self.context.peers.name_of(node), why })
    }
}

const CLAIMS_FILE: &str = "backup-claims";
const CURSORS_FILE: &str = "webhook-cursors";
const MOUNT_MODE_FILE: &str = "mount-files";

/// The id of the last event that a webhook has acknowledged, as version 4 stores it.
///
/// The cursor of the later term wins, even with a lower id, because `litefs-py recover` may have shortened the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct StoredCursor {
    /// The term of the leader that moved the cursor.
    term: u64,
    id: u64,
}

/// The content of the files in which a cluster of version 4 keeps its metadata, from one node or merged from several.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyMetadata {
    approvals: Approvals,
    claims: BackupClaims,
    cursors: BTreeMap<String, StoredCursor>,
    settings: AppliedSettings,
}

impl LegacyMetadata {
    /// Reads the files of a data directory. [`crate::cluster_settings`] has read the settings already. This call
    /// blocks.
    pub(super) fn read(data_dir: &Path, settings: AppliedSettings) -> io::Result<Self> {
        Ok(Self {
            approvals: approvals::read(data_dir)?,
            claims: read_json(&data_dir.join(CLAIMS_FILE))?,
            cursors: read_json(&data_dir.join(CURSORS_FILE))?,
            settings,
        })
    }

    /// Keeps the newer one of each approval, cursor and setting, and the claims of both.
    pub(super) fn merge(&mut self, other: Self) {
        keep_newer(&mut self.approvals, other.approvals, Clone::clone);
        keep_newer(&mut self.cursors, other.cursors, Clone::clone);
        keep_newer(&mut self.settings, other.settings, |setting| setting.version);
        self.claims.merge(&other.claims);
    }

    /// Marks all claims as abandoned, for `litefs-py recover`. The surviving node then continues the backup, although
    /// that may have transactions which only the lost nodes had.
    pub fn abandon_claims(data_dir: &Path) -> io::Result<()> {
        let path = data_dir.join(CLAIMS_FILE);
        if !path.try_exists()? {
            return Ok(());
        }
        let mut claims: BackupClaims = read_json(&path)?;
        claims.abandon_all();
        durable::write(&path, &serde_json::to_vec(&claims)?)
    }

    /// Removes the files that nothing reads once the version is raised.
    pub(super) fn remove(data_dir: &Path) {
        for name in [CLAIMS_FILE, CURSORS_FILE, MOUNT_MODE_FILE, "approvals.lock"] {
            // A file that stays does no harm.
            let _ = std::fs::remove_file(data_dir.join(name));
        }
    }
}

impl From<LegacyMetadata> for Imported {
    fn from(LegacyMetadata { approvals, claims, cursors, settings }: LegacyMetadata) -> Self {
        let cursors = cursors.into_iter().map(|(url, cursor)| (url, cursor.id)).collect();
        let settings = settings.into_iter().map(|(key, applied)| {
            (key, Setting { json: applied.value.to_string(), id: applied.version.0 })
        });
        Self { settings: settings.collect(), cursors, claims, approvals }
    }
}

/// Merges `offered` into `all`. Of two values for one key, that with the higher `version` stays.
fn keep_newer<T, K: Ord>(
    all: &mut BTreeMap<String, T>,
    offered: BTreeMap<String, T>,
    version: impl Fn(&T) -> K,
) {
    for (key, value) in offered {
        if all.get(&key).is_none_or(|present| version(present) < version(&value)) {
            all.insert(key, value);
        }
    }
}

/// Reads a file of JSON. A missing or damaged one counts as empty, because other nodes usually have a copy.
fn read_json<T: Default + DeserializeOwned>(path: &Path) -> io::Result<T> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        bytes => Ok(serde_json::from_slice(&bytes?).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_logic::cluster::BackupClaim;
    use serde_json::json;

    /// Reads the files of a node that has last heard of this term and id.
    fn files(term: u64, id: u64) -> LegacyMetadata {
        let directory = tempfile::tempdir().unwrap();
        let write = |name, value: serde_json::Value| {
            std::fs::write(directory.path().join(name), value.to_string()).unwrap();
        };
        write("approvals.json", json!({"web": {"revision": term, "definition": null}}));
        write(CLAIMS_FILE, json!(BackupClaims::from_claim(BackupClaim { term, random: id })));
        write(CURSORS_FILE, json!({"url": {"term": term, "id": id}}));
        let settings = json!({"backup.keep": {"value": id, "version": [term, id]}});
        LegacyMetadata::read(directory.path(), serde_json::from_value(settings).unwrap()).unwrap()
    }

    #[test]
    fn the_newest_of_each_is_imported_in_any_order() {
        for order in [[(2, 60), (3, 20), (3, 10)], [(3, 10), (3, 20), (2, 60)]] {
            let mut all = LegacyMetadata::default();
            for (term, id) in order {
                all.merge(files(term, id));
            }
            let all = Imported::from(all);
            assert_eq!((all.approvals["web"].revision, all.cursors["url"]), (3, 20));
            assert_eq!(all.settings["backup.keep"].json, "20");
            assert!(
                order.iter().all(|&(term, random)| all.claims.knows(BackupClaim { term, random }))
            );
        }
    }
}
