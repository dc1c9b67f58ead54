//! Chooses and opens the backup target that a command reads.
//!
//! A cluster can have several *targets*, each a bucket or a directory with a full backup. [`SourceArgs`] holds the
//! options that `backup list`, `backup drill`, `restore` and `unpack` share. It takes the target of `--from`, or else
//! tries those of the node's configuration, the healthy ones first. The result is a [`Source`], which is an open target
//! together with its catalog, the index of what can be restored.
//!
//! No node has to run for that. If one does, it is asked which targets are failing, and [`NodeProxy`] can read through
//! it. The type [`Target`] is not a target of the backup, but the options that say which node to ask.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use hyper::StatusCode;

use super::now::{BACKUP_TIMEOUT, back_up_within_timeout};
use crate::output::eprint_line;
use crate::progress::RESTORE_PROGRESS;
use crate::target::Target;
use crate::{Exit, Failure, block_on};
use litefs_py_api::requests::{GetStatus, ListBackupDirectory, ReadBackupFile};
use litefs_py_api::{Address, Client, ClientError};
use litefs_py_backup::{Moment, Proxy};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::{BackupRequest, BackupStatus};
use litefs_py_config::BackupTarget;
use litefs_py_files::Permissions;
use litefs_py_guard::is_mounted;
use litefs_py_restore::{Source, is_needed_for};

/// The options that give the credentials and the key for reading a target.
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
    /// Opens a target with these secrets.
    pub fn open(&self, settings: BackupTarget) -> Result<Source, Failure> {
        Ok(Source::open(&self.added_to(settings), &RESTORE_PROGRESS)?)
    }

    /// Replaces the secrets in the settings of a target with those that the options give.
    fn added_to(&self, mut settings: BackupTarget) -> BackupTarget {
        settings.credentials = self.credentials.clone().or(settings.credentials);
        settings.key_file = self.key_file.clone().or(settings.key_file);
        settings
    }
}

/// A target that a command may read, with what the node says of it.
struct Candidate {
    url: String,
    /// Whether the leader currently fails to write to it.
    is_failing: bool,
    /// Since when it has lacked changes of the cluster. `None` means that it is up to date, or that this is unknown.
    behind_since_ms: Option<i64>,
}

