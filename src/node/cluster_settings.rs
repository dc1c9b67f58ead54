//! Changes settings on all nodes, for `litefs-py config set`.
//!
//! The *shared* settings, such as the backup targets and the webhooks, have to be equal on all nodes. A change of one
//! is an entry in the Raft log, with a unique id. Each node applies a change to its own [`RuntimeConfig`] once, when it
//! first sees it, and remembers the id in a file. So a node that was down or joins later gets the change too, and a
//! later change on a single node is not overwritten.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::parts::NodeContext;
use crate::runtime_config::RuntimeConfig;
use litefs_py_base::{ClusterVersion, NodeId, durable};
use litefs_py_config::{ChangeError, Receiver, flat, is_shared, live_keys, patch_of};
use litefs_py_logic::cluster::Change;
use litefs_py_members::ChangeFailure;
use litefs_py_mesh::{Call, calls};

calls! {
    /// Asks a node to apply the settings that the log has at this index. The answer comes when it has done so.
    pub SettingsCall = 101: Postcard<u64> => Postcard<()>;
}

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The changes that this node has applied, by their keys.
pub type AppliedSettings = BTreeMap<String, AppliedSetting>;

/// The last change of one shared setting that this node has applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AppliedSetting {
    /// Null means that the change was reverted.
    pub value: Value,
    /// The id of the change. The node is 0, except in data from a cluster of version 4. There the pair is a time and
    /// the node that made the change, and the higher pair wins.
    pub version: (u64, NodeId),
}

/// Proposes changes of the shared settings, and applies those in the log to this node.
pub struct ClusterSettings {
    context: Arc<NodeContext>,
    /// The file in which `applied` is stored.
    path: PathBuf,
    config: Arc<RuntimeConfig>,
    applied: Mutex<AppliedSettings>,
    /// Held during a change, which waits for the disk.
    changing: Mutex<()>,
}

impl ClusterSettings {
    pub fn open(context: &Arc<NodeContext>, config: &Arc<RuntimeConfig>) -> Arc<Self> {
        let path = context.config.data_dir.join("cluster-settings.json");
        // If the file is damaged, all settings are applied again.
        let applied =
            std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Arc::new(Self {
            path,
            context: Arc::clone(context),
            config: Arc::clone(config),
            applied: Mutex::new(applied.unwrap_or_default()),
            changing: Mutex::default(),
        })
    }

    pub fn applied(&self) -> AppliedSettings {
        self.applied.lock().clone()
    }

    /// Applies a JSON merge patch: its shared settings on all nodes, and the others only here. Only the shared ones
    /// need a quorum.
    pub async fn change(self: &Arc<Self>, mut patch: Value) -> Result<(), ChangeError> {
        let checked = patch.clone();
        let config = self.blocking(move |this| this.config.preview(&checked)).await?;
        let values = shared_values(&patch);
        // A node of the previous release does not know such a receiver of notifications, and would drop the change for
        // good.
        if values.contains_key("notify") && config.notify.iter().any(Receiver::needs_version_6) {
            let required =
                self.context.peers.require(ClusterVersion::V6, "this kind of receiver").await;
            required.map_err(ChangeError::UpgradeUnfinished)?;
        }
        if !values.is_empty() {
            let feature = "changing a setting on all nodes";
            let proposed =
                self.context.peers.propose(Change::Settings(values), feature, PROPOSE_TIMEOUT);
            let index = proposed.await.map_err(|failure| match failure {
                ChangeFailure::UpgradeUnfinished(why) => ChangeError::UpgradeUnfinished(why),
                failure => ChangeError::NoQuorum(failure.to_string()),
            })?;
            self.follow_log(index).await?;
            // The status tells where the change has not arrived yet.
            let others = self
                .context
                .peers
                .others()
                .into_iter()
                .filter(|node| self.context.peers.is_up(*node));
            let call = |node| SettingsCall::call(&self.context.peers, node, &index, ANSWER_TIMEOUT);
            join_all(others.map(call).collect::<Vec<_>>()).await;
        }
        if let Value::Object(sections) = &mut patch {
            sections.retain(|key, _| !is_shared(key));
        }
        self.blocking(move |this| this.config.change(&patch).map(drop)).await
    }

    /// Applies the changes in the log, once this node has the entry `index`. That entry must be recent, because an
    /// older state would bring older settings back.
    pub async fn follow_log(self: &Arc<Self>, index: u64) -> Result<(), ChangeError> {
        self.context.raft.until_applied(index).await;
        self.blocking(|this| {
            this.apply(|applied| {
                let settings = Arc::clone(this.context.raft.state().settings());
                let is_new = |key: &str, id| applied.get(key).is_none_or(|own| own.version.0 != id);
                let news = settings.iter().filter(|(key, setting)| is_new(key, setting.id));
                news.filter_map(|(key, setting)| {
                    let value = serde_json::from_str(&setting.json).ok()?;
                    Some((key.clone(), AppliedSetting { value, version: (setting.id, NodeId(0)) }))
                })
                .collect()
            })
        })
        .await
    }

    /// Applies and remembers the changes that `find_new` returns. That function gets those that are applied already.
    /// This call blocks.
    fn apply(
        &self,
        find_new: impl FnOnce(&AppliedSettings) -> AppliedSettings,
    ) -> Result<(), ChangeError> {
        let _alone = self.changing.lock();
        let mut applied = self.applied();
        let mut news = find_new(&applied);
        news.retain(|key, _| is_shared(key));
        if news.is_empty() {
            return Ok(());
        }
        for (key, setting) in &news {
            match self.config.change(&patch_of(key, setting.value.clone())) {
                Err(error @ ChangeError::Failed(_)) => return Err(error),
                Err(error) => {
                    tracing::error!(key, %error, "a setting of the cluster is not valid on this node");
                }
                Ok(_) => {}
            }
        }
        applied.extend(news);
        let failed = |error: std::io::Error| {
            ChangeError::Failed(format!("cannot write {}: {error}", self.path.display()))
        };
        let bytes = serde_json::to_vec_pretty(&applied).map_err(|error| failed(error.into()))?;
        durable::write(&self.path, &bytes).map_err(failed)?;
        *self.applied.lock() = applied;
        Ok(())
    }

    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, ChangeError> + Send + 'static,
    ) -> Result<T, ChangeError> {
        let this = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || work(&this)).await;
        done.map_err(|error| ChangeError::Failed(error.to_string()))?
    }
}

/// The shared settings that a patch changes, as JSON.
fn shared_values(patch: &Value) -> BTreeMap<String, String> {
    let given = flat(patch);
    let value = |key: &str| {
        // Null for a section resets all its keys.
        let section = key.split_once('.').and_then(|(section, _)| given.get(section));
        Some((key.to_owned(), given.get(key).or(section)?.to_string()))
    };
    live_keys().filter(|key| is_shared(key)).filter_map(value).collect()
}
