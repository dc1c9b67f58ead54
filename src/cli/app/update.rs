//! `litefs-py app update`: makes a new definition of an application, and [deploys](super::deployment) it.

use std::path::PathBuf;

use super::add::{self, check_ports, settings_here};
use super::cluster::Cluster;
use super::deployment::{Deployment, can_save};
use super::{neighbours, plan, settings, stored};
use crate::output::{print, show_progress};
use crate::progress::{Progress, while_showing};
use crate::{Exit, Failure, block_on};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{OperationAction, ReleaseKind};
use litefs_py_guard::compose::Invocation;
use litefs_py_guard::definition::{
    Adoption, Capture, Definition, ProjectCopy, Pull, Wishes, provide_images,
};
use litefs_py_guard::{Workload, check_address, list};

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
                let which = if args.pull { Pull::Newest } else { Pull::Missing };
                block_on(async { Ok(provide_images(invocation, which).await?) })?;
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

/// What the plan says about a new definition that does not pass its first check.
fn describe_failure(
    cluster: &Cluster<'_>,
    adoption: &Adoption,
    is_tied: bool,
    is_at_risk: bool,
) -> String {
    let is_held = adoption.holds_clients() && !is_tied;
    let clients = if is_held {
        "Clients wait until it has passed its first check."
    } else {
        "Its clients cannot be made to wait for its first check."
    };
    let otherwise = if !is_at_risk {
        "the present definition runs again"
    } else if !is_held {
        "it stays until you roll it back, because they may have written to it"
    } else if can_save(cluster, adoption.settings()) {
        "the present definition runs again, with the data from before the update"
    } else {
        "it cannot go back, because there is no backup, and no room for a copy of the data"
    };
    let ports = if adoption.ports().next().is_some() {
        " Give --force if its ports change on purpose."
    } else {
        ""
    };
    format!("{clients} If it does not pass, {otherwise}.{ports}")
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let cluster = Cluster::open(&args.common.target, &args.common.name)?;
    let name = cluster.name;
    let (approval, present) = cluster.present()?;
    if let Some(id) = &args.common.definition {
        return deploy_stored(&cluster, args, id, (&approval, &present));
    }
    let mut definition = changed(&cluster, args, &present)?;
    let adoption = observe(&cluster, args, &present, &definition)?;
    adoption.describe(&mut definition);
    let ties = neighbours::fit(&cluster, &adoption, &mut definition, Some(&present))?;
    let changes_software = adoption
        .capture
        .as_ref()
        .map_or(definition.has_other_software_than(&present), Capture::has_other_images);
    // With --as-started, the new software has been working on the data already.
    let changes_data = adoption.has_copies() || (args.as_started && changes_software);
    let is_at_risk = changes_software || changes_data;
    let steps = format!(
        "{name} will be stopped, backed up if there is a backup, and started with the new definition.\n{}\n",
        describe_failure(&cluster, &adoption, !ties.is_empty(), is_at_risk)
    );
    plan::confirm(&(plan::of_adoption(&cluster, &adoption, &ties) + &steps), args.common.yes)?;

    let mut deployment = Deployment::begin(&cluster, ReleaseKind::Update, &approval, &present)?;
    cluster.state_version(&args.common.given.0)?;
    let store = cluster.store();
    while_showing("storing the definition", || adoption.store_project(&store, &mut definition))?;
    store.encode(&definition)?;
    if definition.is_same_as(&present) {
        return print(&format!("{name} has this definition already\n"));
    }
    let begun = adoption.begin_transfer(&mut definition, &plan::show_copy);
    show_progress("");
    let mut transfer = begun?;
    let id = store.write(&definition)?;
    deployment.expire(&id)?;
    deployment.offer(&id, &definition)?;
    if adoption.has_copies() && !args.as_started {
        deployment.save()?;
    } else if !changes_data {
        deployment.save_for(&definition)?;
    }
    deployment.switch(|operation| {
        if changes_data {
            operation.act(OperationAction::Change { from_ms: None })?;
        }
        adoption.complete_transfer(&mut transfer, &definition, &plan::show_copy)?;
        if args.force {
            adoption.settings().forget_images()?;
        }
        Ok(())
    })?;
    print(&plan::of_asides(&adoption))
}

fn deploy_stored(
    cluster: &Cluster<'_>,
    args: &Args,
    id: &str,
    (approval, present): (&Approval, &Definition),
) -> Result<(), Failure> {
    let (id, definition) = stored::choose(cluster, &args.common.choice(), id, Some(present))?;
    let settings = settings::of_definition(cluster.name, &definition, &cluster.config)?;
    if definition.is_same_as(present) {
        return print(&format!("{} has this definition already\n", cluster.name));
    }
    let mut deployment = Deployment::begin(cluster, ReleaseKind::Update, approval, present)?;
    deployment.offer(&id, &definition)?;
    deployment.save_for(&definition)?;
    // Whoever names a stored definition has chosen its images.
    deployment.switch(|_| Ok(settings.forget_images()?))
}
