//! `litefs-py app remove`: removes the definition of an application from all machines.

use std::path::PathBuf;

use super::cluster::Cluster;
use super::removal::await_removal;
use super::{plan, serve};
use crate::output::{print, show_progress, tell};
use crate::run::application_name;
use crate::target::Target;
use crate::{Exit, Failure, block_on};
use litefs_py_guard::definition::{Handback, SERVICE};
use litefs_py_guard::{ASIDE_SUFFIX, normalize};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
    /// Copy the application with its data into this empty directory, so that it runs on this machine without litefs-py.
    #[arg(long, value_name = "DIRECTORY")]
    copy_to: Option<PathBuf>,
    /// Do not ask.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let cluster = Cluster::open(&args.target, &args.name)?;
    let name = &args.name;
    let is_repeated = cluster.approval()?.is_some_and(|it| it.definition.is_none());
    if is_repeated && cluster.store().newest().is_some() {
        if args.copy_to.is_some() {
            let why = format!(
                "the removal of {name} has begun, so nothing can be copied now; repeat it without --copy-to, which leaves its directory on the mount"
            );
            return Err(Failure::new(Exit::Unavailable, why));
        }
        return forget(&cluster);
    }
    let (approval, id) = cluster.defined()?;
    let mut steps = format!("{name} will be stopped, and removed from all machines.\n");
    let mut handback = None;
    if let Some(directory) = &args.copy_to {
        if cluster.installation().approval().as_ref() != Some(&approval) {
            let why = format!(
                "--copy-to needs a machine that can run {name}; enable {SERVICE} here, or use another"
            );
            return Err(Failure::new(Exit::Unavailable, why));
        }
        let (definition, settings) = serve::installed(&cluster, &approval)?;
        let planned =
            block_on(async { Ok(Handback::plan(settings, normalize(directory)).await?) })?;
        let replaced = planned.replaced().map(|(_, original)| {
            format!("{0} will get the present data, and this machine's old files stay in {0}{ASIDE_SUFFIX}.\n", original.display())
        });
        steps = std::iter::once(format!(
            "{steps}Its data will be copied to {}.\n",
            directory.display()
        ))
        .chain(replaced)
        .collect();
        handback = Some((planned, definition));
    }
    let has_taken_paths = cluster
        .store()
        .read(&id)
        .is_ok_and(|it| it.mode().policy().replaces_original && !it.places.is_empty());
    if has_taken_paths
        && handback.as_ref().is_none_or(|(planned, _)| planned.replaced().next().is_none())
    {
        steps += "Its usual paths get back the files that each machine had before it was added.\n";
    }
    plan::confirm(&(steps + "Its directory on the mount stays.\n"), args.yes)?;
    if cluster.application()?.is_some() {
        tell(&format!("stopping {name}; if this is interrupted, repeat the command"));
        cluster.stop()?;
    }
    let copy = |(handback, definition): &(Handback, _)| {
        handback.copy(definition, &cluster.store(), &plan::show_copy)
    };
    let command = handback.as_ref().map(copy).transpose();
    show_progress("");
    let command = command.inspect_err(|_| {
        tell(&format!("{name} stays stopped; litefs-py app start {name} starts it"));
    })?;
    let removed = cluster.approve(Some(&approval), None).and_then(|_| forget(&cluster));
    if let Some(command) = command.flatten() {
        let when = if removed.is_ok() { "" } else { ", once it is removed" };
        print(&format!("To start it on this machine{when}:\n  {command}\n"))?;
    }
    removed
}

fn forget(cluster: &Cluster<'_>) -> Result<(), Failure> {
    let files = await_removal(cluster)?.map(|it| format!("; its files stay in {}", it.display()));
    print(&format!("{} is removed{}\n", cluster.name, files.unwrap_or_default()))
}
