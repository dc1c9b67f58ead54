//! Implements `app rollback`, which returns an application to an earlier release, with the data of that time or the
//! present ones.
//!
//! A *release* is an entry in the application's history, and names the stored *definition* (options, files and images)
//! that it ran. The update that replaces a release, its *successor*, first saves the data, in the backup or in a local
//! copy. So going back to release 4 takes the definition of release 4, and the data that release 5 has saved.
//! [`RollbackPlan::plan`] finds both, and [`RollbackPlan::run`] deploys them as a new release.

use std::fmt::Write;
use std::path::PathBuf;

use crate::backup::{BackedUpDirectory, Discarded, excluded};
use crate::context::AppContext;
use crate::definition::Definition;
use crate::deployment::{Deployed, Deployment, Strategy};
use crate::error::Error;
use crate::operation::Operation;
use crate::update::Attempt;
use crate::{add, local_copy, plan, settings};
use litefs_py_base::approvals::Approval;
use litefs_py_base::date::utc;
use litefs_py_base::releases::{
    OperationAction, Release, ReleaseHistory, ReleaseKind, ReleaseOutcome, SavedState,
};
use litefs_py_base::text::printable;
use litefs_py_guard::Settings;
pub use litefs_py_logic::cluster::applications::Destination;
use litefs_py_logic::cluster::applications::Rollback as ChosenRelease;

/// What the user has given to `app rollback`.
#[derive(Debug, Clone, Copy)]
pub struct RollbackRequest {
    /// Which release to go back to.
    pub destination: Destination,
    /// The present data stay.
    pub keep_data: bool,
    /// The rollback goes on although the release's program has been replaced at the same path.
    pub force: bool,
    /// The command does not ask for confirmation, so nobody reads the plan.
    pub is_unattended: bool,
}

/// Which data the release gets.
enum DataSource {
    /// The present data stay, and the release replaces the running one by this strategy.
    Present(Strategy),
    /// The data come from the backup.
    Backup {
        backed_up: Box<BackedUpDirectory>,
        at_ms: i64,
        /// The successor has recorded only a time, and no checksums of the saved state, as version 0.5 did.
        is_by_time: bool,
    },
    /// The data come from the local copy that an update has made for lack of a backup. Such a copy stays only after a
    /// failure.
    Copy { path: PathBuf, at_ms: i64, saved: Option<SavedState> },
}

/// Finds the data that the chosen release has left: in the backup, or else in a local copy on this machine.
fn find_data(
    context: &AppContext<'_>,
    history: &ReleaseHistory,
    chosen: ChosenRelease<'_>,
    directory: &str,
) -> Result<DataSource, Error> {
    let choices = "--at chooses the data of another time, and --keep-data keeps the present data";
    let saved = chosen.successor.and_then(|number| history.saved.get(&number));
    if let Some(at_ms) = chosen.data_ms
        && context.has_backup()
    {
        let backed_up = match saved {
            Some(saved) => BackedUpDirectory::find_saved(context, directory, saved),
            None => BackedUpDirectory::find_at(context, directory, at_ms),
        };
        let backed_up = Box::new(backed_up.map_err(|error| error.with_advice(choices))?);
        return Ok(DataSource::Backup {
            backed_up,
            at_ms,
            is_by_time: saved.is_none() && chosen.successor.is_some(),
        });
    }
    if let Some(successor) = chosen.successor.and_then(|number| history.release_by_number(number)) {
        let path = context.installation().undo_copy(successor.number);
        if successor.node == context.config.node.name && path.exists() {
            return Ok(DataSource::Copy { path, at_ms: successor.began_ms, saved: saved.cloned() });
        }
    }
    let (name, number) = (context.app_name, chosen.release.number);
    Err(Error::Missing(format!(
        "no backup has the data of {name} as release {number} left them; {choices}"
    )))
}

/// Whether the last update has failed, and has left the release before it in effect.
///
/// Consider the script `app update || app rollback --yes`. If the update was taken back automatically, or never began,
/// the rollback would go back from the release that works, and discard all that it has written.
///
/// An update that fails early leaves nothing in the history. `has_failed_here` says whether this machine has seen such
/// an update while the release with the given number was in effect.
fn follows_failed_update(history: &ReleaseHistory, has_failed_here: impl Fn(u64) -> bool) -> bool {
    // A release that was taken back has been replaced by the one before it again.
    let was_taken_back = history.releases.last().is_some_and(|last: &Release| {
        last.kind == ReleaseKind::Update && last.outcome == ReleaseOutcome::TakenBack
    });
    if was_taken_back {
        return true;
    }
    let Some(in_effect) = history.effective().next_back() else { return false };
    // A release with the outcome `Failed` does not work, but has stayed in effect. Rolling that back is right.
    in_effect.outcome != ReleaseOutcome::Failed && has_failed_here(in_effect.number)
}

