//! `litefs-py app add`: takes over an application of this machine. Nothing but the copy on the mount changes before
//! the approval, so the command can be interrupted and repeated.

use std::net::SocketAddr;

use super::cluster::Cluster;
use super::given::{self, Given};
use super::plan;
use crate::output::{print, show_progress, tell};
use crate::progress::{Progress, while_showing};
use crate::run::application_name;
use crate::target::Target;
use crate::{Exit, Failure, block_on, dev};
use litefs_py_base::applications::{ApplicationState, is_within};
use litefs_py_base::approvals::Approval;
use litefs_py_guard::definition::{Adoption, Definition};
use litefs_py_guard::{Settings, Workload, check_address};

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("payload"))]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    pub name: String,
    #[command(flatten)]
    pub given: Given,
    /// Copy the images to the other machines through the mount, even if they could pull them.
    #[arg(long)]
    pub copy_images: bool,
    /// Use a definition that is already on the mount, for example after a restore.
    #[arg(long, value_name = "ID", group = "payload")]
    pub definition: Option<String>,
    /// Do not ask.
    #[arg(long, short)]
    pub yes: bool,
    #[command(flatten)]
    pub target: Target,
    /// The command and its arguments. It has to stay in the foreground.
    #[arg(last = true, group = "payload")]
    pub command: Vec<String>,
}

impl Args {
    pub fn has_workload(&self) -> bool {
        !self.command.is_empty()
            || ["compose", "unit"].iter().any(|it| self.given.0.contains_key(*it))
    }
}

pub fn check_command(command: &[String]) -> Result<(), &'static str> {
    let is_relative = command.first().is_some_and(|it| it.contains('/') && !it.starts_with('/'));
    if is_relative {
        Err("give the full path of the command, because it runs in /")
    } else {
        Ok(())
    }
}

/// The settings with which this machine reads the application. Fails if the other guards could not use them.
pub fn settings_here(cluster: &Cluster<'_>, definition: &Definition) -> Result<Settings, Failure> {
    let refuse =
        |why: String| Err(Failure::new(Exit::Usage, format!("cannot run {}: {why}", cluster.name)));
    let mut settings =
        given::settings(cluster.name, &definition.given, &definition.command, &cluster.config)?;
    if let Workload::Units { is_derived, .. } = &mut settings.workload {
        *is_derived =
            !definition.given.contains_key("data") || definition.given.contains_key("replicate");
    }
    if settings.version.is_some() {
        return refuse(
            "--app-version is only for litefs-py run, because a definition has its own revision"
                .into(),
        );
    }
    if settings.choices.whole.is_some() {
        return refuse("--data-at is only for litefs-py run; give --replicate".into());
    }
    if let Err(why) = check_command(&definition.command) {
        return refuse(why.into());
    }
    let (status, own) = (cluster.status()?, &settings.options);
    if let Some(node) =
        own.preferred.as_ref().filter(|it| !status.members.iter().any(|one| one.name == **it))
    {
        return refuse(format!("there is no member {node:?}; litefs-py member list shows them"));
    }
    for other in status.applications.iter().filter(|other| other.name != cluster.name) {
        let (ours, theirs) = (own.directory.as_bytes(), other.options.directory.as_bytes());
        if is_within(ours, theirs) || is_within(theirs, ours) {
            return refuse(format!(
                "its directory overlaps with that of {}; choose another --data",
                other.name
            ));
        } else if own.address.is_some() && own.address == other.options.address {
            return refuse(format!(
                "{} has this --address; each application needs its own",
                other.name
            ));
        }
    }
    Ok(settings)
}

/// On a `dev` cluster, fails if a port for clients is taken, unless it is one of the application's `own`.
pub fn check_ports(
    cluster: &Cluster<'_>,
    settings: &Settings,
    own: &[SocketAddr],
) -> Result<(), Failure> {
    if cluster.dev.is_none() {
        return Ok(());
    }
    let is_new = |address: &SocketAddr| own.iter().all(|it| it.port() != address.port());
    settings.listen.iter().copied().filter(is_new).try_for_each(dev::Machine::check_unused)
}