/// The options that say where a backup is, and which node to ask about it.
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
    /// Returns the options that select the backup in the configuration of `node`.
    pub fn for_node(node: Target) -> Self {
        Self { url: None, secrets: Secrets::default(), node }
    }

    /// Returns the targets to try, with the failing ones last.
    fn candidates(&self) -> Result<Vec<Candidate>, Failure> {
        let urls = self.urls()?;
        let statuses = self.statuses_of(&urls);
        let now_ms = signed_unix_ms();
        let candidate = |url: String| {
            let status = statuses.iter().find(|status| status.url == url);
            let behind_ms = status.map(|status| status.behind_ms).filter(|ms| *ms > 0);
            let behind_since_ms = behind_ms.map(|ms| now_ms.saturating_sub_unsigned(ms));
            Candidate {
                url,
                is_failing: status.is_some_and(|status| status.failure.is_some()),
                behind_since_ms,
            }
        };
        let mut all: Vec<_> = urls.into_iter().map(candidate).collect();
        // A target that the leader fails to write may still be readable, but it may lack the newest states.
        all.sort_by_key(|candidate| candidate.is_failing);
        Ok(all)
    }

    fn open_candidate(&self, candidate: &Candidate) -> Result<Source, Failure> {
        Ok(Source { behind_since_ms: candidate.behind_since_ms, ..self.open_at(&candidate.url)? })
    }

    /// Opens the first target that can be read.
    pub fn open(&self) -> Result<Source, Failure> {
        let source = self.open_matching(|_| Ok(true))?;
        source.ok_or_else(|| Failure::new(Exit::Usage, "there is no target of the backup"))
    }

    /// Opens the first target for which `suits` returns true. If there is none, it returns the failure of the last
    /// target that could not be read, or else `None`.
    pub fn open_matching(
        &self,
        mut suits: impl FnMut(&Source) -> Result<bool, Failure>,
    ) -> Result<Option<Source>, Failure> {
        let candidates = self.candidates()?;
        let mut last_failure = None;
        for (index, candidate) in candidates.iter().enumerate() {
            let opened =
                self.open_candidate(candidate).and_then(|source| Ok((suits(&source)?, source)));
            match opened {
                Ok((true, source)) => return Ok(Some(source)),
                Ok((false, _)) => {}
                Err(failure) => {
                    let has_next = index + 1 < candidates.len();
                    if has_next {
                        eprint_line(&format!(
                            "warning: {}; trying the next target",
                            failure.message
                        ));
                    }
                    last_failure = Some(failure);
                }
            }
        }
        last_failure.map_or(Ok(None), Err)
    }

    /// Chooses the target to read for the time `at_ms`.
    ///
    /// Each target has its own timestamps for the same state of the cluster. If `at_ms` is exactly the time of a restore
    /// point in one target, the user has probably copied it from a listing of that target, and means that very restore
    /// point. So that target is returned. Otherwise the result is `first`, the target that the caller has opened already.
    pub fn open_for_time(&self, first: Source, at_ms: i64) -> Source {
        // `kept` lists the long-term restore points, and a `Moment` is an ordinary one.
        let has_time = |source: &Source| {
            source.catalog.summary.kept.iter().any(|state| state.until_ms == at_ms)
                || Moment::exists_at(&source.target, at_ms).unwrap_or(false)
        };
        let candidates = self.candidates().unwrap_or_default();
        if candidates.len() < 2 || has_time(&first) {
            return first;
        }
        let working = candidates.iter().filter(|candidate| !candidate.is_failing);
        let mut opened = working.filter_map(|candidate| self.open_candidate(candidate).ok());
        opened.find(has_time).unwrap_or(first)
    }

    /// Waits until one target has all that is committed, and returns its URL.
    pub fn back_up_to_any(&self) -> Result<String, Failure> {
        let request = BackupRequest { any_target: true, ..BackupRequest::default() };
        let targets = back_up_within_timeout(&self.node, &request)?;
        Ok(targets.into_iter().next().map_or_default(|target| target.url))
    }

    /// Waits until one target has all that is committed below the path `root`. Returns the [`Moment`] that restores it,
    /// which is a restore point with the positions of all databases at one entry of the Raft log.
    pub fn back_up_moment(&self, root: &Path) -> Result<Moment, Failure> {
        let deadline = Instant::now() + BACKUP_TIMEOUT;
        while Instant::now() < deadline {
            let source = self.open_at(&self.back_up_to_any()?)?;
            let Some(newest) = Moment::newest(&source.target, &source.catalog)? else { continue };
            // A restore point is partial if some database could not be read at exactly its position. If such a database
            // stores anything below `root`, the backup is repeated.
            if !newest.missing.iter().any(|name| is_needed_for(root, name)) {
                return Ok(newest);
            }
        }
        Err(Failure::new(
            Exit::TryAgain,
            "its databases could not be read as of one point in time; stop their writers",
        ))
    }

    /// Asks the node for the status of each of its targets. The result is empty if none of `urls` is a target of the node,
    /// or if no node answers.
    fn statuses_of(&self, urls: &[String]) -> Vec<BackupStatus> {
        let configured = self.node.settings().map_or_default(|config| config.backup.targets);
        if !configured.iter().any(|target| urls.contains(&target.url)) {
            return Vec::new();
        }
        let status = self.node.send_blocking(&GetStatus {});
        status.map_or_default(|status| status.backups)
    }

    /// Returns the URL of `--from`, or else those of all the node's targets. There is at least one.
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

    /// Opens the target at `url`, with the credentials and the key of the node's configuration. `--credentials` and
    /// `--key-file` override those, unless `--from` names another target.
    pub fn open_at(&self, url: &str) -> Result<Source, Failure> {
        let settings = self.node.settings().map_or_default(|config| config.backup);
        let configured = settings.targets.into_iter().find(|target| target.url == url);
        let uses_options = self.url.as_ref().is_none_or(|from_url| from_url == url);
        let secrets = if uses_options {
            &self.secrets
        } else {
            &Secrets { credentials: None, key_file: None }
        };
        // The node can read on this user's behalf only from its own targets.
        let proxy = if configured.is_some() { NodeProxy::if_needed(&self.node, url) } else { None };
        let target_settings = secrets.added_to(configured.unwrap_or_else(|| BackupTarget::at(url)));
        let target = match proxy {
            Some(proxy) => litefs_py_backup::Target::through(&target_settings, Arc::new(proxy))?,
            None => litefs_py_backup::Target::open(&target_settings)?,
        };
        Ok(Source { exclude: settings.exclude, ..Source::new(target, &RESTORE_PROGRESS)? })
    }

    /// Returns the permissions of the mount's top directory and of each directory above it, so that a restored copy can
    /// be made as private as the original. Returns `None` unless this is the node's own backup, and the node runs on
    /// this machine.
    pub fn mount_ancestor_permissions(&self) -> Option<Vec<Permissions>> {
        let config = self.node.running_config().ok()?;
        let is_configured =
            |url: &String| config.backup.targets.iter().any(|target| target.url == *url);
        let is_own_backup = self.url.as_ref().is_none_or(is_configured);
        // The node has no configuration file here if it is reached with `--api`, and so may be on another machine.
        let is_local = block_on(self.node.file()).ok()?.is_some();
        if !is_own_backup || !is_local || !is_mounted(&config.mount.path) {
            return None;
        }
        let permissions = |directory: &Path| {
            let metadata = directory.metadata().ok()?;
            Some(Permissions { mode: metadata.mode(), uid: metadata.uid(), gid: metadata.gid() })
        };
        config.mount.path.canonicalize().ok()?.ancestors().map(permissions).collect()
    }
}

