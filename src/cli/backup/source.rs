//! Finds the backup that a command reads.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use super::now::{BACKUP_TIMEOUT, back_up_within_timeout};
use super::proxy::NodeProxy;
use crate::output::tell;
use crate::progress::RESTORE_PROGRESS;
use crate::target::Target;
use crate::{Exit, Failure, block_on};
use litefs_py_api::requests::GetStatus;
use litefs_py_backup::Moment;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::{BackupRequest, BackupStatus};
use litefs_py_config::BackupTarget;
use litefs_py_files::Permissions;
use litefs_py_guard::is_mounted;
use litefs_py_restore::{Source, is_needed_for};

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
        Ok(Source::open(&self.added_to(settings), &RESTORE_PROGRESS)?)
    }

    fn added_to(&self, mut settings: BackupTarget) -> BackupTarget {
        settings.credentials = self.credentials.clone().or(settings.credentials);
        settings.key_file = self.key_file.clone().or(settings.key_file);
        settings
    }
}

/// A target that a command may read, with what the node says of it.
struct Candidate {
    url: String,
    is_failing: bool,
    behind_since_ms: Option<i64>,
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

    /// The targets to read, those that work first.
    fn candidates(&self) -> Result<Vec<Candidate>, Failure> {
        let urls = self.urls()?;
        let targets = self.status_of(&urls);
        let now_ms = signed_unix_ms();
        let candidate = |url: String| {
            let status = targets.iter().find(|one| one.url == url);
            let behind_ms = status.map(|one| one.behind_ms).filter(|ms| *ms > 0);
            let behind_since_ms = behind_ms.map(|ms| now_ms.saturating_sub_unsigned(ms));
            Candidate {
                url,
                is_failing: status.is_some_and(|one| one.failure.is_some()),
                behind_since_ms,
            }
        };
        let mut all: Vec<_> = urls.into_iter().map(candidate).collect();
        // A target that the leader cannot write may be readable, and lack the newest states.
        all.sort_by_key(|candidate| candidate.is_failing);
        Ok(all)
    }

    fn open_candidate(&self, candidate: &Candidate) -> Result<Source, Failure> {
        Ok(Source { behind_since_ms: candidate.behind_since_ms, ..self.open_at(&candidate.url)? })
    }

    /// The first target that can be read.
    pub fn open(&self) -> Result<Source, Failure> {
        let source = self.open_that(|_| Ok(true))?;
        source.ok_or_else(|| Failure::new(Exit::Usage, "there is no target of the backup"))
    }

    /// The first target that `suits`. If none does and one could not be read, that is the failure.
    pub fn open_that(
        &self,
        mut suits: impl FnMut(&Source) -> Result<bool, Failure>,
    ) -> Result<Option<Source>, Failure> {
        let candidates = self.candidates()?;
        let mut last_failure = None;
        for (place, candidate) in (1..).zip(&candidates) {
            match self.open_candidate(candidate).and_then(|it| Ok(suits(&it)?.then_some(it))) {
                Ok(Some(source)) => return Ok(Some(source)),
                Ok(None) => {}
                Err(failure) => {
                    if place < candidates.len() {
                        tell(&format!("warning: {}; trying the next target", failure.message));
                    }
                    last_failure = Some(failure);
                }
            }
        }
        last_failure.map_or(Ok(None), Err)
    }

    /// The target to read for a time. Each target has its own times for the same state. So a time that one of them has
    /// given to a state is read from that one, and any other from the `first`.
    pub fn open_for_time(&self, first: Source, at_ms: i64) -> Source {
        let has_time = |source: &Source| {
            source.catalog.summary.kept.iter().any(|state| state.until_ms == at_ms)
                || Moment::exists_at(&source.target, at_ms).unwrap_or(false)
        };
        let candidates = self.candidates().unwrap_or_default();
        if candidates.len() < 2 || has_time(&first) {
            return first;
        }
        let working = candidates.iter().filter(|candidate| !candidate.is_failing);
        working.filter_map(|it| self.open_candidate(it).ok()).find(has_time).unwrap_or(first)
    }

    /// Waits until one target has all that is committed, and returns its URL.
    pub fn back_up_to_any(&self) -> Result<String, Failure> {
        let request = BackupRequest { any_target: true, ..BackupRequest::default() };
        let targets = back_up_within_timeout(&self.node, &request)?;
        Ok(targets.into_iter().next().map_or_default(|target| target.url))
    }

    /// Waits until one target has all that is committed below a path, and returns the moment that restores it.
    pub fn back_up_moment(&self, root: &Path) -> Result<Moment, Failure> {
        let deadline = Instant::now() + BACKUP_TIMEOUT;
        while Instant::now() < deadline {
            let source = self.open_at(&self.back_up_to_any()?)?;
            let Some(newest) = Moment::newest(&source.target, &source.catalog)? else { continue };
            if !newest.missing.iter().any(|name| is_needed_for(root, name)) {
                return Ok(newest);
            }
        }
        Err(Failure::new(
            Exit::TryAgain,
            "its databases could not be read as of one point in time; stop their writers",
        ))
    }

    /// What the node says of its targets. It is asked only if one of these is among them, and need not be running.
    fn status_of(&self, urls: &[String]) -> Vec<BackupStatus> {
        let own = self.node.settings().map_or_default(|config| config.backup.targets);
        if !own.iter().any(|target| urls.contains(&target.url)) {
            return Vec::new();
        }
        let status = self.node.ask(&GetStatus {});
        status.map_or_default(|status| status.backups)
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
        let settings = self.node.settings().map_or_default(|config| config.backup);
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
        Ok(Source { exclude: settings.exclude, ..Source::of(target, &RESTORE_PROGRESS)? })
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
