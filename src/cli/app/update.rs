//! `litefs-py app update`: replaces the definition of an application, as a transaction. If the application does not work
//! with the new one, the earlier one runs again, on the data that it had.

use std::path::PathBuf;

use super::add::{self, check_ports, settings_here};
use super::cluster::Cluster;
use super::start::{StartFailure, await_start, not_running, report_standbys};
use super::{neighbours, plan, settings, stored};
use crate::backup::back_up_now;
use crate::output::{print, show_progress, tell};
use crate::progress::Progress;
use crate::{Exit, Failure, block_on};
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::approvals::Approval;
use litefs_py_guard::compose::Invocation;
use litefs_py_guard::definition::{
    Adoption, Capture, Definition, ProjectCopy, Transfer, UndoCopy, Wishes, has_room_to_undo,
    provide_images, shell_word,
};
use litefs_py_guard::{Settings, Workload, check_address, list, tool};

#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    common: add::Args,
    /// Pull the newest images of the Compose project first.
    #[arg(long)]
    pull: bool,
    /// Remove this option, such as address. All options that you do not name stay as they are.
    #[arg(long, value_name = "OPTION")]
    unset: Vec<String>,
    /// Accept older images than those that have run, and other ports than those that the application has had.
    #[arg(long)]
    force: bool,
    /// Take over the containers that somebody has started on this machine. The guard does this.
    #[arg(long, hide = true)]
    as_started: bool,
}

/// The last definition, with the changes of the command line.
fn changed(cluster: &Cluster<'_>, args: &Args, last: &Definition) -> Result<Definition, Failure> {
    let mut kept = last.given.clone();
    let mut command = last.command.clone();
    if args.common.has_workload() {
        kept.compose.clear();
        kept.unit.clear();
        command.clone_from(&args.common.command);
    }
    // Whether a word names a volume depends on the workload.
    let mut named = args.common.given.0.clone();
    named.compose.extend(kept.compose.clone());
    named.make_absolute(&cluster.config.mount.path);
    Ok(Definition::new(&cluster.config.node.name, kept.changed(&args.unset, &named)?, command))
}

/// Gives Compose the options that it had for the last definition, unless there are new ones.
fn inherit(
    cluster: &Cluster<'_>,
    args: &Args,
    last: &ProjectCopy,
    invocation: &mut Invocation,
) -> Result<(), Failure> {
    let earlier = last.invocation.clone().unwrap_or_default();
    let has_own_files = args.common.has_workload();
    if !has_own_files {
        let installation = cluster.installation();
        if installation.approval().is_some() {
            installation.offer_project()?;
        }
        let conflicts = installation.conflicts();
        if !conflicts.is_empty() {
            return Err(Failure::new(
                Exit::Data,
                format!(
                    "{} in {} was changed here, and on another machine as in {}; merge that, and give --compose",
                    list(conflicts.iter().map(|file| file.display())),
                    last.directory().display(),
                    installation.project_directory().display()
                ),
            ));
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
    args: &Args,
    last: &Definition,
    definition: &Definition,
) -> Result<Adoption, Failure> {
    let mut settings = settings_here(cluster, definition)?;
    let old = settings::of_definition(cluster.name, last, &cluster.config)?;
    check_ports(cluster, &settings, &old.listen)?;
    if settings.data() != old.data() {
        let why = format!(
            "the data of {} is in {}, and --data cannot change that",
            cluster.name,
            old.data().display()
        );
        return Err(Failure::new(Exit::Usage, why));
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
                let _progress = Progress::start("pulling and building the images");
                block_on(async { Ok(provide_images(invocation, args.pull).await?) })?;
            }
        }
        _ => {}
    }
    let wishes = Wishes {
        copies_images: args.common.copy_images,
        is_as_started: args.as_started,
        is_forced: args.force,
    };
    block_on(async {
        if settings.options.address != old.options.address {
            check_address(&settings).await?;
        }
        Ok(Box::pin(Adoption::plan(settings, Some(last), wishes)).await?)
    })
}

/// How the data goes back if an update fails.
enum Undo {
    /// The software stays the same, so the data can too.
    Needless,
    Backup,
    Copy,
    Impossible,
}

/// An update that the user has agreed to.
struct Update<'a> {
    cluster: &'a Cluster<'a>,
    last: Approval,
    last_id: String,
    earlier: Definition,
    definition: Definition,
    /// There is none for a stored definition.
    adoption: Option<Adoption>,
    undo: Undo,
    is_forced: bool,
}

