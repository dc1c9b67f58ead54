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
use litefs_py_config::{ChangeError, Receiver, flatten_settings, is_shared, live_keys, patch_of};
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
    /// The new value. Null removes the earlier changes of this setting, so that the configuration file counts again.
    pub value: Value,
    /// The id of the change, and a node id of 0. The pair is the format of a cluster of version 4, which had no settings
    /// in its log. There it is a time and the node that made the change.
    pub version: (u64, NodeId),
}

impl AppliedSetting {
    fn new(value: Value, change_id: u64) -> Self {
        Self { value, version: (change_id, NodeId(0)) }
    }

    fn change_id(&self) -> u64 {
        self.version.0
    }
}

/// Proposes changes of the shared settings, and applies those in the log to this node.
pub struct ClusterSettings {
    context: Arc<NodeContext>,
    /// The file in which `applied` is stored.
    path: PathBuf,
    runtime_config: Arc<RuntimeConfig>,
    applied: Mutex<AppliedSettings>,
    /// Held during [`Self::apply`], which waits for the disk. It is separate so that readers of `applied` do not wait.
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
            runtime_config: Arc::clone(config),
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
        // Validate the whole patch before anything is changed.
        let patch_to_check = patch.clone();
        let new_config =
            self.blocking(move |this| this.runtime_config.preview(&patch_to_check)).await?;
        let values = shared_values(&patch);
        // A node of the previous release does not know the newer kinds of receivers of notifications. It would reject
        // the change as invalid, and never try it again. So all nodes have to be upgraded first.
        if values.contains_key("notify") && new_config.notify.iter().any(Receiver::needs_version_6)
        {
            let required = self
                .context
                .peers
                .require_version(ClusterVersion::V6, "this kind of receiver")
                .await;
            required.map_err(ChangeError::UpgradeUnfinished)?;
        }

        // Commit the shared settings to the log, and apply them here.
        if !values.is_empty() {
            let feature = "changing a setting on all nodes";
            let proposed =
                self.context.peers.propose(Change::Settings(values), feature, PROPOSE_TIMEOUT);
            let index = proposed.await.map_err(|failure| match failure {
                ChangeFailure::UpgradeUnfinished(why) => ChangeError::UpgradeUnfinished(why),
                failure => ChangeError::NoQuorum(failure.to_string()),
            })?;
            self.follow_log(index).await?;
            // The other nodes follow the log by themselves. These calls only wait for that, so that the change is in
            // effect when the command returns. Failures are ignored, because the status shows each node that lacks the
            // change.
            let others = self
                .context
                .peers
                .others()
                .into_iter()
                .filter(|node| self.context.peers.is_up(*node));
            let call = |node| SettingsCall::call(&self.context.peers, node, &index, ANSWER_TIMEOUT);
            join_all(others.map(call).collect::<Vec<_>>()).await;
        }

        // Apply the rest of the patch to this node alone.
        if let Value::Object(sections) = &mut patch {
            sections.retain(|key, _| !is_shared(key));
        }
        self.blocking(move |this| this.runtime_config.change(&patch).map(drop)).await
    }

    /// Waits until this node has reached the log entry `index`, and then applies the changes of settings that are new to
    /// it.
    ///
    /// `index` must be recent, such as that of an entry which was just proposed. A node that is still replaying its log
    /// has an older change of a setting in its state. That change would count as new, because its id differs from the
    /// remembered one, and would bring the old value back.
    pub async fn follow_log(self: &Arc<Self>, index: u64) -> Result<(), ChangeError> {
        self.context.raft.until_applied(index).await;
        self.blocking(Self::apply).await
    }

    /// Returns the log's last change of each shared setting, unless `applied` has that change already.
    fn new_changes(&self, applied: &AppliedSettings) -> AppliedSettings {
        let in_log = Arc::clone(self.context.raft.state().settings());
        let mut changes = AppliedSettings::new();
        for (key, setting) in in_log.iter() {
            let is_applied = applied.get(key).is_some_and(|last| last.change_id() == setting.id);
            if !is_applied
                && is_shared(key)
                && let Ok(value) = serde_json::from_str(&setting.json)
            {
                changes.insert(key.clone(), AppliedSetting::new(value, setting.id));
            }
        }
        changes
    }

    /// Applies the log's new changes to this node's configuration, and remembers them in the file. This call blocks.
    fn apply(&self) -> Result<(), ChangeError> {
        let _one_at_a_time = self.changing.lock();
        let mut applied = self.applied();
        let changes = self.new_changes(&applied);
        if changes.is_empty() {
            return Ok(());
        }
        for (key, setting) in &changes {
            match self.runtime_config.change(&patch_of(key, setting.value.clone())) {
                // The change could not be stored. It is not remembered, so the next call tries it again.
                Err(error @ ChangeError::Failed(_)) => return Err(error),
                // An invalid change counts as applied, because trying it again would not help.
                Err(error) => {
                    tracing::error!(key, %error, "a setting of the cluster is not valid on this node");
                }
                Ok(_) => {}
            }
        }
        applied.extend(changes);
        let failed = |error: std::io::Error| {
            ChangeError::Failed(format!("cannot write {}: {error}", self.path.display()))
        };
        let bytes = serde_json::to_vec_pretty(&applied).map_err(|error| failed(error.into()))?;
        durable::write(&self.path, &bytes).map_err(failed)?;
        *self.applied.lock() = applied;
        Ok(())
    }

    /// Runs `work` on a thread that may block.
    async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, ChangeError> + Send + 'static,
    ) -> Result<T, ChangeError> {
        let this = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || work(&this)).await;
        done.map_err(|error| ChangeError::Failed(error.to_string()))?
    }
}

/// Returns the shared settings that a patch changes, as JSON by their dotted keys, such as `backup.targets`.
fn shared_values(patch: &Value) -> BTreeMap<String, String> {
    let patched = flatten_settings(patch);
    let patched_value = |key: &str| {
        // A patch can give a whole section as null, which resets each key in it.
        let section = key.split_once('.').and_then(|(section, _)| patched.get(section));
        Some((key.to_owned(), patched.get(key).or(section)?.to_string()))
    };
    // `live_keys` are all settings that can be changed while the node runs.
    live_keys().filter(|key| is_shared(key)).filter_map(patched_value).collect()
}
