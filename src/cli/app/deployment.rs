//! The steps that an update and a rollback share. All that can fail or take long comes before the stop.

use super::cluster::Cluster;
use super::start::{await_start, choices, report_release};
use super::{plan, settings};
use crate::backup::{back_up_now, revert};
use crate::operation::{Operation, Start};
use crate::output::{print, show_progress, tell};
use crate::progress::while_showing;
use crate::{Exit, Failure};
use litefs_py_base::approvals::Approval;
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::releases::{Before, OperationAction as Action, ReleaseKind};
use litefs_py_guard::definition::{Definition, UndoCopy, has_room_to_undo};
use litefs_py_guard::{Settings, one_line};
use litefs_py_logic::cluster::applications::oldest_kept;

/// How the data from before the stop are kept.
enum Saving {
    None,
    Backup,
    Copy(UndoCopy),
}

pub struct Deployment<'a> {
    cluster: &'a Cluster<'a>,
    kind: ReleaseKind,
    operation: Operation,
    present: &'a Definition,
    /// Those of the present definition.
    settings: Settings,
    saving: Saving,
}

/// Whether the data could be brought back after a failure.
pub fn can_save(cluster: &Cluster<'_>, settings: &Settings) -> bool {
    cluster.has_backup()
        || has_room_to_undo(&settings.data(), &cluster.installation().undo_directory())
}

impl<'a> Deployment<'a> {
    /// `present` is the definition that `approval` names.
    pub fn begin(
        cluster: &'a Cluster<'a>,
        kind: ReleaseKind,
        approval: &Approval,
        present: &'a Definition,
    ) -> Result<Self, Failure> {
        let settings = settings::of_definition(cluster.name, present, &cluster.config)?;
        cluster.serve_here()?;
        let plan = (kind, Some(approval.revision));
        let operation =
            Operation::begin((cluster.target, cluster.name), plan, &present.software(), revert)?;
        Ok(Self { cluster, kind, operation, present, settings, saving: Saving::None })
    }

    /// Removes the releases whose data have left the backup, and the stored definitions that no release has.
    pub fn expire(&self, offered: &str) -> Result<(), Failure> {
        let cluster = self.cluster;
        let reach_ms = i64::try_from(cluster.config.backup.reach().as_millis()).unwrap_or(i64::MAX);
        let kept_from = oldest_kept(&cluster.history()?, signed_unix_ms().saturating_sub(reach_ms));
        let history = self.operation.act(Action::Expire { kept_from })?;
        let ids = history.releases.iter().filter_map(|release| release.definition.as_deref());
        Ok(cluster.store().keep_only(&ids.chain([offered]).collect::<Vec<_>>())?)
    }

    /// Offers a stored definition, and has its images fetched by this machine and by the active one.
    pub fn offer(&self, id: &str, definition: &Definition) -> Result<(), Failure> {
        let cluster = self.cluster;
        cluster.offer(&self.operation, (id, definition), Some(self.present))?;
        if definition.project.is_none() {
            return Ok(());
        }
        let fetch = || cluster.installation().fetch_images_of(definition, &cluster.store());
        while_showing("fetching the images", fetch)?;
        cluster.await_images()
    }

    /// Like [`Self::save`], but without a backup only if this definition has other software than the present one.
    pub fn save_for(&mut self, definition: &Definition) -> Result<(), Failure> {
        let is_needed =
            self.cluster.has_backup() || definition.has_other_software_than(self.present);
        if is_needed { self.save() } else { Ok(()) }
    }

    /// Saves most of the data while the application still runs: in the backup, or else in a copy if there is room.
    pub fn save(&mut self) -> Result<(), Failure> {
        let cluster = self.cluster;
        if cluster.has_backup() {
            back_up_now(cluster.target, &self.settings.options.directory)?;
            self.saving = Saving::Backup;
        } else if self.settings.data().exists() && can_save(cluster, &self.settings) {
            let copy = cluster.installation().undo_copy(self.operation.release);
            let begun = UndoCopy::begin(&self.settings.data(), &copy, &plan::show_copy);
            show_progress("");
            self.saving = Saving::Copy(begun?);
        }
        Ok(())
    }

    fn save_rest(&mut self) -> Result<(), Failure> {
        let before = match &mut self.saving {
            Saving::None => return Ok(()),
            Saving::Backup => Before::Backup {
                at_ms: back_up_now(self.cluster.target, &self.settings.options.directory)?,
            },
            Saving::Copy(copy) => copy.complete(&plan::show_copy).map(|()| Before::Copy)?,
        };
        self.operation.act(Action::Save(before)).map(drop)
    }

    /// Stops the application, lets `change` work on its data, starts the new release, and reports how that has fared.
    pub fn switch(
        mut self,
        change: impl FnOnce(&Operation) -> Result<(), Failure>,
    ) -> Result<(), Failure> {
        let cluster = self.cluster;
        let name = cluster.name;
        tell(&format!(
            "stopping {name}; if this is interrupted, the cluster finishes the {} or takes it back",
            self.kind.word()
        ));
        let copy = cluster.installation().undo_copy(self.operation.release);
        let switched = self.operation.pause().and_then(|()| self.save_rest()).and_then(|()| {
            self.operation.while_writing(|| change(&self.operation))??;
            self.operation.act(Action::Try)
        });
        show_progress("");
        if let Err(failure) = switched {
            self.operation.give_up(Action::Fail { why: one_line(&failure.message) });
            if cluster.history().is_ok_and(|history| history.operation.is_none()) {
                UndoCopy::remove(&copy);
            }
            return Err(failure);
        }
        // The copy stays after a failure that is left to the operator, for a rollback.
        let why = match await_start(cluster, &self.operation, None)? {
            Start::Passed => {
                report_release(cluster, self.operation.release)?;
                UndoCopy::remove(&cluster.installation().undo_directory());
                return Ok(());
            }
            Start::Untested => {
                cluster.wait_for_guard()?;
                return print(&format!(
                    "{name} is stopped, and stays so; litefs-py app start {name} starts it\n"
                ));
            }
            Start::Failed { why } => {
                format!(
                    "{name} is not running: {why}\n{}",
                    choices(cluster, self.operation.release)
                )
            }
            Start::TakenBack { why } => {
                if copy.exists() {
                    UndoCopy::remove(&cluster.installation().undo_directory());
                }
                let kind = self.kind.word();
                format!(
                    "the {kind} of {name} was taken back, and nothing was lost: {why}; see litefs-py app logs {name}"
                )
            }
        };
        Err(Failure::new(Exit::Unavailable, why))
    }
}
