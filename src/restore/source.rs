//! The backup from which a restore reads.
//!
//! A [`Source`] wraps one *target*, the bucket or directory with the backup, and its *catalog*, the index of what can be
//! restored. It makes [`Plan`]s, which list the backup files that give one state of a database, and downloads them. A
//! [`JointPlan`] has the plans of several databases for one time: if possible for one *restore point*, at which the backup
//! has all databases as of the same entry of the Raft log.
//!
//! It also decides what *damage*, a missing or corrupt object in the target, means: either the whole restore fails
//! before it has changed anything, or only the affected paths are left out.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use super::error::{Damage, RestoreError, Result};
use super::progress::{Progress, RestoreObserver};
use litefs_py_backup::{
    self as backup, BackupError, Catalog, JointPlan, Plan, Shortfall, TOLERANCE_MS, Target, Wanted,
};
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;
use litefs_py_blocks::{Block, BlockError, Content};
use litefs_py_config::BackupTarget;

/// One target of the backup, opened for restores.
pub struct Source {
    pub target: Target,
    pub catalog: Catalog,
    /// The patterns of the databases that are not backed up, from the setting `backup.exclude` of this machine's node. A
    /// restore needs them to tell such a database from one that did not exist. They stand in where the backup does not
    /// record what was excluded. The caller sets them if there is a node.
    pub exclude: Vec<String>,
    pub observer: &'static dyn RestoreObserver,
    /// Whether a restore leaves out what is damaged, instead of failing.
    pub skips_damaged: bool,
    /// Since when the cluster has been unable to write its changes to the target. The caller sets it if a node has reported
    /// such an outage.
    pub outage_since_ms: Option<i64>,
}

impl Source {
    /// Opens the target, and reads its catalog.
    pub fn open(settings: &BackupTarget, observer: &'static dyn RestoreObserver) -> Result<Self> {
        Self::new(Target::open(settings)?, observer)
    }

    /// Reads the catalog of a target that is open.
    pub fn new(target: Target, observer: &'static dyn RestoreObserver) -> Result<Self> {
        let catalog = Catalog::read(&target)?;
        Ok(Self {
            target,
            catalog,
            exclude: Vec::new(),
            observer,
            skips_damaged: false,
            outage_since_ms: None,
        })
    }

    /// Prepares the source for downloads: its requests are retried for minutes during an outage, and the observer is
    /// told. The catalog was read without such retries, so that a wrong URL or secret fails at once.
    #[must_use]
    pub fn for_restore(self, skips_damaged: bool) -> Self {
        let observer = self.observer;
        let target = self.target.with_long_retries(Arc::new(move |why| observer.retrying(why)));
        Self { target, skips_damaged, ..self }
    }

    /// Finds one state of one database. If a time is wanted, this fails when the backup is known to lack changes from
    /// before that time, so that the user does not silently get an older state.
    pub fn plan(&self, database: &DatabaseName, wanted: Wanted) -> Result<Plan, BackupError> {
        let at_ms = match wanted {
            Wanted::Newest => None,
            Wanted::At(ms) => Some(ms),
            // A position names one exact state, so the result cannot be older than what was wanted.
            Wanted::Position(..) => {
                return Plan::new(&self.target, &self.catalog, database, wanted);
            }
        };
        let plan = Plan::at_time(&self.target, &self.catalog, database, at_ms)?;
        self.check_is_not_behind(at_ms, plan.time_ms)?;
        Ok(plan)
    }

    /// Fails if the wanted time `at_ms` lies in an outage of the backup that still lasts, so that the state that was
    /// found, which is from `found_ms`, may be outdated. The catalog cannot show that, because nothing was written to
    /// it since.
    fn check_is_not_behind(&self, at_ms: Option<i64>, found_ms: i64) -> Result<(), BackupError> {
        let (Some(since_ms), Some(at_ms)) = (self.outage_since_ms, at_ms) else { return Ok(()) };
        // Any restore may lack the changes of the last few seconds, which is the tolerance.
        let complete_until_ms = since_ms.max(found_ms) + TOLERANCE_MS;
        if at_ms > complete_until_ms {
            return Err(BackupError::OnlyOlderState {
                time_ms: found_ms,
                why: Shortfall::Outage { since_ms },
            });
        }
        Ok(())
    }

