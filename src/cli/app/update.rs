//! `litefs-py app update`: replaces the definition of an application.

use std::path::{Path, PathBuf};

use super::add::{self, check_ports, confirm_stored, settings_here};
use super::cluster::Cluster;
use super::{given, plan};
use crate::backup::back_up_now;
use crate::output::{print, show_progress, tell};
use crate::progress::while_showing;
use crate::{Exit, Failure, block_on};
use litefs_py_base::applications::ApplicationState;
use litefs_py_base::approvals::Approval;
use litefs_py_base::config::Config;
use litefs_py_guard::definition::{Adoption, Definition, pull_images, shell_word};
use litefs_py_guard::{Settings, Workload, check_address};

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
}

/// The approval and the id of an application that has a definition.
pub fn defined(cluster: &Cluster<'_>) -> Result<(Approval, String), Failure> {
    let approval = cluster.approval()?.and_then(|it| Some((it.definition.clone()?, it)));
    let why = format!(
        "{} was not added with litefs-py app add; litefs-py app list shows the applications",
        cluster.name
    );
    approval.map(|(id, approval)| (approval, id)).ok_or_else(|| Failure::new(Exit::NoInput, why))
}

/// The last definition, with the changes of the command line.
fn changed(args: &Args, last: &Definition, config: &Config) -> Result<Definition, Failure> {
    let (mut options, mut command) = (last.given.clone(), last.command.clone());
    if args.common.has_workload() {
        options.retain(|name, _| name != "compose" && name != "unit");
        command.clone_from(&args.common.command);
    }
    for name in &args.unset {
        let unknown = || {
            Failure::new(Exit::Usage, format!("--unset {name}: the application has no such option"))
        };
        options.remove(name.trim_start_matches('-')).ok_or_else(unknown)?;
    }
    let (earlier, mut named) = (options.clone(), args.common.given.0.clone());
    options.extend(named.clone());
    given::make_absolute(&mut options, &config.mount.path);
    for (name, values) in &mut named {
        values.clone_from(&options[name]);
    }
    // An earlier choice about a path stays, unless there is a new one about the same path.
    let is_named = |path: &String| {
        ["replicate", "local"].iter().filter_map(|it| named.get(*it)).any(|all| all.contains(path))
    };
    for name in ["replicate", "local"] {
        let kept = earlier.get(name).into_iter().flatten().filter(|path| !is_named(path));
        let all: Vec<_> = kept.chain(named.get(name).into_iter().flatten()).cloned().collect();
        if all.is_empty() {
            options.remove(name);
        } else {
            options.insert(name.to_owned(), all);
        }
    }
    Ok(Definition::new(&config.node.name, options, command))
}