/// Reads a stored definition, and asks whether root approves it.
pub fn confirm_stored(cluster: &Cluster<'_>, args: &Args, id: &str) -> Result<Settings, Failure> {
    if !args.given.0.is_empty() {
        return Err(Failure::new(
            Exit::Usage,
            "--definition takes no other options of the application",
        ));
    }
    let definition = cluster.store().read(id)?;
    let settings =
        given::settings(cluster.name, &definition.options, &definition.command, &cluster.config)?;
    // It has the application's secrets, so it is printed only for somebody to read.
    if !args.yes {
        plan::confirm(&plan::of_definition(id, &definition), false)?;
    }
    Ok(settings)
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let (cluster, name) = (Cluster::open(&args.target, &args.name)?, &args.name);
    cluster.check_service()?;
    let last = cluster.approval()?;
    cluster.barrier()?;
    let mut definition =
        Definition::new(&cluster.config.node.name, args.given.0.clone(), args.command.clone());
    given::make_absolute(&mut definition.given, &cluster.config.mount.path);
    definition.options.clone_from(&definition.given);
    if let Some(approval @ Approval { definition: Some(id), .. }) = &last {
        let known = cluster.store().read(id)?;
        let is_repeated = args.definition.as_ref() == Some(id)
            || (&known.given, &known.command) == (&definition.given, &definition.command);
        if !is_repeated {
            let why =
                format!("{name} has been added already; litefs-py app update {name} changes it");
            return Err(Failure::new(Exit::CannotCreate, why));
        }
        print(&format!("{name} has been added already\n"))?;
        cluster.serve_here()?;
        if cluster.application()?.is_some_and(|it| it.state == ApplicationState::Stopped) {
            return print(&format!("it is stopped; litefs-py app start {name} starts it\n"));
        }
        let settings = given::settings(name, &known.options, &known.command, &cluster.config)?;
        return cluster.report_start(&settings, approval);
    }
    if cluster.application()?.is_some() {
        let why = format!(
            "there is an application {name}; stop its guards and run litefs-py app forget {name}, or choose another name"
        );
        return Err(Failure::new(Exit::CannotCreate, why));
    }
    let (settings, id) = match &args.definition {
        Some(id) => {
            let settings = confirm_stored(&cluster, args, id)?;
            Adoption::check_complete(&settings.data())?;
            (settings, id.clone())
        }
        None if args.has_workload() => adopt(&cluster, args, definition)?,
        None => {
            let stored = cluster
                .store()
                .newest()
                .map(|id| format!("; the newest on the mount is --definition {id}"));
            let why = format!(
                "give --compose, --unit, or a command after --{}",
                stored.unwrap_or_default()
            );
            return Err(Failure::new(Exit::Usage, why));
        }
    };
    cluster.serve_here()?;
    let approval = cluster.approve(last.as_ref(), Some(&id))?;
    cluster.report_start(&settings, &approval)
}

/// Returns when the data and the definition are on the mount, with the id of the definition.
fn adopt(
    cluster: &Cluster<'_>,
    args: &Args,
    definition: Definition,
) -> Result<(Settings, String), Failure> {
    let (name, settings) = (cluster.name, settings_here(cluster, &definition)?);
    check_ports(cluster, &settings, &[])?;
    let adoption = block_on(async {
        let _progress = Progress::start(format!("looking at {name}"));
        check_address(&settings).await?;
        Ok(Adoption::plan(settings.clone(), None, args.copy_images).await?)
    })?;
    let steps = if adoption.is_plain() {
        format!("{name} will run on one machine at a time.\n")
    } else {
        format!(
            "{name} will be stopped for the copy, and will then run on one machine at a time. Its original files stay.\n"
        )
    };
    plan::confirm(&(plan::of_adoption(cluster, &adoption) + &steps), args.yes)?;
    cluster.serve_here()?;
    let definition = while_showing("storing the definition", || {
        adoption.complete(&cluster.store(), definition)
    })?;
    // A definition that is too large is refused before anything is stopped.
    cluster.store().encode(&definition)?;
    if !adoption.is_plain() {
        tell(&format!("stopping {name}; if this is interrupted, repeat the command"));
    }
    let copied = adoption.stop_original().and_then(|()| adoption.copy(true, &plan::show_copy));
    show_progress("");
    // A definition is on the mount only together with all its data.
    let id =
        copied.and_then(|()| cluster.store().write(&definition)).inspect_err(|_| match adoption
            .resume_original()
        {
            Ok(true) => tell(&format!("{name} runs again as it did before")),
            Ok(false) => {}
            Err(other) => tell(&other.to_string()),
        })?;
    Ok((settings, id))
}
