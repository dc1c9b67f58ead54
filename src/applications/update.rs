//! Implements `app update`, which makes a new definition of an application and [deploys](crate::deployment) it.
//!
//! A *definition* is the stored description from which all machines run the application: its options, and for a Compose
//! project its files and pinned images. Each deployed definition is a *release* in the history. A release that fails
//! its first health check is *taken back* automatically.
//!
//! 1. [`Update::plan`] applies the command line to the present definition. It then inspects the application on this
//!    machine again, for its directories, ports and images. The result of that is an [`Adoption`]. With `--definition`,
//!    it takes a stored definition instead.
//! 2. [`Update::describe`] gives the text that the user confirms.
//! 3. [`Update::run`] deploys the new definition. It does nothing if that equals the present one, or if `--pull` has
//!    only brought an image that was taken back or rolled back before.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use crate::add::{check_ports, settings_here};
use crate::cluster::{Cluster, block_on};
use crate::definition::{Adoption, AdoptionOptions, Definition, ProjectCopy, Pull, provide_images};
use crate::deployment::{Deployed, Deployment, Strategy, check_can_save};
use crate::error::Error;
use crate::neighbours::{self, Ties};
use crate::request::Request;
use crate::stored::StoredDefinition;
use crate::{backup, plan, settings};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{
    OperationAction, Release, ReleaseHistory, ReleaseKind, ReleaseOutcome,
};
use litefs_py_guard::compose::Invocation;
use litefs_py_guard::{Workload, check_address, list};

/// A sentence of the plan, on when a failed update cannot be taken back.
const OWN_CONNECTIONS: &str = "If it connects to anything but itself before that, clients may come that way, so it stays until you roll it back.";

/// What the user has given to `app update`.
#[derive(Debug, Clone, Default)]
pub struct UpdateRequest {
    /// The arguments that `app add` has too.
    pub common: Request,
    /// The newest images of the project are pulled first.
    pub pull: bool,
    /// The options to remove.
    pub unset: Vec<String>,
    /// Older images and other ports are accepted.
    pub force: bool,
    /// The update takes over the containers that somebody has started on this machine.
    pub as_started: bool,
}

/// Returns the present definition's options and command with the changes of the command line, as a new definition.
fn apply_arguments(
    cluster: &Cluster<'_>,
    args: &UpdateRequest,
    present: &Definition,
) -> Result<Definition, Error> {
    // `given` are the options as the user has typed them, without anything that was derived.
    let mut kept = present.given.clone();
    let mut command = present.command.clone();
    // A workload is what runs: Compose files, systemd units or a command. A new one replaces the old one entirely.
    if args.common.has_workload() {
        kept.compose.clear();
        kept.unit.clear();
        command.clone_from(&args.common.command);
    }
    // `make_absolute` has to know whether this is a Compose project, because a value may then name a volume and not a
    // path. So the new options get the kept Compose files first.
    let mut new_options = args.common.given.clone();
    new_options.compose.extend(kept.compose.clone());
    new_options.make_absolute(&cluster.config.mount.path);
    let options = kept.changed(&args.unset, &new_options)?;
    Ok(Definition::new(&cluster.config.node.name, options, command))
}

