//! The steps that an update and a rollback share. All that can fail or take long comes before the stop.

use crate::cluster::Cluster;
use crate::definition::{Definition, UndoCopy, has_room_to_undo};
use crate::error::Error;
use crate::local_copy::LocalCopy;
use crate::operation::{Operation, Start};
use crate::start::{await_start, choices};
use crate::{backup, going_back, rolling, settings};
use litefs_py_base::ClusterVersion;
use litefs_py_base::approvals::Approval;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::releases::{OperationAction as Action, ReleaseKind};
use litefs_py_guard::{Settings, one_line};
use litefs_py_logic::cluster::applications::oldest_kept;

/// What an update or a rollback has done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Deployed {
    /// Nothing was stopped, for this reason.
    Nothing { why: String },
    /// The release is in effect, and the application stays stopped.
    Stopped,
    /// The release has passed its first check. [`crate::start::confirm_release`] follows it further.
    Passed { release: u64 },
    /// All instances have been replaced by ones that work steadily.
    Rolled { release: u64 },
}

/// How the data from before the stop are kept.
enum Saving {
    None,
    Backup,
    Copy(Box<LocalCopy>),
}

pub struct Deployment<'a> {
    cluster: &'a Cluster<'a>,
    kind: ReleaseKind,
    operation: Operation<'a>,
    present: &'a Definition,
    /// Those of the present definition.
    settings: Settings,
    saving: Saving,
    /// This machine no longer has the code of the present definition.
    is_code_replaced: bool,
}

/// Fails if the data could not be saved.
pub fn check_can_save(cluster: &Cluster<'_>, settings: &Settings) -> Result<(), Error> {
    let copies = cluster.installation().undo_directory();
    if cluster.has_backup() || has_room_to_undo(&settings.data(), &copies) {
        return Ok(());
    }
    Err(Error::Config(format!(
        "the data of {} cannot be saved first, so nothing was stopped; set backup.targets, or make room for a copy in {}",
        cluster.name,
        copies.display()
    )))
}

impl<'a> Deployment<'a> {
    /// `present` is the definition that `approval` names.
    pub fn begin(
        cluster: &'a Cluster<'a>,
        kind: ReleaseKind,
        approval: &Approval,
        present: &'a Definition,
    ) -> Result<Self, Error> {
        let settings = settings::of_definition(cluster, present)?;
        let feature = format!("the {} of {}", kind.word(), cluster.name);
        cluster.status()?.cluster_version.require(ClusterVersion::V6, &feature)?;
        cluster.serve_here()?;
        let operation =
            Operation::begin(cluster, kind, Some(approval.revision), &present.software())?;
        Ok(Self {
            cluster,
            kind,
            operation,
            present,
            settings,
            saving: Saving::None,
            is_code_replaced: false,
        })
    }

    /// Removes the releases whose data have left the backup, and the stored definitions that no release has.
    pub fn expire(&self, offered: &str) -> Result<(), Error> {
        let cluster = self.cluster;
        let reach_ms = i64::try_from(cluster.config.backup.reach().as_millis()).unwrap_or(i64::MAX);
        let before = cluster.history()?;
        let kept_from = oldest_kept(&before, signed_unix_ms().saturating_sub(reach_ms));
        let history = self.operation.act(Action::Expire { kept_from })?;
        going_back::forget_expired(cluster, &before, &history);
        let ids = history.releases.iter().filter_map(|release| release.definition.as_deref());
        Ok(cluster.store().keep_only(&ids.chain([offered]).collect::<Vec<_>>())?)
    }

    /// Offers a stored definition, and has its images fetched by this machine and by those that have an instance.
    pub fn offer(&mut self, id: &str, definition: &Definition) -> Result<(), Error> {
        let cluster = self.cluster;
        self.operation.offer(id, definition)?;
        self.is_code_replaced =
            self.present.why_code_is_replaced(definition, &self.settings.data()).is_some();
        if definition.project.is_none() {
            return Ok(());
        }
        let fetch = || cluster.installation().fetch_images_of(definition, &cluster.store());
        cluster.during("fetching the images", fetch)?;
        cluster.await_images()
    }