fn plan(
    cluster: &Cluster<'_>,
    args: &Args,
    last: &Definition,
) -> Result<(Adoption, Definition), Failure> {
    let definition = changed(args, last, &cluster.config)?;
    let mut settings = settings_here(cluster, &definition)?;
    let old = given::settings(cluster.name, &last.options, &last.command, &cluster.config)?;
    check_ports(cluster, &settings, &old.listen)?;
    if settings.data() != old.data() {
        let why = format!(
            "the data of {} is in {}, and --data cannot change that",
            cluster.name,
            old.data().display()
        );
        return Err(Failure::new(Exit::Usage, why));
    }
    if matches!(
        (&settings.workload, &old.workload),
        (Workload::Units { .. }, Workload::Units { .. })
    ) {
        // On a standby, the units may no longer show that a directory is theirs.
        let was_given = |path: &PathBuf| {
            last.given
                .get("replicate")
                .is_some_and(|all| all.iter().any(|one| path == Path::new(one)))
        };
        let derived = old.choices.replicate.iter().filter(|path| !was_given(path));
        let kept: Vec<_> =
            derived.filter(|path| !settings.choices.is_local(path)).cloned().collect();
        settings.choices.replicate.extend(kept);
    }
    if let Workload::Compose { files, .. } = &settings.workload {
        if last.node != definition.node && !args.common.has_workload() {
            let why = format!(
                "the project's files are on {}; run this there, or give --compose",
                last.node
            );
            return Err(Failure::new(Exit::NoInput, why));
        }
        if args.pull {
            tell("pulling the images");
            while_showing("pulling the images", || pull_images(files))?;
        }
    }
    let adoption = block_on(async {
        if settings.options.address != old.options.address {
            check_address(&settings).await?;
        }
        Ok(Adoption::plan(settings.clone(), Some(last), args.common.copy_images).await?)
    })?;
    Ok((adoption, definition))
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let (cluster, name) =
        (Cluster::open(&args.common.target, &args.common.name)?, &args.common.name);
    cluster.check_service()?;
    let ((last, last_id), store) = (defined(&cluster)?, cluster.store());
    cluster.barrier()?;
    let (settings, id, adoption) = if let Some(id) = &args.common.definition {
        (confirm_stored(&cluster, &args.common, id)?, id.clone(), None)
    } else {
        let (adoption, definition) = plan(&cluster, args, &store.read(&last_id)?)?;
        let steps = format!(
            "{name} will be stopped, backed up if there is a backup, and started with the new definition.\n"
        );
        plan::confirm(&(plan::of_adoption(&cluster, &adoption) + &steps), args.common.yes)?;
        cluster.serve_here()?;
        let definition =
            while_showing("storing the definition", || adoption.complete(&store, definition))?;
        let id = store.write(&definition)?;
        (adoption.settings().clone(), id, Some(adoption))
    };
    if id == last_id {
        return print(&format!("{name} has this definition already\n"));
    }
    let before = cluster.application()?;
    let was_stopped = before.as_ref().is_some_and(|it| it.state == ApplicationState::Stopped);
    let replaced =
        replace(&cluster, &settings, adoption.as_ref(), (&last, &last_id), &id, before.is_some());
    let started = (before.is_some() && !was_stopped).then(|| cluster.begin_to_start());
    let approval = replaced?;
    started.transpose()?;
    store.keep_only(&[&id, &last_id])?;
    if was_stopped {
        cluster.wait_for_guard(&approval)?;
        return print(&format!(
            "{name} is stopped, and stays so; litefs-py app start {name} starts it\n"
        ));
    }
    cluster.report_start(&settings, &approval)
}

/// Stops the application, prints the way back, and approves the new definition.
fn replace(
    cluster: &Cluster<'_>,
    settings: &Settings,
    adoption: Option<&Adoption>,
    (last, last_id): (&Approval, &str),
    id: &str,
    is_registered: bool,
) -> Result<Approval, Failure> {
    let name = cluster.name;
    if is_registered {
        tell(&format!(
            "stopping {name}; if this is interrupted, repeat the command, and start {name} with litefs-py app start"
        ));
        cluster.stop()?;
    }
    let back = format!("litefs-py app update {name} --definition {last_id} --yes");
    if cluster.config.backup.targets.is_empty() {
        print(&format!(
            "There is no backup, so changes of the data cannot be undone. This brings back the definition:\n  {back}\n"
        ))?;
    } else {
        let (at, directory) = (
            back_up_now(cluster.target, &settings.options.directory)?,
            shell_word(settings.options.directory.as_ref()),
        );
        print(&format!(
            "To undo this update, with all changes of the data since:\n  litefs-py app stop {name} && litefs-py restore {directory} --in-place --at '{at}' && {back} && litefs-py app start {name}\n"
        ))?;
    }
    let copied = adoption.iter().try_for_each(|adoption| adoption.copy(false, &plan::show_copy));
    show_progress("");
    copied?;
    cluster.approve(Some(last), Some(id))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, FromArgMatches};

    use super::*;

    #[test]
    fn a_new_path_is_added_to_the_earlier_ones() {
        let typed = ["update", "web", "--replicate=/c", "--local=/b", "--unset=prefer"];
        let matches = Args::augment_args(clap::Command::new("update")).get_matches_from(typed);
        let options =
            [("replicate", vec!["/a".into(), "/b".into()]), ("prefer", vec!["n1".into()])];
        let last =
            Definition::new("n1", options.map(|(name, all)| (name.into(), all)).into(), vec![]);
        let new = changed(
            &Args::from_arg_matches(&matches).unwrap(),
            &last,
            &litefs_py_base::config::example(),
        )
        .unwrap();
        assert_eq!(given::words(&new.given), ["--local=/b", "--replicate=/a", "--replicate=/c"]);
    }
}
