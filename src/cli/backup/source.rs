//! Chooses and opens the backup target that a command reads.
//!
//! A cluster can have several *targets*, each a bucket or a directory with a full backup. [`SourceArgs`] holds the
//! options that `backup list`, `backup drill`, `restore` and `unpack` share. It takes the target of `--from`, or else
//! tries those of the node's configuration, the healthy ones first. The result is a [`Source`], which is an open target
//! together with its catalog, the index of what can be restored.
//!
//! Most commands call [`SourceArgs::open`]. One that needs a particular state calls [`SourceArgs::open_matching`] or
//! [`SourceArgs::open_for_time`], and one that visits each target calls [`SourceArgs::open_url`].
//!
//! No node has to run for that. If one does, its configuration is used in place of the file, it is asked which targets
//! are failing, and a user who cannot read a target's files reads through it ([`NodeProxy`]).

use std::path::PathBuf;
use std::sync::Arc;

use super::node_proxy::NodeProxy;
use crate::output::eprint_line;
use crate::progress::RESTORE_PROGRESS;
use crate::target::NodeArgs;
use crate::{Exit, Failure};
use litefs_py_api::requests::GetStatus;
use litefs_py_backup::Moment;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::engine::BackupStatus;
use litefs_py_config::BackupTarget;
use litefs_py_restore::Source;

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
    outage_since_ms: Option<i64>,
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
    pub node: NodeArgs,
}

impl SourceArgs {
    /// Returns the options that select the backup in the configuration of `node`.
    pub fn for_node(node: NodeArgs) -> Self {
        Self { url: None, secrets: Secrets::default(), node }
    }

    /// Whether the options apply to a target: either `--from` is absent, or `is_wanted` holds for its URL.
    pub(super) fn options_apply_to(&self, is_wanted: impl FnOnce(&str) -> bool) -> bool {
        self.url.as_deref().is_none_or(is_wanted)
    }

    /// Opens the target at `url`, with the secrets of the options, or else with those of the node's configuration.
    pub fn open_url(&self, url: &str) -> Result<Source, Failure> {
        let backup_config =
            self.node.running_or_file_config().map_or_default(|config| config.backup);
        let configured = backup_config.targets.into_iter().find(|target| target.url == url);
        // The secrets of the options belong to the target of `--from`. A restore from there also opens one of the
        // node's own targets, to back up what it replaces.
        let secrets = if self.options_apply_to(|from_url| from_url == url) {
            &self.secrets
        } else {
            &Secrets { credentials: None, key_file: None }
        };
        // The node can read on this user's behalf only from its own targets.
        let proxy = if configured.is_some() { NodeProxy::if_needed(&self.node, url) } else { None };
        let target_settings = secrets.added_to(configured.unwrap_or_else(|| BackupTarget::at(url)));
        let target = match proxy {
            Some(proxy) => {
                litefs_py_backup::Target::open_via_proxy(&target_settings, Arc::new(proxy))?
            }
            None => litefs_py_backup::Target::open(&target_settings)?,
        };
        Ok(Source { exclude: backup_config.exclude, ..Source::new(target, &RESTORE_PROGRESS)? })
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
        let has_restore_point = |source: &Source| {
            // A long-term restore point lasts for a span of time, and is referred to by the end of that span. The ordinary
            // ones are called *moments*.
            let long_term_points = &source.catalog.summary.kept;
            long_term_points.iter().any(|point| point.until_ms == at_ms)
                || Moment::exists_at(&source.target, at_ms).unwrap_or(false)
        };
        let candidates = self.candidates().unwrap_or_default();
        if candidates.len() < 2 || has_restore_point(&first) {
            return first;
        }
        let working = candidates.iter().filter(|candidate| !candidate.is_failing);
        let mut opened = working.filter_map(|candidate| self.open_candidate(candidate).ok());
        opened.find(has_restore_point).unwrap_or(first)
    }

    fn open_candidate(&self, candidate: &Candidate) -> Result<Source, Failure> {
        Ok(Source { outage_since_ms: candidate.outage_since_ms, ..self.open_url(&candidate.url)? })
    }

    /// Returns the targets to try, with the failing ones last.
    fn candidates(&self) -> Result<Vec<Candidate>, Failure> {
        let urls = self.urls()?;
        let statuses = self.statuses_of(&urls);
        let now_ms = signed_unix_ms();
        let candidate = |url: String| {
            let status = statuses.iter().find(|status| status.url == url);
            let behind_ms = status.map(|status| status.behind_ms).filter(|ms| *ms > 0);
            let outage_since_ms = behind_ms.map(|ms| now_ms.saturating_sub_unsigned(ms));
            Candidate {
                url,
                is_failing: status.is_some_and(|status| status.failure.is_some()),
                outage_since_ms,
            }
        };
        let mut all: Vec<_> = urls.into_iter().map(candidate).collect();
        // A target that the leader fails to write may still be readable, but it may lack the newest states.
        all.sort_by_key(|candidate| candidate.is_failing);
        Ok(all)
    }

    /// Returns the URL of `--from`, or else those of all the node's targets. There is at least one.
    pub fn urls(&self) -> Result<Vec<String>, Failure> {
        if let Some(url) = &self.url {
            return Ok(vec![url.clone()]);
        }
        let targets = self.node.running_or_file_config()?.backup.targets;
        if targets.is_empty() {
            let why = "the node has no backup.targets; --from says where the backup is";
            return Err(Failure::new(Exit::Usage, why));
        }
        Ok(targets.into_iter().map(|target| target.url).collect())
    }

    /// Asks the node for the status of each of its targets. The result is empty if none of `urls` is a target of the node,
    /// or if no node answers.
    fn statuses_of(&self, urls: &[String]) -> Vec<BackupStatus> {
        let configured =
            self.node.running_or_file_config().map_or_default(|config| config.backup.targets);
        if !configured.iter().any(|target| urls.contains(&target.url)) {
            return Vec::new();
        }
        let status = self.node.send_blocking(&GetStatus {});
        status.map_or_default(|status| status.backups)
    }
}