impl Undo {
    fn choose(
        cluster: &Cluster<'_>,
        args: &Args,
        changes_software: bool,
        settings: &Settings,
    ) -> Self {
        if args.as_started {
            // The new software is running already.
            Self::Impossible
        } else if !changes_software {
            Self::Needless
        } else if !cluster.config.backup.targets.is_empty() {
            Self::Backup
        } else if has_room_to_undo(&settings.data(), &cluster.installation().undo_directory()) {
            Self::Copy
        } else {
            Self::Impossible
        }
    }

    fn describe(&self) -> &'static str {
        match self {
            Self::Needless => "If it does not work then, the present definition runs again.",
            Self::Backup | Self::Copy => {
                "If it does not work then, the present definition runs again, with the data from before the update."
            }
            Self::Impossible => {
                "If it does not work then, it cannot go back, because there is no copy of the earlier data."
            }
        }
    }
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let cluster = Cluster::open(&args.common.target, &args.common.name)?;
    let name = &args.common.name;
    cluster.check_service()?;
    let (last, last_id) = cluster.defined()?;
    let store = cluster.store();
    cluster.barrier()?;
    let earlier = store.read(&last_id)?;
    let (definition, adoption, undo) = if let Some(id) = &args.common.definition {
        let (_, definition) = stored::choose(&cluster, &args.common, id, Some(&earlier))?;
        let settings = settings::of_definition(name, &definition, &cluster.config)?;
        let undo =
            Undo::choose(&cluster, args, definition.has_other_software_than(&earlier), &settings);
        (definition, None, undo)
    } else {
        let mut definition = changed(&cluster, args, &earlier)?;
        let adoption = observe(&cluster, args, &earlier, &definition)?;
        adoption.describe(&mut definition);
        let ties = neighbours::fit(&cluster, &adoption, &mut definition, Some(&earlier))?;
        let changes_software = adoption
            .capture
            .as_ref()
            .map_or(definition.has_other_software_than(&earlier), Capture::has_other_images);
        let undo = Undo::choose(&cluster, args, changes_software, adoption.settings());
        let steps = format!(
            "{name} will be stopped, backed up if there is a backup, and started with the new definition.\n{}\n",
            undo.describe()
        );
        plan::confirm(&(plan::of_adoption(&cluster, &adoption, &ties) + &steps), args.common.yes)?;
        cluster.serve_here()?;
        cluster.state_version(&args.common.given.0)?;
        let _progress = Progress::start("storing the definition");
        adoption.store_project(&store, &mut definition)?;
        store.encode(&definition)?;
        (definition, Some(adoption), undo)
    };
    if definition.is_same_as(&earlier) {
        return print(&format!("{name} has this definition already\n"));
    }
    Update {
        cluster: &cluster,
        last,
        last_id,
        earlier,
        definition,
        adoption,
        undo,
        is_forced: args.force,
    }
    .carry_out()
}

/// What brings back the data from before an update.
#[derive(Default)]
struct WayBack {
    copy: Option<UndoCopy>,
    /// The value of `--at` for a restore.
    moment: Option<String>,
}

