//! Finds the backup that a command reads.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::progress::STANDARD_ERROR;
use super::proxy::NodeProxy;
use crate::output::tell;
use crate::target::Target;
use crate::{Exit, Failure, block_on};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::config::BackupTarget;
use litefs_py_base::engine::{BackupStatus, Status};
use litefs_py_files::Permissions;
use litefs_py_guard::is_mounted;
use litefs_py_restore::Source;

/// The secrets for reading a target.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct Secrets {
    /// A file with S3 credentials. By default, they come from the environment.
    #[arg(long, value_name = "FILE")]
    credentials: Option<PathBuf>,
    /// The file with the key of an encrypted backup.
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl Secrets {
    pub fn open(&self, settings: BackupTarget) -> Result<Source, Failure> {
        Ok(Source::open(&self.added_to(settings), &STANDARD_ERROR)?)
    }

    fn added_to(&self, mut settings: BackupTarget) -> BackupTarget {
        settings.credentials = self.credentials.clone().or(settings.credentials);
        settings.key_file = self.key_file.clone().or(settings.key_file);
        settings
    }
}

/// Where a backup is.
#[derive(Debug, Clone, clap::Args)]
pub struct SourceArgs {
    /// The backup target, such as `file:///mnt/backup`. By default, it is the first working target in the node's
    /// configuration.
    #[arg(long = "from", value_name = "URL")]
    url: Option<String>,
    #[command(flatten)]
    secrets: Secrets,
    #[command(flatten)]
    pub node: Target,
}

impl SourceArgs {
    /// The backup in the configuration of this node.
    pub fn of(node: Target) -> Self {
        Self { url: None, secrets: Secrets::default(), node }
    }

    pub fn open(&self) -> Result<Source, Failure> {
        let mut urls = self.urls()?;
        let targets = self.status_of(&urls);
        let status = |url: &str| targets.iter().find(|one| one.url == url);
        // A target that the leader cannot write may be readable, and lack the newest states.
        urls.sort_by_key(|url| status(url).is_some_and(|one| one.failure.is_some()));
        let now_ms = signed_unix_ms();
        let open = |url: &str| {
            let behind_ms = status(url).map(|one| one.behind_ms).filter(|ms| *ms > 0);
            let behind_since_ms = behind_ms.map(|ms| now_ms.saturating_sub_unsigned(ms));
            Ok(Source { behind_since_ms, ..self.open_at(url)? })
        };
        let last = urls.pop().unwrap_or_default();
        for url in urls {
            match open(&url) {
                Ok(source) => return Ok(source),
                Err(Failure { message, .. }) => {
                    tell(&format!("warning: {message}; trying the next target"));
                }
            }
        }
        open(&last)
    }

    /// What the node says of its targets. It is asked only if one of these is among them, and need not be running.
    fn status_of(&self, urls: &[String]) -> Vec<BackupStatus> {
        let own = self.node.settings().map(|config| config.backup.targets).unwrap_or_default();
        if !own.iter().any(|target| urls.contains(&target.url)) {
            return Vec::new();
        }
        let status = block_on(async { self.node.client().await?.get::<Status>("/cluster").await });
        status.map(|status| status.backups).unwrap_or_default()
    }

    /// The target that was named, or all of the node's. There is at least one.
    pub fn urls(&self) -> Result<Vec<String>, Failure> {
        if let Some(url) = &self.url {
            return Ok(vec![url.clone()]);
        }
        let targets = self.node.settings()?.backup.targets;
        if targets.is_empty() {
            let why = "the node has no backup.targets; --from says where the backup is";
            return Err(Failure::new(Exit::Usage, why));
        }
        Ok(targets.into_iter().map(|target| target.url).collect())
    }

    /// Opens a target with the node's credentials and key. The options override them, unless `--from` names another
    /// target.
    pub fn open_at(&self, url: &str) -> Result<Source, Failure> {
        let settings = self.node.settings().map(|config| config.backup).unwrap_or_default();
        let configured = settings.targets.into_iter().find(|target| target.url == url);
        let is_meant = self.url.as_ref().is_none_or(|named| named == url);
        let secrets =
            if is_meant { &self.secrets } else { &Secrets { credentials: None, key_file: None } };
        let proxy = configured.as_ref().and_then(|_| NodeProxy::if_needed(&self.node, url));
        let target = secrets.added_to(configured.unwrap_or_else(|| BackupTarget::at(url)));
        let target = match proxy {
            Some(proxy) => litefs_py_backup::Target::through(&target, Arc::new(proxy))?,
            None => litefs_py_backup::Target::open(&target)?,
        };
        Ok(Source { exclude: settings.exclude, ..Source::of(target, &STANDARD_ERROR)? })
    }

    /// The permissions of the mount's top directory and of those above it. They are known if this is the node's own backup,
    /// and the node runs on this machine.
    pub fn way_to_mount(&self) -> Option<Vec<Permissions>> {
        let config = self.node.running_config().ok()?;
        let is_own = |url: &String| config.backup.targets.iter().any(|target| target.url == *url);
        let is_local = block_on(self.node.file()).ok()?.is_some();
        if !self.url.iter().all(is_own) || !is_local || !is_mounted(&config.mount.path) {
            return None;
        }
        let permissions = |directory: &Path| {
            let found = directory.metadata().ok()?;
            Some(Permissions { mode: found.mode(), uid: found.uid(), gid: found.gid() })
        };
        config.mount.path.canonicalize().ok()?.ancestors().map(permissions).collect()
    }
}