/// Gives `invocation`, the arguments for `docker compose`, those of the `last` definition's project, unless the command
/// line has new ones. Fails if the user's files on this machine conflict with an earlier update.
fn inherit_compose_options(
    cluster: &Cluster<'_>,
    args: &UpdateRequest,
    last: &ProjectCopy,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let earlier = last.invocation.clone().unwrap_or_default();
    let names_compose_files = args.common.has_workload();
    if !names_compose_files {
        // The update reads the user's project directory on this machine. If the application was added on another
        // machine, `create_editable_project` creates that directory from the installed definition.
        let installation = cluster.installation();
        if installation.approval().is_some() {
            installation.create_editable_project()?;
        }
        let conflicts = installation.conflicts();
        if !conflicts.is_empty() {
            return Err(Error::Conflict(format!(
                "{} in {} was changed here, and on another machine as in {}; merge that, and give --compose",
                list(conflicts.iter().map(|file| file.display())),
                last.directory().display(),
                installation.project_directory().display()
            )));
        }
        if !earlier.files.is_empty() {
            invocation.files = earlier.files;
        }
    }
    if invocation.env_files.is_empty() && !args.unset.iter().any(|name| name.ends_with("env-file"))
    {
        // Keep the earlier env files. Those within the old project directory are looked for in the new one.
        let directory = invocation.expanded()?.directory().to_owned();
        let moved =
            |file: &PathBuf| directory.join(file.strip_prefix(last.directory()).unwrap_or(file));
        invocation.env_files = earlier.env_files.iter().map(moved).collect();
    }
    invocation.profiles = earlier.profiles;
    invocation.left_out = earlier.left_out;
    invocation.name = earlier.name;
    Ok(())
}

/// Inspects the application on this machine for the new `definition`. For a Compose project, it first pulls and builds
/// the images.
fn inspect(
    cluster: &Cluster<'_>,
    args: &UpdateRequest,
    last: &Definition,
    definition: &Definition,
) -> Result<Adoption, Error> {
    let mut settings = settings_here(cluster, definition)?;
    let old = settings::from_definition(cluster, last)?;
    check_ports(cluster, &settings, &old.listen)?;
    if settings.data() != old.data() {
        let why = format!(
            "the data of {} is in {}, and --data cannot change that",
            cluster.app_name,
            old.data().display()
        );
        return Err(Error::Usage(why));
    }
    // Carry over what the inspection cannot find out again.
    match (&mut settings.workload, &old.workload) {
        (Workload::Units { units, .. }, Workload::Units { units: earlier, .. }) => {
            // A machine on which the service does not run cannot discover its units and directories. So the known units
            // stay, and so do the directories that were discovered earlier, unless `--local` excludes them by now.
            if !args.common.has_workload() {
                *units = earlier.clone();
            }
            let derived =
                old.choices.replicate.iter().filter(|path| !last.given.replicate.contains(path));
            let kept: Vec<_> =
                derived.filter(|path| !settings.choices.is_local(path)).cloned().collect();
            settings.choices.replicate.extend(kept);
        }
        (Workload::Compose { invocation, .. }, _) => {
            if let Some(project) = &last.project {
                inherit_compose_options(cluster, args, project, invocation)?;
            }
            if !args.as_started {
                let _progress = cluster.observer.step("pulling and building the images".to_owned());
                let which = if args.pull { Pull::Newest } else { Pull::Missing };
                block_on(provide_images(invocation, which))?;
            }
        }
        _ => {}
    }
    let adoption_options = AdoptionOptions {
        copies_images: args.common.copies_images,
        is_as_started: args.as_started,
        is_forced: args.force,
    };
    block_on(async {
        // A new floating address must not be in use by another machine.
        if settings.options.address != old.options.address {
            check_address(&settings).await?;
        }
        Box::pin(Adoption::plan(settings, Some(last), adoption_options)).await
    })
}

/// Records in a new definition that the application's program may have been replaced, although no hash shows it. A
/// rollback past such an update cannot bring the earlier code back. There are two signs:
///
/// - The user has given a new `--app-version`.
/// - Nothing at all has changed, and `may_be_code` holds. The user can then only mean to deploy new code.
///
/// The record is `unseen_revision`. It gets `revision`, which is different for each update, and is otherwise inherited.
/// So it differs between two definitions exactly if such an update lies between them.
fn note_unseen_code(
    definition: &mut Definition,
    present: &Definition,
    may_be_code: bool,
    revision: u64,
) {
    let has_new_version = definition.given.app_version.is_some()
        && definition.given.app_version != present.given.app_version;
    let is_unchanged = definition.has_same_input_as(present)
        && definition.image_references() == present.image_references();
    let earlier = present.code.as_ref().map_or(0, |code| code.unseen_revision);
    let is_replaced = has_new_version || (is_unchanged && may_be_code);
    definition.code.get_or_insert_default().unseen_revision =
        if is_replaced { revision } else { earlier };
}

