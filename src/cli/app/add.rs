//! `litefs-py app add`: takes over an application of this machine, as a transaction. Nothing but the copy on the mount
//! changes before the approval, so the command can be interrupted and repeated. If the application is not what it was after
//! the approval, that is taken back.

use std::io::IsTerminal;
use std::net::SocketAddr;

use super::arguments::{Common, Named};
use super::cluster::{Cluster, STOP_TIMEOUT};
use super::settings::{self, Given};
use super::start::{StartFailure, await_start, not_running, report_standbys};
use super::{neighbours, plan, remove, stored, trial};
use crate::output::{print, show_progress, tell};
use crate::progress::{Progress, while_showing};
use crate::run::application_name;
use crate::target::Target;
use crate::{Exit, Failure, block_on, dev, file_failure};
use litefs_py_base::applications::{ApplicationState, is_within};
use litefs_py_base::approvals::Approval;
use litefs_py_guard::definition::{
    Adoption, Definition, Transfer, Wishes, check_complete, keep_failed,
};
use litefs_py_guard::{Options, Settings, Workload, check_address, remove_all};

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
    /// Use that definition without its floating address. To keep the address, or to choose another, give --address.
    #[arg(long, requires = "definition", conflicts_with = "address")]
    pub no_address: bool,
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
        let Options { compose, unit, .. } = &self.given.0;
        !(self.command.is_empty() && compose.is_empty() && unit.is_empty())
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
    cluster.check_version()?;
    let mut settings = settings::of_options(
        cluster.name,
        &definition.given,
        &definition.command,
        &cluster.config,
    )?;
    if let Workload::Units { is_derived, .. } = &mut settings.workload {
        *is_derived = definition.given.data.is_none() || !definition.given.replicate.is_empty();
    }
    if settings.version.is_some() && !definition.given.compose.is_empty() {
        return refuse(
            "--app-version is not for a Compose project, whose images are pinned".into(),
        );
    }
    if settings.choices.whole.is_some() {
        return refuse("--data-at is only for litefs-py run; give --replicate".into());
    }
    if let Err(why) = check_command(&definition.command) {
        return refuse(why.into());
    }
    let status = cluster.status()?;
    let own = &settings.options;
    if let Some(node) =
        own.preferred.as_ref().filter(|it| !status.members.iter().any(|one| one.name == **it))
    {
        return refuse(format!("there is no member {node:?}; litefs-py member list shows them"));
    }
    for other in status.applications.iter().filter(|other| other.name != cluster.name) {
        let ours = own.directory.as_bytes();
        let theirs = other.options.directory.as_bytes();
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

pub fn run(args: &Args) -> Result<(), Failure> {
    let cluster = Cluster::open(&args.target, &args.name)?;
    let name = &args.name;
    cluster.check_service()?;
    let last = cluster.approval_to_change()?;
    cluster.barrier()?;
    let mut given = args.given.0.clone();
    given.make_absolute(&cluster.config.mount.path);
    let definition = Definition::new(&cluster.config.node.name, given, args.command.clone());
    if let Some(approval @ Approval { definition: Some(id), .. }) = &last {
        let known = cluster.store().read(id)?;
        let is_repeated =
            args.definition.as_ref().is_some_and(|id| stored::leads_to(&cluster, args, id, &known))
                || (known.given == definition.given && known.command == definition.command);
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
        return report_start(
            &cluster,
            &settings::of_definition(name, &known, &cluster.config)?,
            approval,
        );
    }
    if cluster.application()?.is_some() {
        let why = format!(
            "there is an application {name}; stop its guards and run litefs-py app forget {name}, or choose another name"
        );
        return Err(Failure::new(Exit::CannotCreate, why));
    }
    if let Some(id) = &args.definition {
        let (id, definition) = stored::choose(&cluster, args, id, None)?;
        let settings = settings::of_definition(name, &definition, &cluster.config)?;
        check_complete(&settings.data())?;
        cluster.serve_here()?;
        return report_start(&cluster, &settings, &cluster.approve(last.as_ref(), Some(&id))?);
    }
    if !args.has_workload() {
        let stored = cluster
            .store()
            .newest()
            .map(|id| format!("; the newest on the mount is --definition {id}"));
        let why =
            format!("give --compose, --unit, or a command after --{}", stored.unwrap_or_default());
        return Err(Failure::new(Exit::Usage, why));
    }
    adopt(&cluster, args, definition, last.as_ref())
}

/// For an application that has no earlier state to go back to.
fn report_start(
    cluster: &Cluster<'_>,
    settings: &Settings,
    approval: &Approval,
) -> Result<(), Failure> {
    await_start(cluster, settings, approval, false)?
        .map_err(|failure| not_running(cluster.name, &failure.why))?;
    report_standbys(cluster).map(drop)
}

/// Shows the plan. Returns when the user has agreed, and all but the data is on the mount.
fn prepare(
    cluster: &Cluster<'_>,
    args: &Args,
    definition: &mut Definition,
) -> Result<Adoption, Failure> {
    let name = cluster.name;
    let settings = settings_here(cluster, definition)?;
    check_ports(cluster, &settings, &[])?;
    let adoption = block_on(async {
        let _progress = Progress::start(format!("looking at {name}"));
        check_address(&settings).await?;
        let wishes = Wishes { copies_images: args.copy_images, ..Wishes::default() };
        Ok(Box::pin(Adoption::plan(settings, None, wishes)).await?)
    })?;
    adoption.describe(definition);
    let ties = neighbours::fit(cluster, &adoption, definition, None)?;
    let steps = if adoption.is_plain() {
        format!("{name} will run on one machine at a time.\n")
    } else {
        format!(
            "Most of the copy happens while {name} runs. Its downtime will be about {} s, plus its own stop and start.\n\
             If it does not work as before then, the original runs again.\n",
            adoption.expected_downtime().as_secs()
        )
    };
    plan::confirm(&(plan::of_adoption(cluster, &adoption, &ties) + &steps), args.yes)?;
    cluster.serve_here()?;
    cluster.state_version(&args.given.0)?;
    while_showing("storing the definition", || {
        adoption.store_project(&cluster.store(), definition)
    })?;
    // A definition that is too large is refused before anything is stopped.
    cluster.store().encode(definition)?;
    neighbours::fetch(cluster, &ties)?;
    Ok(adoption)
}

fn adopt(
    cluster: &Cluster<'_>,
    args: &Args,
    mut definition: Definition,
    last: Option<&Approval>,
) -> Result<(), Failure> {
    let name = cluster.name;
    let adoption = prepare(cluster, args, &mut definition)?;
    let had_directory = adoption.settings().data().exists();
    let begun = adoption.begin_transfer(&mut definition, &plan::show_copy);
    show_progress("");
    let mut transfer = begun?;
    if !adoption.is_plain() {
        tell(&format!("stopping {name}; if this is interrupted, repeat the command"));
    }
    // A definition is on the mount only together with all its data.
    let mut stop_and_store = || {
        adoption.stop_original()?;
        adoption.complete_transfer(&mut transfer, &definition, &plan::show_copy)?;
        cluster.store().write(&definition)
    };
    let stored = stop_and_store();
    show_progress("");
    let id = stored.inspect_err(|_| resume(&adoption, false))?;
    let approval = cluster.approve(last, Some(&id))?;
    let settings = settings::of_definition(name, &definition, &cluster.config)?;
    let is_transaction = adoption.has_earlier_state();
    let mut outcome = await_start(cluster, &settings, &approval, !adoption.is_plain())?;
    if outcome.is_ok()
        && let Some(why) = block_on(async { Ok(adoption.first_change().await?) })?
    {
        outcome = Err(StartFailure { why, was_ready: true });
    }
    match outcome {
        Ok(()) => {}
        Err(failure) if is_transaction => {
            return Err(take_back(
                cluster,
                &adoption,
                &transfer,
                &approval,
                &failure,
                had_directory,
            ));
        }
        Err(failure) => return Err(not_running(name, &failure.why)),
    }
    print(&plan::of_asides(&adoption))?;
    if report_standbys(cluster)? {
        offer_test(args)?;
    }
    Ok(())
}

fn resume(adoption: &Adoption, was_replaced: bool) {
    match adoption.resume_original(was_replaced) {
        Ok(true) => tell(&format!("{} runs again as it did before", adoption.settings().name)),
        Ok(false) => {}
        Err(error) => tell(&error.to_string()),
    }
}

/// Removes an application that has not worked, and starts the original again. Returns the command's failure.
fn take_back(
    cluster: &Cluster<'_>,
    adoption: &Adoption,
    transfer: &Transfer,
    approval: &Approval,
    failure: &StartFailure,
    had_directory: bool,
) -> Failure {
    let name = cluster.name;
    tell(&format!("{name} does not work as it did before, so it is removed again"));
    let remove = || {
        // The removal ends its guard, which stops it.
        cluster.approve(Some(approval), None)?;
        cluster.wait("the stop", STOP_TIMEOUT, |_, one| one.is_none_or(|it| it.node.is_none()))?;
        remove::await_removal(cluster)?;
        resume(adoption, true);
        let data = adoption.settings().data();
        if failure.was_ready && !had_directory {
            tell(&format!("what it has written meanwhile is in {}", keep_failed(&data)?.display()));
            return Ok(());
        }
        transfer.discard()?;
        if had_directory {
            Ok(())
        } else {
            remove_all(&data).map_err(|error| file_failure("remove", &data, &error))
        }
    };
    if let Err(other) = remove() {
        tell(&format!("cannot take it back: {}", other.message));
    }
    let advice = format!("journalctl --identifier {name} has its log");
    Failure::new(Exit::Unavailable, format!("{name} was not added: {}; {advice}", failure.why))
}

fn offer_test(args: &Args) -> Result<(), Failure> {
    let name = &args.name;
    let is_asked = !args.yes && std::io::stdin().is_terminal();
    if is_asked
        && plan::ask(&format!(
            "It has not run on the standbys yet. Move {name} to each of them and back now?"
        ))?
    {
        return trial::run(&Named {
            name: name.clone(),
            common: Common { target: args.target.clone(), json: false },
        });
    }
    print(&format!("To prove that the standbys can run it: litefs-py app test {name}\n"))
}
