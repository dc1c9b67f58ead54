//! The settings that were changed for all nodes. Each node applies a change once, when it first hears of it. So a node
//! that was down or joins later gets it, too, and a later change on one node stays there.

use std::path::PathBuf;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;

use super::setting::{Setting, Settings};
use super::value::{ANSWER_TIMEOUT, Kind, StoreError};
use crate::health::{Message, StandingCall};
use crate::runtime_config::RuntimeConfig;
use litefs_py_base::NodeId;
use litefs_py_base::clock::unix_ms;
use litefs_py_base::config::{ChangeError, LIVE, flat, is_shared, patch_of};
use litefs_py_base::durable;
use litefs_py_members::Peers;
use litefs_py_mesh::Call;

pub struct ClusterSettings {
    path: PathBuf,
    config: Arc<RuntimeConfig>,
    known: Mutex<Settings>,
    /// Held during a change, which waits for the disk.
    changing: Mutex<()>,
}

impl ClusterSettings {
    pub fn open(path: PathBuf, config: &Arc<RuntimeConfig>) -> Self {
        // A damaged file counts as empty, because the other nodes have the same settings.
        let known = std::fs::read(&path).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
        Self {
            path,
            config: Arc::clone(config),
            known: Mutex::new(known.unwrap_or_default()),
            changing: Mutex::default(),
        }
    }

    pub fn known(&self) -> Settings {
        self.known.lock().clone()
    }

    pub fn has_news(&self, theirs: &Settings) -> bool {
        let known = self.known.lock();
        theirs.iter().any(|(key, setting)| is_newer(&known, key, setting))
    }

    /// Applies a patch here, and notes its shared settings for the other nodes. Blocks.
    pub fn change(&self, patch: &Value, me: NodeId) -> Result<(), ChangeError> {
        let _alone = self.changing.lock();
        self.config.change(patch)?;
        let mut known = self.known();
        let given = flat(patch);
        for key in LIVE.into_iter().filter(|key| is_shared(key)) {
            // Null for a section resets all its keys.
            let section = key.split_once('.').and_then(|(section, _)| given.get(section));
            if let Some(value) = given.get(key).or(section) {
                let after = known.get(key).map_or(0, |setting| setting.version.0 + 1);
                known.insert(
                    key.to_owned(),
                    Setting { value: value.clone(), version: (unix_ms().max(after), me) },
                );
            }
        }
        self.write(known)
    }

    /// Applies what another node has heard of and this one has not. Blocks.
    fn learn(&self, theirs: Settings) -> Result<(), ChangeError> {
        let _alone = self.changing.lock();
        let mut known = self.known();
        for (key, setting) in theirs {
            if !is_newer(&known, &key, &setting) {
                continue;
            }
            match self.config.change(&patch_of(&key, setting.value.clone())) {
                // The next exchange tries again.
                Err(error @ ChangeError::Failed(_)) => return Err(error),
                Err(error) => {
                    tracing::error!(key, %error, "a setting of the cluster is not valid on this node");
                }
                Ok(_) => {}
            }
            known.insert(key, setting);
        }
        self.write(known)
    }

    fn write(&self, known: Settings) -> Result<(), ChangeError> {
        let failed = |error: std::io::Error| {
            ChangeError::Failed(format!("cannot write {}: {error}", self.path.display()))
        };
        let bytes = serde_json::to_vec_pretty(&known).map_err(|error| failed(error.into()))?;
        durable::write(&self.path, &bytes).map_err(failed)?;
        *self.known.lock() = known;
        Ok(())
    }
}

impl Kind for ClusterSettings {
    type Value = Settings;
    const NAME: &'static str = "the cluster's settings";

    fn store(&self, offered: Settings) -> Result<Settings, StoreError> {
        if self.has_news(&offered) {
            self.learn(offered)?;
        }
        Ok(self.known())
    }

    async fn send(peers: &Peers, node: NodeId, value: &Settings) -> Option<Settings> {
        let message = Message { standing: None, settings: value.clone() };
        Some(StandingCall::call(peers, node, &message, ANSWER_TIMEOUT).await.ok()?.settings)
    }
}

fn is_newer(known: &Settings, key: &str, setting: &Setting) -> bool {
    is_shared(key) && known.get(key).is_none_or(|own| own.version < setting.version)
}
