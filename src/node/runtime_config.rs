//! The configuration that a running node uses: its file, overlaid with the changes made through the API.
//!
//! The changes, the [`Overlay`], are kept in a file of the data directory and survive a restart. The configuration file
//! itself is never written to. The engine registers one callback, which makes each change take effect.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use parking_lot::Mutex;
use serde_json::Value;

use super::data_directory::DataDirectory;
use litefs_py_base::durable;
use litefs_py_config::{ChangeError, Config, ConfigView, Overlay, hide_tokens};

/// The file of the changes, in the data directory.
const CHANGES_FILE: &str = "config-changes.json";

type Apply = Box<dyn Fn(&Config) + Send + Sync>;

/// The configuration of a running node, which can be read and changed from any thread.
pub struct RuntimeConfig {
    path: PathBuf,
    /// What the configuration file says.
    file: Config,
    current: Mutex<Current>,
    /// Makes a configuration take effect.
    apply: OnceLock<Apply>,
}

/// The changes, and the configuration that results from them.
struct Current {
    overlay: Overlay,
    config: Config,
}

impl RuntimeConfig {
    /// Reads the changes that were made before the last stop. If they no longer fit the file, an error is
    /// logged and the file alone counts: the node starts all the same.
    pub fn open(directory: &DataDirectory, file: Config) -> Self {
        let path = directory.part(CHANGES_FILE);
        let current = match Self::read_changes(&path, &file) {
            Ok(current) => current,
            Err(why) => {
                tracing::error!(
                    path = %path.display(), why,
                    "the stored changes of the configuration are not valid, so only the file counts; make them again \
                     (litefs-py config set)"
                );
                Current { overlay: Overlay::default(), config: file.clone() }
            }
        };
        Self { path, file, current: Mutex::new(current), apply: OnceLock::new() }
    }

    /// Reads the changes that are stored at `path`, and applies them to the configuration file's settings.
    fn read_changes(path: &Path, file: &Config) -> Result<Current, String> {
        let overlay = match std::fs::read(path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| error.to_string())?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Overlay::default(),
            Err(error) => return Err(error.to_string()),
        };
        let config = overlay.apply_to(file).map_err(|error| error.to_string())?;
        Ok(Current { overlay, config })
    }

    /// The configuration that is in effect.
    pub fn running(&self) -> Config {
        self.current.lock().config.clone()
    }

    /// Calls `apply` with the configuration now, and again after each change. It runs under this type's lock, so it must
    /// not call any of its methods.
    pub fn follow(&self, apply: impl Fn(&Config) + Send + Sync + 'static) {
        let current = self.current.lock();
        apply(&current.config);
        // A node calls this only once, so the cell is empty.
        let _ = self.apply.set(Box::new(apply));
    }

    /// Shows the file's settings, the changes and the result, for the API.
    pub fn view(&self) -> ConfigView {
        let Current { overlay, config } = &*self.current.lock();
        // The fallback is never needed, because a configuration that was read from text can be written as text.
        overlay.view(&self.file, config).unwrap_or_else(|_| ConfigView {
            file: Value::Null,
            changed: overlay.clone(),
            running: Value::Null,
            live: Vec::new(),
        })
    }

    /// The configuration that a JSON merge patch would result in.
    pub fn preview(&self, patch: &Value) -> Result<Config, ChangeError> {
        self.current.lock().overlay.patched(&self.file, patch).map(|(_, config)| config)
    }

    /// Applies a JSON merge patch. Blocks for a sync: the change is durable before it takes effect.
    ///
    /// # Errors
    /// The patch is invalid or cannot be stored. Nothing was changed then.
    pub fn change(&self, patch: &Value) -> Result<ConfigView, ChangeError> {
        let mut current = self.current.lock();
        let (overlay, config) = current.overlay.patched(&self.file, patch)?;
        if overlay != current.overlay {
            let failed = |error: io::Error| {
                ChangeError::Failed(format!("cannot write {}: {error}", self.path.display()))
            };
            let bytes =
                serde_json::to_vec_pretty(&overlay).map_err(|error| failed(error.into()))?;
            durable::write(&self.path, &bytes).map_err(failed)?;
            let mut changes = patch.clone();
            hide_tokens(changes.as_object_mut().into_iter().flatten());
            tracing::info!(%changes, "the configuration was changed");
            if let Some(apply) = self.apply.get() {
                apply(&config);
            }
            *current = Current { overlay, config };
        }
        drop(current);
        Ok(self.view())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicU64, Ordering};

    use serde_json::json;

    use super::*;
    use litefs_py_config::example;

    #[test]
    fn a_change_takes_effect_and_outlives_a_restart() {
        let place = tempfile::tempdir().unwrap();
        let directory = DataDirectory::open(place.path(), "app", 1).unwrap();
        let config = RuntimeConfig::open(&directory, example());
        let seen = Arc::new(AtomicU64::new(0));
        let last = Arc::clone(&seen);
        config.follow(move |new| last.store(new.wal_warn_bytes, Ordering::Relaxed));
        assert_eq!(seen.load(Ordering::Relaxed), 256 << 20);
        config.change(&json!({"wal_warn_bytes": "1GiB"})).unwrap();
        assert_eq!(seen.load(Ordering::Relaxed), 1 << 30);
        assert!(config.change(&json!({"journal": "any"})).is_err());
        assert_eq!(RuntimeConfig::open(&directory, example()).running(), config.running());
        config.change(&json!({"wal_warn_bytes": null})).unwrap();
        assert_eq!(RuntimeConfig::open(&directory, example()).running(), example());
        std::fs::write(directory.part(CHANGES_FILE), "{\"mount.path\": \"/x\"}").unwrap();
        assert_eq!(
            RuntimeConfig::open(&directory, example()).running(),
            example(),
            "what does not fit is left"
        );
    }
}