/// The plan of a rollback. Making it changes nothing.
pub struct RollbackPlan<'a> {
    context: &'a AppContext<'a>,
    /// The cluster's record of the definition that runs now, which is `present`.
    approval: Approval,
    present: Definition,
    /// The release to go back to, followed by its definition and its settings.
    release: Release,
    definition: Definition,
    settings: Settings,
    /// `None` means that there is nothing to do.
    data: Option<DataSource>,
}

impl<'a> RollbackPlan<'a> {
    /// Finds the release and its data, and fails if going back to them would be unsafe.
    pub fn plan(context: &'a AppContext<'a>, request: RollbackRequest) -> Result<Self, Error> {
        let name = context.app_name;
        let (approval, present) = context.await_current_definition()?;
        let history = context.history()?;
        let listing = format!("litefs-py app history {name} lists its releases");
        let missing = |why: &dyn std::fmt::Display| {
            Error::Missing(format!("cannot roll {name} back: {why}; {listing}"))
        };
        let chosen = request.destination.find(&history).map_err(|why| missing(&why))?;
        let release = chosen.release.clone();
        let number = release.number;
        let id = release
            .definition
            .as_ref()
            .ok_or_else(|| missing(&"that release has no definition"))?;
        // Refuse an unattended rollback, with data, that would go back one release further than the script means.
        let is_unreviewed = request.is_unattended
            && !request.keep_data
            && request.destination == Destination::Previous;
        if is_unreviewed
            && follows_failed_update(&history, |in_effect| Attempt::has_failed(context, in_effect))
        {
            return Err(Error::Conflict(format!(
                "the last update of {name} has not taken effect, so there is nothing to roll back; litefs-py app rollback {name} {number} goes back further, and discards what was written since"
            )));
        }
        // The present floating address stays, because an earlier one may belong to somebody else by now.
        let definition = context
            .definition_store()
            .read(id)?
            .with_address(present.options.address, present.options.interface.as_deref());
        let settings = settings::from_definition(context, &definition)?;
        // With the same definition and the same data, there is nothing to do.
        if request.keep_data && approval.definition.as_ref() == Some(id) {
            return Ok(Self {
                context,
                approval,
                present,
                release,
                definition,
                settings,
                data: None,
            });
        }
        // A definition does not contain the program of a command or a service. If that has been overwritten, the
        // rollback would run the new program.
        if !request.force
            && let Some(why) = definition.why_code_is_replaced(&present, &settings.app_directory())
        {
            return Err(Error::Conflict(format!(
                "cannot bring back the code of release {number} of {name}, because {why} since; nothing was stopped; put that code back on each machine, and repeat this with --force"
            )));
        }
        add::check_compatible(context, &settings)?;
        let data = if request.keep_data {
            DataSource::Present(Strategy::between(context, &present, &definition)?)
        } else {
            find_data(context, &history, chosen, &settings.options.directory)?
        };
        Ok(Self { context, approval, present, release, definition, settings, data: Some(data) })
    }

    /// The plan as text for the user, or `None` if there is nothing to do.
    pub fn describe(&self) -> Result<Option<String>, Error> {
        let Release { number, software, .. } = &self.release;
        let mut text =
            format!("{} goes back to release {number}: {software}\n", self.context.app_name);
        if self.definition.project.is_none() {
            text += "Its program is no part of a release, so each machine runs what it has at that path.\n";
        }
        let data = match &self.data {
            None => return Ok(None),
            Some(DataSource::Present(strategy)) => format!(
                "Its data stay as they are, so that release has to cope with what later ones have written.\n{}",
                strategy.describe(self.context, /* is_code_replaced */ false)
            ),
            Some(DataSource::Backup { backed_up, is_by_time, .. }) => {
                self.describe_loss(backed_up, *is_by_time)?
            }
            Some(DataSource::Copy { at_ms, .. }) => format!(
                "Its data go back to {}. This discards all that was written since, which stays beside its directory.\n",
                utc(*at_ms)
            ),
        };
        Ok(Some(text + &data))
    }