    /// The error for a path that did not exist at that time.
    pub fn not_found(&self, path: &Path, at_ms: Option<i64>) -> RestoreError {
        let what =
            if path.as_os_str().is_empty() { "anything".into() } else { path.to_string_lossy() };
        let when = match at_ms {
            Some(ms) => {
                format!("as of {}; litefs-py backup list --at TIME shows what there is", utc(ms))
            }
            None => "now; if it was deleted, name a time before that".to_owned(),
        };
        RestoreError::Absent { what: what.into_owned(), place: self.target.url_of(""), when }
    }

    /// Plans the needed databases as of one restore point. If the user has chosen to skip damage, the databases for
    /// which no plan can be made are left out, and returned as the damage.
    pub(super) fn joint_plan(
        &self,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<(JointPlan, Damage)> {
        let plan_for = |is_included: &dyn Fn(&DatabaseName) -> bool| {
            let joint = JointPlan::new(&self.target, &self.catalog, at_ms, is_included)?;
            self.check_is_not_behind(at_ms, joint.time_ms).map(|()| joint)
        };

        // Normally one attempt for all databases decides.
        let mut damage = Damage::new();
        match plan_for(is_needed) {
            Ok(joint) => return Ok((joint, damage)),
            Err(error) if error.is_damage() && self.skips_damaged => {}
            Err(error) => return Err(error.into()),
        }

        // Find the damaged databases by planning each one alone, and then plan the others together. The tree, which is
        // the database of all ordinary files, cannot be left out.
        for name in
            self.catalog.databases().keys().filter(|name| is_needed(name) && !name.is_tree())
        {
            if let Fetched::Damaged(why) = split_off_damage(plan_for(&|other| other == name))? {
                damage.insert(name.as_str().into(), why);
            }
        }
        let joint =
            plan_for(&|name| is_needed(name) && !damage.contains_key(Path::new(name.as_str())))?;
        Ok((joint, damage))
    }

    /// Fails if there is any damage, unless the user has chosen to skip it. A restore calls this before its first
    /// change.
    pub(super) fn check_damage(&self, damage: &Damage) -> Result<()> {
        if self.skips_damaged {
            return Ok(());
        }
        let Some((path, why)) = damage.first_key_value() else { return Ok(()) };
        let paths = match damage.len() - 1 {
            0 => path.display().to_string(),
            more => format!("{} and {more} more", path.display()),
        };
        Err(RestoreError::Damaged { paths, why: why.clone() })
    }

    pub(super) fn progress(&self, step: &'static str, all_bytes: u64) -> Progress {
        Progress::new(self.observer, step, all_bytes)
    }

    /// Downloads a database to `path`, and resumes with a partial file that an earlier attempt has left there. Returns how
    /// many bytes of that it has kept.
    pub(super) fn download(
        &self,
        plan: &Plan,
        path: &Path,
        progress: &Progress,
    ) -> Result<u64, BackupError> {
        // The download reports its total so far, but `progress` is shared with other downloads and takes increments.
        let last_total = Cell::new(0);
        let report_total = |total: u64| {
            let previous_total = last_total.replace(total);
            progress.add(total.saturating_sub(previous_total));
        };
        let resumed_bytes = backup::download(&self.target, plan, path, &report_total)?;
        report_total(plan.bytes());
        Ok(resumed_bytes)
    }
}

/// The result of reading one file or database from the backup.
pub enum Fetched<T> {
    Intact(T),
    /// Says what is missing or corrupt.
    Damaged(String),
}

/// Separates damage, which concerns one file or database, from the errors that end a restore.
pub fn split_off_damage<T>(read: Result<T, BackupError>) -> Result<Fetched<T>> {
    match read {
        Err(error) if error.is_damage() => Ok(Fetched::Damaged(error.to_string())),
        read => Ok(Fetched::Intact(read?)),
    }
}

/// Reads a block, a piece of a large file, from the backup, for code that expects the errors of a block store.
pub fn block_from(target: &Target, block: &Block) -> Result<Content, BlockError> {
    backup::read_block(target, block)
        .map_err(|error| BlockError::Backup { block: *block, why: error.to_string() })
}