/// The updates that were taken back, and those that came before a rollback.
fn rejected(history: &ReleaseHistory) -> impl DoubleEndedIterator<Item = &Release> {
    let last_rollback =
        history.effective().filter(|it| it.kind == ReleaseKind::Rollback).map(|it| it.number).max();
    history.releases.iter().filter(move |release| {
        release.kind == ReleaseKind::Update
            && (release.outcome == ReleaseOutcome::TakenBack
                || last_rollback.is_some_and(|number| release.number < number))
    })
}

/// Whether the `new` images would repeat an `earlier`, rejected release. That is so if the earlier release had images
/// that the `present` one lacks, and the new set has all of those.
fn repeats_images(
    new: &BTreeSet<&str>,
    earlier: &BTreeSet<&str>,
    present: &BTreeSet<&str>,
) -> bool {
    let mut brought = earlier.difference(present).peekable();
    brought.peek().is_some() && brought.all(|image| new.contains(image))
}

/// A marker file on this machine which says that an update has begun. It has the number of the release that was in
/// effect then, or is empty if that is unknown. It stays unless [`Self::succeed`] is called.
///
/// An update that fails early leaves nothing in the history. The marker keeps an unattended `app rollback` after it
/// from going back from the release that works.
pub struct Attempt(PathBuf);

impl Attempt {
    /// Writes the marker, and ignores errors.
    pub fn begin(cluster: &Cluster<'_>) -> Self {
        let path = cluster.installation().attempt_file();
        let present =
            cluster.history().ok().and_then(|it| Some(it.effective().next_back()?.number));
        // A machine that has never run the application lacks the directory.
        if let Some(directory) = path.parent()
            && present.is_some()
        {
            let _ = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        }
        let _ = fs::write(&path, present.map_or_default(|it| it.to_string()));
        Self(path)
    }

    pub fn succeed(self) {
        // It is missing if it could not be written.
        let _ = fs::remove_file(self.0);
    }

    /// Whether the last update on this machine has failed, while the release with the number `present` was in effect.
    pub(crate) fn has_failed(cluster: &Cluster<'_>, present: u64) -> bool {
        let marked = fs::read_to_string(cluster.installation().attempt_file());
        marked.is_ok_and(|number| number.is_empty() || number == present.to_string())
    }
}

/// Where the new definition comes from.
enum DefinitionSource {
    /// It was made by inspecting the application on this machine. `ties` are the applications that have to run with it.
    Observed { definition: Box<Definition>, adoption: Box<Adoption>, ties: Ties },
    /// It was on the mount already, and `--definition` names it.
    Stored(Box<StoredDefinition>),
}

/// The plan of an update. Making it changes nothing but this machine's images.
pub struct Update<'a> {
    cluster: &'a Cluster<'a>,
    request: &'a UpdateRequest,
    /// The cluster's record of the definition that runs now, which is `present`.
    approval: Approval,
    present: Definition,
    source: DefinitionSource,
    strategy: Strategy,
}