    /// Lists what restoring the data from the backup discards.
    fn describe_loss(
        &self,
        backed_up: &BackedUpDirectory,
        is_by_time: bool,
    ) -> Result<String, Error> {
        let mount = self.context.node.mount()?;
        let mut text = String::new();
        if is_by_time {
            text += "Version 0.5 has recorded only the time at which that release ended, so it gets the last state up to then.\n";
        }
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "Its data go back to their state {}. This discards all that was written since:",
            backed_up.as_of()
        );
        for Discarded { database, transactions } in backed_up.discarded(&mount) {
            let database = printable(&database);
            let _ = match transactions {
                Some(1) => writeln!(text, "  1 transaction in {database}"),
                Some(count) => writeln!(text, "  {count} transactions in {database}"),
                None => writeln!(text, "  the present content of {database}"),
            };
        }
        text += "  all changes of its other files\n";
        let left_out = excluded(&mount, &self.settings.options.directory);
        text += &plan::section(
            "Not going back, because of backup.exclude",
            left_out.iter().map(|it| it.display().to_string()),
        );
        Ok(text + "The present data are backed up first, so another rollback undoes this one.\n")
    }

    /// Carries out the plan. The deployment *offers* the definition, so that the machines fetch its images. It then
    /// either *rolls* it out to one machine after the other, or stops the application and *switches* to it.
    pub fn run(&self) -> Result<Deployed, Error> {
        let Self { context, release, definition, settings, .. } = self;
        let Some(data) = &self.data else {
            let why = format!(
                "{} has the definition of release {} already",
                context.app_name, release.number
            );
            return Ok(Deployed::Nothing { why });
        };
        let mut deployment =
            Deployment::begin(context, ReleaseKind::Rollback, &self.approval, &self.present)?;
        let store = context.definition_store();
        // With the present floating address, the definition may differ from the stored one. It is then stored under a
        // new id.
        let id = match &release.definition {
            Some(id) if store.read(id)? == *definition => id.clone(),
            _ => store.write(definition)?,
        };
        deployment.offer(&id, definition)?;
        // This records in the log that the data are about to change, and from which time the new ones come.
        let announce_change = |operation: &Operation<'_>, at_ms| {
            operation.act(OperationAction::Change { from_ms: Some(at_ms) })
        };
        match data {
            DataSource::Present(Strategy::Roll) => deployment.roll(),
            DataSource::Present(Strategy::Stop(_)) => {
                deployment.begin_saving_data()?;
                // The application's directory has a record of the images that have run on it, by which older ones are
                // refused. The data are kept, and the record with them, so clear it.
                deployment.switch(|_| Ok(settings.forget_images()?))
            }
            DataSource::Backup { backed_up, at_ms, .. } => {
                // The download comes first, while the application still runs.
                let mut prepared = backed_up.prepare(context)?;
                deployment.begin_saving_data()?;
                deployment.switch(|operation| {
                    announce_change(operation, *at_ms)?;
                    BackedUpDirectory::replace_directory(context, &mut prepared)
                })
            }
            // The present data are not saved, because a new local copy would replace the one that is being restored.
            DataSource::Copy { path, at_ms, saved } => deployment.switch(|operation| {
                announce_change(operation, *at_ms)?;
                if let Some(kept) =
                    local_copy::restore(path, &settings.app_directory(), saved.as_ref())?
                {
                    context.observer.print_line(&format!(
                        "the data that this has replaced are in {}",
                        kept.display()
                    ));
                }
                Ok(())
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_history::history_of;
    use ReleaseOutcome::{Failed, Passed, TakenBack};

    #[test]
    fn only_a_release_that_has_taken_effect_is_rolled_back_blindly() {
        let follows = |outcomes: &[ReleaseOutcome], has_failed_here: bool| {
            let history = history_of(outcomes.iter().map(|it| (ReleaseKind::Update, *it)));
            follows_failed_update(&history, |_| has_failed_here)
        };
        assert!(follows(&[Passed, Passed, TakenBack], false) && follows(&[Passed, Passed], true));
        assert!(!follows(&[Passed, TakenBack, Passed], false) && !follows(&[Passed, Failed], true));
    }
}
