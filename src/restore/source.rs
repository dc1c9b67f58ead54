//! The backup from which a restore reads, and the reporting of the restore's progress.
//!
//! A [`Source`] wraps one *target*, the bucket or directory with the backup, and its *catalog*, the index of what can be
//! restored. It makes [`Plan`]s, which list the backup files that give one state of a database, and downloads them.
//!
//! It also decides what *damage*, a missing or corrupt object in the target, means: either the whole restore fails
//! before it has changed anything, or only the affected paths are left out.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::error::{Damage, RestoreError, Result};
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
    /// The node's `backup.exclude`, if there is a node.
    pub exclude: Vec<String>,
    pub observer: &'static dyn RestoreObserver,
    /// Whether a restore leaves out what is damaged, instead of failing.
    pub skips_damaged: bool,
    /// Since when the target has lacked changes of the cluster, if a node has said so.
    pub behind_since_ms: Option<i64>,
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
            behind_since_ms: None,
        })
    }

    /// Makes further requests retry through an outage. That is worth it once the catalog has been read, which proves
    /// the URL and the secrets right.
    #[must_use]
    pub fn for_restore(self, skips_damaged: bool) -> Self {
        let observer = self.observer;
        let target = self.target.patient(Arc::new(move |why| observer.retrying(why)));
        Self { target, skips_damaged, ..self }
    }

    /// Finds one state of one database. For a time, it fails if the backup has only an older state than the cluster had
    /// then.
    pub fn plan(&self, database: &DatabaseName, wanted: Wanted) -> Result<Plan, BackupError> {
        let at_ms = match wanted {
            Wanted::Newest => None,
            Wanted::At(ms) => Some(ms),
            Wanted::Position(..) => {
                return Plan::new(&self.target, &self.catalog, database, wanted);
            }
        };
        let plan = JointPlan::for_database(&self.target, &self.catalog, database, at_ms)?;
        self.check_is_not_behind(at_ms, plan.time_ms).map(|()| plan)
    }

    /// Fails if the time `at_ms` lies in an outage of the backup that still lasts, and the state found is from
    /// `time_ms`. Only the node can tell, because a target that the leader cannot write does not know what it is
    /// missing.
    fn check_is_not_behind(&self, at_ms: Option<i64>, time_ms: i64) -> Result<(), BackupError> {
        match (self.behind_since_ms, at_ms) {
            (Some(since_ms), Some(at_ms)) if at_ms > since_ms.max(time_ms) + TOLERANCE_MS => {
                Err(BackupError::Older { time_ms, why: Shortfall::Outage { since_ms } })
            }
            _ => Ok(()),
        }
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

    /// Plans the needed databases as of one restore point. If damage is skipped, it tries each database by itself, and
    /// also returns those for which no plan can be made.
    pub(super) fn joint_plan(
        &self,
        at_ms: Option<i64>,
        is_needed: &dyn Fn(&DatabaseName) -> bool,
    ) -> Result<(JointPlan, Damage)> {
        let plan = |is_needed: &dyn Fn(&DatabaseName) -> bool| {
            let joint = JointPlan::new(&self.target, &self.catalog, at_ms, is_needed)?;
            self.check_is_not_behind(at_ms, joint.time_ms).map(|()| joint)
        };
        let mut damage = Damage::new();
        match plan(is_needed) {
            Err(error) if error.is_damage() && self.skips_damaged => {}
            joint => return Ok((joint?, damage)),
        }
        for name in
            self.catalog.databases().keys().filter(|name| is_needed(name) && !name.is_tree())
        {
            if let Err(why) = unless_damaged(plan(&|other| other == name))? {
                damage.insert(name.as_str().into(), why);
            }
        }
        let joint =
            plan(&|name| is_needed(name) && !damage.contains_key(Path::new(name.as_str())))?;
        Ok((joint, damage))
    }

    /// Fails if there is any damage, unless the user has asked for the rest. A restore calls this before its first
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

    /// Downloads a database. Returns how many bytes an earlier attempt had restored.
    pub(super) fn download(
        &self,
        plan: &Plan,
        path: &Path,
        progress: &Progress,
    ) -> Result<u64, BackupError> {
        let counted = Cell::new(0);
        let count = |bytes: u64| progress.add(bytes.saturating_sub(counted.replace(bytes)));
        backup::download(&self.target, plan, path, &count).inspect(|_| count(plan.bytes()))
    }
}

/// Separates damage, which concerns one file or database and becomes the inner error, from the errors that end a restore.
pub fn unless_damaged<T>(read: Result<T, BackupError>) -> Result<Result<T, String>> {
    match read {
        Err(error) if error.is_damage() => Ok(Err(error.to_string())),
        read => Ok(Ok(read?)),
    }
}

/// Reads a block, a piece of a large file, from the backup, for code that expects the errors of a block store.
pub fn block_from(target: &Target, block: &Block) -> Result<Content, BlockError> {
    backup::read_block(target, block)
        .map_err(|error| BlockError::Backup { block: *block, why: error.to_string() })
}

/// Shows the user what a restore is doing.
pub trait RestoreObserver: Sync {
    fn warn(&self, line: &str);

    /// Reports that requests to the backup have failed repeatedly, and that the restore keeps trying.
    fn retrying(&self, why: &str);

    fn progress(&self, step: &str, done_bytes: u64, all_bytes: u64);

    fn step_ended(&self);
}

/// Counts the bytes of one step, on any number of threads.
pub struct Progress {
    observer: &'static dyn RestoreObserver,
    step: &'static str,
    done_bytes: Mutex<u64>,
    all_bytes: u64,
}

impl Progress {
    pub fn new(observer: &'static dyn RestoreObserver, step: &'static str, all_bytes: u64) -> Self {
        Self { observer, step, done_bytes: Mutex::new(0), all_bytes }
    }

    pub fn add(&self, bytes: u64) {
        *self.done_bytes.lock() += bytes;
        self.show_ahead(0);
    }

    /// Shows the count plus some bytes that are done, but will be added later.
    pub fn show_ahead(&self, bytes: u64) {
        let done_bytes = self.done_bytes.lock();
        self.observer.progress(self.step, self.all_bytes.min(*done_bytes + bytes), self.all_bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.observer.step_ended();
    }
}