impl<'a> Update<'a> {
    /// Makes or finds the new definition, checks it, and chooses between a stop and a rolling update.
    pub fn plan(cluster: &'a Cluster<'a>, request: &'a UpdateRequest) -> Result<Self, Error> {
        let (approval, present) = cluster.current_definition()?;
        let source = if let Some(id) = &request.common.definition {
            DefinitionSource::Stored(Box::new(StoredDefinition::find(
                cluster,
                &request.common,
                id,
                Some(&present),
            )?))
        } else {
            let mut definition = apply_arguments(cluster, request, &present)?;
            let adoption = inspect(cluster, request, &present, &definition)?;
            // The running application may have written files to unreplicated paths, which the update could lose. The
            // user has to decide about each, with `--replicate` or `--local`.
            if let Some(status) = &cluster.application()?
                && !request.as_started
                && let Some((active, findings)) = status.node.as_ref().zip(status.active_findings())
            {
                adoption.check_decided(active, &findings.left_behind)?;
            }
            adoption.fill_in(&mut definition);
            let ties =
                neighbours::check_and_tie(cluster, &adoption, &mut definition, Some(&present))?;
            DefinitionSource::Observed {
                definition: Box::new(definition),
                adoption: Box::new(adoption),
                ties,
            }
        };
        let next = match &source {
            DefinitionSource::Observed { definition, .. } => definition,
            DefinitionSource::Stored(stored) => &stored.definition,
        };
        let strategy = Strategy::between(cluster, &present, next)?;
        Ok(Self { cluster, request, approval, present, source, strategy })
    }

    /// The definition from the mount, if the request names one.
    pub fn stored(&self) -> Option<&StoredDefinition> {
        if let DefinitionSource::Stored(stored) = &self.source { Some(stored) } else { None }
    }

    /// Whether an update that changes nothing else is meant to deploy a program that was replaced at the same path.
    /// That requires code outside the definition, as a command or a service has. An update has another purpose if it
    /// has `--pull` for a Compose project, takes over started containers, or states this machine's `--app-version`.
    fn may_mean_code(&self, adoption: &Adoption) -> bool {
        let UpdateRequest { common, pull, as_started, .. } = self.request;
        let is_pull = *pull && adoption.capture.is_some();
        adoption.has_outside_code() && !is_pull && !as_started && common.given.app_version.is_none()
    }