    /// Replaces one instance after the other, in place of [`Self::save`] and [`Self::switch`].
    pub fn roll(self) -> Result<Deployed, Error> {
        let directory = &self.settings.options.directory;
        rolling::roll(&self.operation, self.kind, directory, self.is_code_replaced)?;
        Ok(Deployed::Rolled { release: self.operation.release })
    }

    /// Saves most of the data while the application still runs: in the backup, or else in a copy.
    pub fn save(&mut self) -> Result<(), Error> {
        let cluster = self.cluster;
        let directory = &self.settings.options.directory;
        check_can_save(cluster, &self.settings)?;
        if cluster.has_backup() {
            cluster.node.back_up_moment(directory.as_ref())?;
            self.saving = Saving::Backup;
        } else if self.settings.data().exists() {
            let copy = LocalCopy::begin(cluster, directory, self.operation.release)?;
            self.saving = Saving::Copy(Box::new(copy));
        }
        Ok(())
    }

    fn save_rest(&mut self) -> Result<(), Error> {
        let directory = &self.settings.options.directory;
        let (before, mut state) = match &mut self.saving {
            Saving::None => return Ok(()),
            Saving::Backup => backup::save(self.cluster, directory)?,
            Saving::Copy(copy) => copy.complete(self.cluster, directory)?,
        };
        state.is_code_replaced = self.is_code_replaced;
        self.operation.act(Action::SaveState { before, state }).map(drop)
    }

    /// Stops the application, lets `change` work on its data, and starts the new release.
    pub fn switch(
        mut self,
        change: impl FnOnce(&Operation<'_>) -> Result<(), Error>,
    ) -> Result<Deployed, Error> {
        let cluster = self.cluster;
        let (name, kind) = (cluster.name, self.kind.word());
        cluster.observer.tell(&format!(
            "stopping {name}; if this is interrupted, the cluster finishes the {kind} or takes it back"
        ));
        // A rollback may be about to use the copy of an earlier release.
        let has_own_copy = matches!(self.saving, Saving::Copy(_));
        let remove_copies = || UndoCopy::remove(&cluster.installation().undo_directory());
        let switched = self.operation.pause().and_then(|()| self.save_rest()).and_then(|()| {
            self.operation.while_writing(|| change(&self.operation))??;
            self.operation.act(Action::Try)
        });
        cluster.observer.progress("");
        if let Err(error) = switched {
            self.operation.give_up(Action::Fail { why: one_line(&error.to_string()) });
            if has_own_copy && cluster.history().is_ok_and(|history| history.operation.is_none()) {
                remove_copies();
            }
            return Err(error);
        }
        let release = self.operation.release;
        let start = await_start(cluster, &self.operation, None)?;
        // The copy stays after a failure that is left to the operator, for a rollback.
        if has_own_copy && matches!(start, Start::TakenBack { .. } | Start::Halted { .. }) {
            remove_copies();
        }
        match start {
            Start::Passed => Ok(Deployed::Passed { release }),
            Start::Untested => cluster.wait_for_guard().map(|()| Deployed::Stopped),
            Start::Failed { why } => Err(Error::ReleaseFailed(format!(
                "{name} is not running: {why}\n{}",
                choices(cluster, release)
            ))),
            Start::Halted { why, advice } => Err(Error::ReleaseFailed(format!(
                "the {kind} of {name} has failed: {why}; see litefs-py app logs {name}\n{name} stays down: {advice}"
            ))),
            Start::TakenBack { why } => Err(Error::TakenBack(format!(
                "the {kind} of {name} was taken back: {why}; see litefs-py app logs {name}"
            ))),
        }
    }
}