/// Reads a backup in a local directory through the node's Unix socket, for a user who cannot read its files.
pub struct NodeProxy {
    client: Client,
    url: String,
}

impl NodeProxy {
    /// Returns a proxy for `url`, which is one of the node's targets. Returns `None` for a bucket, for root and the
    /// node's own user, and if the node does not answer.
    pub fn if_needed(node: &Target, url: &str) -> Option<Self> {
        let user = rustix::process::geteuid();
        if user.is_root() || !url.starts_with("file://") {
            return None;
        }
        let client = block_on(node.client()).ok()?;
        let Address::Socket(socket) = &client.address else { return None };
        // The socket belongs to the user as whom the node runs.
        let is_other_user = socket.metadata().ok()?.uid() != user.as_raw();
        let is_needed = is_other_user && block_on(async { Ok(client.reachable().await?) }).is_ok();
        is_needed.then(|| Self { client, url: url.to_owned() })
    }
}

fn as_io(failure: Failure) -> io::Error {
    io::Error::other(failure.message)
}

impl Proxy for NodeProxy {
    fn list(&self, directory: &str) -> io::Result<Vec<String>> {
        let request = ListBackupDirectory { target: self.url.clone(), name: directory.to_owned() };
        block_on(async { Ok(self.client.send(&request).await?) }).map_err(as_io)
    }

    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Option<Vec<u8>>> {
        let request =
            ReadBackupFile { target: self.url.clone(), name: name.to_owned(), offset, bytes };
        let read = async {
            match self.client.receive(&request).await {
                // A missing file is 410. It cannot be 404, because that is the answer of an older node without this request.
                Err(ClientError::Refused { code: StatusCode::GONE, .. }) => Ok(None),
                piece => Ok(Some(piece?.body.into())),
            }
        };
        block_on(read).map_err(as_io)
    }
}