    /// The plan as text for the user. It is empty for a stored definition, which [`Self::stored`] describes.
    pub fn describe(&self) -> Result<String, Error> {
        let DefinitionSource::Observed { definition, adoption, ties } = &self.source else {
            return Ok(String::new());
        };
        let Self { cluster, present, .. } = self;
        let settings = adoption.settings();
        let mut text = plan::describe_adoption(cluster, adoption, ties);
        if settings.every_machine != present.options.every_machine {
            text += &plan::describe_mode(settings);
        }
        // The plan has to say whether the earlier code could come back. So a copy of the definition gets the mark that
        // `run` sets.
        let mut definition = (**definition).clone();
        note_unseen_code(
            &mut definition,
            present,
            self.may_mean_code(adoption),
            self.approval.revision,
        );
        let replacement = present.why_code_is_replaced(&definition, &settings.data());
        text += &self.strategy.describe(cluster, replacement.is_some());
        if self.strategy == Strategy::Roll {
            return Ok(text);
        }
        check_can_save(cluster, settings)?;
        // A release is taken back only if no client can have reached it. The first two arms are the cases where one
        // can.
        let after_failure = match (adoption.obstacle_to_holding_clients(), replacement) {
            _ if self.request.as_started => {
                "It has run already, so it stays even if it does not pass.".to_owned()
            }
            (Some(why), _) => format!(
                "Its clients cannot be made to wait for its first check, because {why}. If it does not pass, it stays until you roll it back."
            ),
            (None, Some(_)) => format!(
                "Clients wait until it has passed its first check. If it does not pass, the data from before the update come back, and it stays down until you have brought the earlier code back.\n{OWN_CONNECTIONS}"
            ),
            (None, None) => format!(
                "Clients wait until it has passed its first check. If it does not pass, the present definition runs again, with the data from before the update.\n{OWN_CONNECTIONS}"
            ),
        };
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "{} will be stopped, saved, and started with the new definition. It has {:?} to pass (--start-timeout).\n{after_failure}",
            cluster.app_name, settings.start_timeout
        );
        if adoption.ports().next().is_some() {
            text += "Give --force if its ports change on purpose.\n";
        }
        if cluster.has_backup() {
            let excluded = backup::excluded(&cluster.node.mount()?, &settings.options.directory);
            text += &plan::section(
                "Never going back, because of backup.exclude",
                excluded.iter().map(|it| it.display().to_string()),
            );
        }
        Ok(text)
    }

    /// Tells the user where the original files are kept, for the directories that the update has copied to the mount.
    pub fn asides(&self) -> String {
        match &self.source {
            DefinitionSource::Observed { adoption, .. } => plan::describe_originals(adoption),
            DefinitionSource::Stored(_) => String::new(),
        }
    }

    /// Carries out the plan.
    pub fn run(&self) -> Result<Deployed, Error> {
        match &self.source {
            DefinitionSource::Observed { definition, adoption, .. } => {
                self.deploy_observed((**definition).clone(), adoption)
            }
            DefinitionSource::Stored(stored) => self.deploy_stored(stored),
        }
    }

    fn begin(&self) -> Result<Deployment<'_>, Error> {
        Deployment::begin(self.cluster, ReleaseKind::Update, &self.approval, &self.present)
    }

    fn unchanged(&self) -> Deployed {
        Deployed::Nothing { why: format!("{} has this definition already", self.cluster.app_name) }
    }

    /// For `--pull`: returns [`Deployed::Nothing`] if the definition has the images of a rejected release, and `None`
    /// if it can be deployed. Fails if skipping it would also hold back other changes.
    fn skip_rejected(&self, definition: &Definition) -> Result<Option<Deployed>, Error> {
        let name = self.cluster.app_name;
        let history = self.cluster.history()?;
        let store = self.cluster.store();
        for release in rejected(&history).rev() {
            let Some(Ok(earlier)) = release.definition.as_ref().map(|id| store.read(id)) else {
                continue;
            };
            if !repeats_images(
                &definition.image_references(),
                &earlier.image_references(),
                &self.present.image_references(),
            ) {
                continue;
            }
            let fate = if release.has_taken_effect() { "rolled back" } else { "taken back" };
            let why = format!(
                "{name} skips the newest image, because release {} had it, and was {fate}; litefs-py app update {name} without --pull tries it again",
                release.number
            );
            if definition.has_same_input_as(&earlier) || definition.has_same_input_as(&self.present)
            {
                return Ok(Some(Deployed::Nothing { why }));
            }
            return Err(Error::Conflict(format!(
                "{why}; the other changes were not deployed either"
            )));
        }
        Ok(None)
    }

    /// Deploys a definition that was made on this machine. It is completed and stored first.
    fn deploy_observed(
        &self,
        mut definition: Definition,
        adoption: &Adoption,
    ) -> Result<Deployed, Error> {
        let Self { cluster, request, present, .. } = self;
        let mut deployment = self.begin()?;
        cluster.record_app_version(&request.common.given)?;
        let store = cluster.store();
        cluster.with_step("storing the definition", || {
            adoption.store_project(&store, &mut definition)
        })?;
        note_unseen_code(
            &mut definition,
            present,
            self.may_mean_code(adoption),
            self.approval.revision,
        );
        // A definition that is too large is refused before anything is copied.
        store.encode(&definition)?;

        // Stop here if there is nothing to deploy. A definition of version 0.5 has no hashes of its programs (`code`).
        // Merely adding those is not worth a restart.
        let only_adds_hashes = present.code.is_none()
            && definition.code.as_ref().is_some_and(|code| code.unseen_revision == 0);
        if definition.is_same_as(present)
            || (only_adds_hashes
                && Definition { code: None, ..definition.clone() }.is_same_as(present))
        {
            return Ok(self.unchanged());
        } else if request.pull
            && let Some(skipped) = self.skip_rejected(&definition)?
        {
            return Ok(skipped);
        }
        // While the application still runs, copy newly replicated directories to the mount, and let the machines fetch
        // images.
        let begun = adoption.begin_transfer(&mut definition, &cluster.copy_progress());
        cluster.observer.progress("");
        let mut transfer = begun?;
        let id = store.write(&definition)?;
        deployment.expire(&id)?;
        deployment.offer(&id, &definition)?;
        if self.strategy == Strategy::Roll {
            return deployment.roll();
        }
        // The containers that somebody has started have been working on the data already, so there is nothing to go
        // back to.
        if !request.as_started {
            deployment.save()?;
        }
        // Stop the application, finish the copying, and start the new release.
        deployment.switch(|operation| {
            // `Change` tells the cluster that the data are no longer those that the earlier release has left.
            if adoption.has_copies() || request.as_started {
                operation.act(OperationAction::Change { from_ms: None })?;
            }
            adoption.complete_transfer(&mut transfer, &definition, &cluster.copy_progress())?;
            // This clears the record of the images that have run, by which older ones would be refused.
            if request.force {
                adoption.settings().forget_images()?;
            }
            Ok(())
        })
    }

    fn deploy_stored(&self, stored: &StoredDefinition) -> Result<Deployed, Error> {
        let settings = settings::from_definition(self.cluster, &stored.definition)?;
        if stored.definition.is_same_as(&self.present) {
            return Ok(self.unchanged());
        }
        let mut deployment = self.begin()?;
        deployment.offer(&stored.store(self.cluster)?, &stored.definition)?;
        if self.strategy == Strategy::Roll {
            return deployment.roll();
        }
        deployment.save()?;
        // The user has chosen this definition's images, so the record that would refuse older ones is cleared.
        deployment.switch(|_| Ok(settings.forget_images()?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_history::history_of;
    use litefs_py_guard::Options;

    #[test]
    fn a_release_is_rejected_if_it_was_taken_back_or_a_rollback_has_followed() {
        use ReleaseKind::{Add, Rollback, Update};
        use ReleaseOutcome::{Passed, TakenBack};
        let steps = [
            (Add, Passed),
            (Update, Passed),
            (Rollback, Passed),
            (Update, TakenBack),
            (Update, Passed),
            (Rollback, TakenBack),
        ];
        let history = history_of(steps);
        assert_eq!(rejected(&history).map(|it| it.number).collect::<Vec<_>>(), [2, 4]);
    }

    #[test]
    fn a_pull_is_skipped_only_if_it_brings_all_that_a_rejected_release_has_brought() {
        let repeats = |new: [&str; 2], earlier: [&str; 2]| {
            repeats_images(&new.into(), &earlier.into(), &["a1", "b1"].into())
        };
        assert!(repeats(["a2", "b1"], ["a2", "b1"]) && repeats(["a2", "b2"], ["a2", "b1"]));
        assert!(!repeats(["a3", "b2"], ["a2", "b2"]), "the other image may have been at fault");
        assert!(!repeats(["a2", "b1"], ["a1", "b1"]), "that release had no image of its own");
    }

    #[test]
    fn an_update_without_any_visible_change_has_replaced_the_code() {
        let definition = |word: &str, version: Option<&str>| {
            let given = Options { app_version: version.map(str::to_owned), ..Options::default() };
            Definition::new("n1", given, vec![word.to_owned()])
        };
        let is_replaced = |mut new: Definition, may_be_code| {
            let present = definition("shop", Some("1"));
            note_unseen_code(&mut new, &present, may_be_code, 7);
            present.why_code_is_replaced(&new, "/none".as_ref()).is_some()
        };
        assert!(is_replaced(definition("shop", Some("1")), true));
        assert!(is_replaced(definition("shop", Some("2")), false));
        assert!(!is_replaced(definition("shop", Some("1")), false));
        assert!(!is_replaced(definition("other", Some("1")), true));
    }
}
