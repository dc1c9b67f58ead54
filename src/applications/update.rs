//! Makes a new definition of an application, and [deploys](crate::deployment) it.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use crate::add::{check_ports, settings_here};
use crate::cluster::Cluster;
use crate::definition::{Adoption, Definition, ProjectCopy, Pull, Wishes, provide_images};
use crate::deployment::{Deployed, Deployment, check_can_save};
use crate::error::Error;
use crate::neighbours::{self, Ties};
use crate::node::block_on;
use crate::request::Request;
use crate::rolling::Strategy;
use crate::stored::Stored;
use crate::{backup, plan, settings};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{
    OperationAction, Release, ReleaseHistory, ReleaseKind, ReleaseOutcome,
};
use litefs_py_guard::compose::Invocation;
use litefs_py_guard::{Workload, check_address, list};

const OWN_CONNECTIONS: &str = "If it connects to anything but itself before that, clients may come that way, so it stays until you roll it back.";

/// What the user has given to `app update`.
#[derive(Debug, Clone, Default)]
pub struct UpdateRequest {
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

/// The last definition, with the changes of the command line.
fn changed(
    cluster: &Cluster<'_>,
    args: &UpdateRequest,
    last: &Definition,
) -> Result<Definition, Error> {
    let mut kept = last.given.clone();
    let mut command = last.command.clone();
    if args.common.has_workload() {
        kept.compose.clear();
        kept.unit.clear();
        command.clone_from(&args.common.command);
    }
    // Whether a word names a volume depends on the workload.
    let mut named = args.common.given.clone();
    named.compose.extend(kept.compose.clone());
    named.make_absolute(&cluster.config.mount.path);
    Ok(Definition::new(&cluster.config.node.name, kept.changed(&args.unset, &named)?, command))
}

/// Gives Compose the options that it had for the last definition, unless there are new ones.
fn inherit(
    cluster: &Cluster<'_>,
    args: &UpdateRequest,
    last: &ProjectCopy,
    invocation: &mut Invocation,
) -> Result<(), Error> {
    let earlier = last.invocation.clone().unwrap_or_default();
    let has_own_files = args.common.has_workload();
    if !has_own_files {
        let installation = cluster.installation();
        if installation.approval().is_some() {
            installation.offer_project()?;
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
        invocation.files = Some(earlier.files)
            .filter(|files| !files.is_empty())
            .unwrap_or(invocation.files.clone());
    }
    if invocation.env_files.is_empty() && !args.unset.iter().any(|name| name.ends_with("env-file"))
    {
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

fn observe(
    cluster: &Cluster<'_>,
    args: &UpdateRequest,
    last: &Definition,
    definition: &Definition,
) -> Result<Adoption, Error> {
    let mut settings = settings_here(cluster, definition)?;
    let old = settings::of_definition(cluster, last)?;
    check_ports(cluster, &settings, &old.listen)?;
    if settings.data() != old.data() {
        let why = format!(
            "the data of {} is in {}, and --data cannot change that",
            cluster.name,
            old.data().display()
        );
        return Err(Error::Usage(why));
    }
    match (&mut settings.workload, &old.workload) {
        (Workload::Units { units, .. }, Workload::Units { units: earlier, .. }) => {
            // On a standby, nothing shows which units and directories are the application's.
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
            last.project
                .iter()
                .try_for_each(|project| inherit(cluster, args, project, invocation))?;
            if !args.as_started {
                let _progress = cluster.observer.step("pulling and building the images".to_owned());
                let which = if args.pull { Pull::Newest } else { Pull::Missing };
                block_on(provide_images(invocation, which))?;
            }
        }
        _ => {}
    }
    let wishes = Wishes {
        copies_images: args.common.copies_images,
        is_as_started: args.as_started,
        is_forced: args.force,
    };
    block_on(async {
        if settings.options.address != old.options.address {
            check_address(&settings).await?;
        }
        Box::pin(Adoption::plan(settings, Some(last), wishes)).await
    })
}

/// Records in a new definition that code may have been replaced without a trace. That is so if the user has given a new
/// `--app-version`, or has given nothing new at all, and so must mean the code.
fn note_unseen_code(
    definition: &mut Definition,
    present: &Definition,
    may_be_code: bool,
    revision: u64,
) {
    let has_new_version = definition.given.app_version.is_some()
        && definition.given.app_version != present.given.app_version;
    let is_unchanged = definition.has_input_of(present)
        && definition.image_references() == present.image_references();
    let earlier = present.code.as_ref().map_or(0, |code| code.unseen_revision);
    let is_replaced = has_new_version || (is_unchanged && may_be_code);
    definition.code.get_or_insert_default().unseen_revision =
        if is_replaced { revision } else { earlier };
}

/// The releases that were taken back, and those that a rollback has left.
fn rejected(history: &ReleaseHistory) -> impl DoubleEndedIterator<Item = &Release> {
    let rolled_back =
        history.effective().filter(|it| it.kind == ReleaseKind::Rollback).map(|it| it.number).max();
    history.releases.iter().filter(move |release| {
        release.kind == ReleaseKind::Update
            && (release.outcome == ReleaseOutcome::TakenBack
                || rolled_back.is_some_and(|number| release.number < number))
    })
}

/// Whether a `new` definition has all the images that an `earlier` one has beyond the `present` one.
fn repeats_images(
    new: &BTreeSet<&str>,
    earlier: &BTreeSet<&str>,
    present: &BTreeSet<&str>,
) -> bool {
    let mut brought = earlier.difference(present).peekable();
    brought.peek().is_some() && brought.all(|image| new.contains(image))
}

/// Marks on this machine that an update has begun, so that `app rollback` after its failure does not go back from the
/// release that works. The mark stays unless [`Self::succeed`] is called.
pub struct Attempt(PathBuf);

impl Attempt {
    pub fn begin(cluster: &Cluster<'_>) -> Self {
        let path = cluster.installation().attempt_file();
        let present =
            cluster.history().ok().and_then(|it| Some(it.effective().next_back()?.number));
        // A machine that has never run the application lacks the directory.
        let _ = path
            .parent()
            .filter(|_| present.is_some())
            .map(|it| DirBuilder::new().recursive(true).mode(0o700).create(it));
        let _ = fs::write(&path, present.map_or_default(|it| it.to_string()));
        Self(path)
    }

    pub fn succeed(self) {
        // It is missing if it could not be written.
        let _ = fs::remove_file(self.0);
    }

    /// Whether the last update on this machine has failed without replacing this release.
    pub(crate) fn has_failed(cluster: &Cluster<'_>, present: u64) -> bool {
        let marked = fs::read_to_string(cluster.installation().attempt_file());
        marked.is_ok_and(|number| number.is_empty() || number == present.to_string())
    }
}

/// Where the new definition comes from.
enum Origin {
    Observed { definition: Box<Definition>, adoption: Box<Adoption>, ties: Ties },
    Stored(Box<Stored>),
}

/// The plan of an update. Making it changes nothing but this machine's images.
pub struct Update<'a> {
    cluster: &'a Cluster<'a>,
    request: &'a UpdateRequest,
    approval: Approval,
    present: Definition,
    origin: Origin,
    strategy: Strategy,
}

impl<'a> Update<'a> {
    pub fn plan(cluster: &'a Cluster<'a>, request: &'a UpdateRequest) -> Result<Self, Error> {
        let (approval, present) = cluster.present()?;
        let origin = if let Some(id) = &request.common.definition {
            Origin::Stored(Box::new(Stored::find(cluster, &request.common, id, Some(&present))?))
        } else {
            let mut definition = changed(cluster, request, &present)?;
            let adoption = observe(cluster, request, &present, &definition)?;
            let status = cluster.application()?.filter(|_| !request.as_started);
            if let Some(status) = &status
                && let Some((active, findings)) = status.node.as_ref().zip(status.active_findings())
            {
                adoption.check_decided(active, &findings.left_behind)?;
            }
            adoption.describe(&mut definition);
            let ties = neighbours::fit(cluster, &adoption, &mut definition, Some(&present))?;
            Origin::Observed {
                definition: Box::new(definition),
                adoption: Box::new(adoption),
                ties,
            }
        };
        let next = match &origin {
            Origin::Observed { definition, .. } => definition,
            Origin::Stored(stored) => &stored.definition,
        };
        let strategy = Strategy::between(cluster, &present, next)?;
        Ok(Self { cluster, request, approval, present, origin, strategy })
    }

    /// The definition from the mount, if the request names one.
    pub fn stored(&self) -> Option<&Stored> {
        if let Origin::Stored(stored) = &self.origin { Some(stored) } else { None }
    }

    /// Whether an update that changes nothing else deploys the code at the application's paths. A timer that pulls does
    /// not mean that, and neither does the statement of this machine's `--app-version`.
    fn may_mean_code(&self, adoption: &Adoption) -> bool {
        let UpdateRequest { common, pull, as_started, .. } = self.request;
        let is_pull = *pull && adoption.capture.is_some();
        adoption.has_outside_code() && !is_pull && !as_started && common.given.app_version.is_none()
    }

    pub fn describe(&self) -> Result<String, Error> {
        let Origin::Observed { definition, adoption, ties } = &self.origin else {
            return Ok(String::new());
        };
        let Self { cluster, present, .. } = self;
        let settings = adoption.settings();
        let mut text = plan::of_adoption(cluster, adoption, ties);
        if settings.every_machine != present.options.every_machine {
            text += &plan::of_mode(settings);
        }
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
        let after_failure = match (adoption.obstacle_to_holding(), replacement) {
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
            cluster.name, settings.start_timeout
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

    /// Where the originals of the directories are that the update has copied to the mount.
    pub fn asides(&self) -> String {
        match &self.origin {
            Origin::Observed { adoption, .. } => plan::of_asides(adoption),
            Origin::Stored(_) => String::new(),
        }
    }

    pub fn run(&self) -> Result<Deployed, Error> {
        match &self.origin {
            Origin::Observed { definition, adoption, .. } => {
                self.deploy_observed((**definition).clone(), adoption)
            }
            Origin::Stored(stored) => self.deploy_stored(stored),
        }
    }

    fn begin(&self) -> Result<Deployment<'_>, Error> {
        Deployment::begin(self.cluster, ReleaseKind::Update, &self.approval, &self.present)
    }

    fn unchanged(&self) -> Deployed {
        Deployed::Nothing { why: format!("{} has this definition already", self.cluster.name) }
    }

    /// Says why a pull does not deploy this definition. Fails if that would also hold back other changes.
    fn skip_rejected(&self, definition: &Definition) -> Result<Option<Deployed>, Error> {
        let name = self.cluster.name;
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
            if definition.has_input_of(&earlier) || definition.has_input_of(&self.present) {
                return Ok(Some(Deployed::Nothing { why }));
            }
            return Err(Error::Conflict(format!(
                "{why}; the other changes were not deployed either"
            )));
        }
        Ok(None)
    }

    fn deploy_observed(
        &self,
        mut definition: Definition,
        adoption: &Adoption,
    ) -> Result<Deployed, Error> {
        let Self { cluster, request, present, .. } = self;
        let mut deployment = self.begin()?;
        cluster.state_version(&request.common.given)?;
        let store = cluster.store();
        cluster
            .during("storing the definition", || adoption.store_project(&store, &mut definition))?;
        note_unseen_code(
            &mut definition,
            present,
            self.may_mean_code(adoption),
            self.approval.revision,
        );
        store.encode(&definition)?;
        // A definition of version 0.5 has no record of its code, which is no reason for a stop.
        let is_unrecorded = present.code.is_none()
            && definition.code.as_ref().is_some_and(|it| it.unseen_revision == 0);
        if definition.is_same_as(present)
            || (is_unrecorded
                && Definition { code: None, ..definition.clone() }.is_same_as(present))
        {
            return Ok(self.unchanged());
        } else if request.pull
            && let Some(skipped) = self.skip_rejected(&definition)?
        {
            return Ok(skipped);
        }
        let begun = adoption.begin_transfer(&mut definition, &cluster.copy_progress());
        cluster.observer.progress("");
        let mut transfer = begun?;
        let id = store.write(&definition)?;
        deployment.expire(&id)?;
        deployment.offer(&id, &definition)?;
        if self.strategy == Strategy::Roll {
            return deployment.roll();
        }
        // The containers that somebody has started have been working on the data already, so there is nothing to go back to.
        if !request.as_started {
            deployment.save()?;
        }
        deployment.switch(|operation| {
            if adoption.has_copies() || request.as_started {
                operation.act(OperationAction::Change { from_ms: None })?;
            }
            adoption.complete_transfer(&mut transfer, &definition, &cluster.copy_progress())?;
            if request.force {
                adoption.settings().forget_images()?;
            }
            Ok(())
        })
    }

    fn deploy_stored(&self, stored: &Stored) -> Result<Deployed, Error> {
        let settings = settings::of_definition(self.cluster, &stored.definition)?;
        if stored.definition.is_same_as(&self.present) {
            return Ok(self.unchanged());
        }
        let mut deployment = self.begin()?;
        deployment.offer(&stored.store(self.cluster)?, &stored.definition)?;
        if self.strategy == Strategy::Roll {
            return deployment.roll();
        }
        deployment.save()?;
        // Whoever names a stored definition has chosen its images.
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
