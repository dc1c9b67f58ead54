//! The backup from which a restore reads.

use std::cell::Cell;
use std::path::Path;
use std::sync::Arc;

use super::error::{Damage, RestoreError, Result};
use super::progress::{Observer, Progress};
use litefs_py_backup::{
    self as backup, BackupError, Catalog, JointPlan, Plan, Shortfall, TOLERANCE_MS, Target, Wanted,
};
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;
use litefs_py_blocks::{Block, BlockError, Content};
use litefs_py_config::BackupTarget;

pub struct Source {
    pub target: Target,
    pub catalog: Catalog,
    /// The node's `backup.exclude`, if there is a node.
    pub exclude: Vec<String>,
    pub observer: &'static dyn Observer,
    /// Whether a restore leaves out what is damaged, instead of failing.
    pub skips_damaged: bool,
    /// Since when the target has lacked changes of the cluster, if a node has said so.
    pub behind_since_ms: Option<i64>,
}

impl Source {
    pub fn open(settings: &BackupTarget, observer: &'static dyn Observer) -> Result<Self> {
        Self::of(Target::open(settings)?, observer)
    }

    pub fn of(target: Target, observer: &'static dyn Observer) -> Result<Self> {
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

    /// The catalog has been read, so the URL and the secrets are right. From now on, an outage is worth waiting for.
    #[must_use]
    pub fn for_restore(self, skips_damaged: bool) -> Self {
        let observer = self.observer;
        let target = self.target.patient(Arc::new(move |why| observer.waits(why)));
        Self { target, skips_damaged, ..self }
    }

    pub fn plan(&self, database: &DatabaseName, wanted: Wanted) -> Result<Plan, BackupError> {
        let at_ms = match wanted {
            Wanted::Newest => None,
            Wanted::At(ms) => Some(ms),
            Wanted::Position(..) => {
                return Plan::new(&self.target, &self.catalog, database, wanted);
            }
        };
        let plan = JointPlan::of_database(&self.target, &self.catalog, database, at_ms)?;
        self.check_is_not_behind(at_ms, plan.time_ms).map(|()| plan)
    }

    /// A target that the leader cannot write does not know yet what it is missing.
    fn check_is_not_behind(&self, at_ms: Option<i64>, time_ms: i64) -> Result<(), BackupError> {
        match self.behind_since_ms.zip(at_ms) {
            Some((since_ms, at_ms)) if at_ms > since_ms.max(time_ms) + TOLERANCE_MS => {
                Err(BackupError::Older { time_ms, why: Shortfall::Outage { since_ms } })
            }
            _ => Ok(()),
        }
    }

    /// The failure for a path that did not exist at that time.
    pub fn lacks(&self, path: &Path, at_ms: Option<i64>) -> RestoreError {
        let what =
            if path.as_os_str().is_empty() { "anything".into() } else { path.to_string_lossy() };
        let when = match at_ms {
            Some(ms) => {
                format!("as of {}; litefs-py backup list --at TIME shows what there is", utc(ms))
            }
            None => "now; if it was deleted, name a time before that".to_owned(),
        };
        RestoreError::Absent { what: what.into_owned(), place: self.target.place(""), when }
    }

    /// The states of the needed databases, and those that are skipped because no plan can be made for them.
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

    /// Rule 77: damage ends a restore before it has changed anything, unless the user has asked for the rest.
    pub(super) fn accept(&self, damage: &Damage) -> Result<()> {
        let Some((path, why)) = damage.first_key_value().filter(|_| !self.skips_damaged) else {
            return Ok(());
        };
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

/// Separates damage, which concerns one file or database, from the errors that end a restore.
pub fn unless_damaged<T>(read: Result<T, BackupError>) -> Result<Result<T, String>> {
    match read {
        Err(error) if error.is_damage() => Ok(Err(error.to_string())),
        read => Ok(Ok(read?)),
    }
}

pub fn block_from(target: &Target, block: &Block) -> Result<Content, BlockError> {
    backup::read_block(target, block)
        .map_err(|error| BlockError::Backup { block: *block, why: error.to_string() })
}