impl Update<'_> {
    fn carry_out(mut self) -> Result<(), Failure> {
        let cluster = self.cluster;
        let name = cluster.name;
        let before = cluster.application()?.map(|it| it.state);
        let was_running = before == Some(ApplicationState::Running);
        let settings = settings::of_definition(name, &self.definition, &cluster.config)?;

        let begun = self
            .adoption
            .as_ref()
            .map(|it| it.begin_transfer(&mut self.definition, &plan::show_copy));
        let mut transfer = begun.transpose()?;
        let mut way_back = WayBack::default();
        if matches!(self.undo, Undo::Copy) && was_running {
            way_back.copy = Some(UndoCopy::begin(
                &settings.data(),
                &cluster.installation().undo_directory(),
                &plan::show_copy,
            )?);
        }
        show_progress("");
        if before.is_some() {
            tell(&format!(
                "stopping {name}; if this is interrupted, repeat the command, and start {name} with litefs-py app start"
            ));
            cluster.stop()?;
        }
        let replaced = self.replace(&settings, transfer.as_mut(), &mut way_back);
        show_progress("");
        let should_run = before.is_some_and(|state| state != ApplicationState::Stopped);
        let started = should_run.then(|| cluster.begin_to_start());
        let approval = replaced?;
        started.transpose()?;
        if before == Some(ApplicationState::Stopped) {
            cluster.wait_for_guard(&approval)?;
            print(&format!(
                "{name} is stopped, and stays so; litefs-py app start {name} starts it\n"
            ))?;
        } else if let Err(failure) = await_start(cluster, &settings, &approval, true)? {
            if !was_running || matches!(self.undo, Undo::Impossible) {
                return Err(not_running(name, &failure.why));
            }
            return Err(self.take_back(&approval, transfer.as_ref(), &way_back, &failure));
        } else {
            report_standbys(cluster)?;
        }
        print(&self.adoption.as_ref().map(plan::of_asides).unwrap_or_default())?;
        Ok(cluster
            .store()
            .keep_only(&[approval.definition.as_deref().unwrap_or_default(), &self.last_id])?)
    }

    /// Prints the way back, and approves the new definition. The application has to be stopped.
    fn replace(
        &self,
        settings: &Settings,
        transfer: Option<&mut Transfer>,
        way_back: &mut WayBack,
    ) -> Result<Approval, Failure> {
        let cluster = self.cluster;
        let name = cluster.name;
        let back = format!("litefs-py app update {name} --definition {} --yes", self.last_id);
        if cluster.config.backup.targets.is_empty() {
            print(&format!(
                "There is no backup, so later changes of the data cannot be undone. This brings back the definition:\n  {back}\n"
            ))?;
        } else {
            let at = back_up_now(cluster.target, &settings.options.directory)?;
            let directory = shell_word(settings.options.directory.as_ref());
            print(&format!(
                "To undo this update, with all changes of the data since:\n  litefs-py app stop {name} && litefs-py restore {directory} --in-place --at '{at}' && {back} && litefs-py app start {name}\n"
            ))?;
            way_back.moment = Some(at);
        }
        if let Some(copy) = &mut way_back.copy {
            copy.complete(&plan::show_copy)?;
        }
        if let Some((adoption, transfer)) = self.adoption.as_ref().zip(transfer) {
            adoption.complete_transfer(transfer, &self.definition, &plan::show_copy)?;
        }
        // Whoever names a stored definition has chosen its images.
        if self.is_forced || self.adoption.is_none() {
            settings.forget_images()?;
        }
        let id = cluster.store().write(&self.definition)?;
        cluster.approve(Some(&self.last), Some(&id))
    }

    fn restore_data(&self, settings: &Settings, way_back: &WayBack) -> Result<(), Failure> {
        if let Some(copy) = &way_back.copy {
            let kept = copy.restore(&plan::show_copy);
            show_progress("");
            tell(&format!("the data as the update has left it is in {}", kept?.display()));
        } else if let (Undo::Backup, Some(at)) = (&self.undo, &way_back.moment) {
            let mut restore = tool::command("/proc/self/exe");
            restore.args(["restore", "--in-place", &format!("--at={at}")]);
            restore.arg(format!("--api=unix:{}", self.cluster.config.api.socket.display()));
            let restored = tool::output(restore.args(["--", &settings.options.directory]));
            tell(&restored.map_err(|error| {
                Failure::new(Exit::Io, format!("cannot restore the data: {error}"))
            })?);
        }
        Ok(())
    }

    /// Brings back the earlier definition. Returns the command's failure.
    fn take_back(
        &self,
        approval: &Approval,
        transfer: Option<&Transfer>,
        way_back: &WayBack,
        failure: &StartFailure,
    ) -> Failure {
        let cluster = self.cluster;
        let name = cluster.name;
        tell(&format!(
            "{name} does not work with the new definition, so the earlier one comes back"
        ));
        let go_back = || {
            let settings = settings::of_definition(name, &self.earlier, &cluster.config)?;
            cluster.stop()?;
            self.restore_data(&settings, way_back)?;
            transfer.iter().try_for_each(|transfer| transfer.discard())?;
            let approval = cluster.approve(Some(approval), Some(&self.last_id))?;
            cluster.begin_to_start()?;
            await_start(cluster, &settings, &approval, false)?
                .map_err(|again| not_running(name, &again.why))
        };
        match go_back() {
            Ok(()) => tell(&format!("{name} runs again as it did before")),
            Err(other) => tell(&format!("cannot take the update back: {}", other.message)),
        }
        let advice = format!(
            "see litefs-py app logs {name}, or give --force if its ports have changed on purpose"
        );
        Failure::new(
            Exit::Unavailable,
            format!("{name} was not updated: {}; {advice}", failure.why),
        )
    }
}
