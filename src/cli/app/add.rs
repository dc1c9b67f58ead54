//! `litefs-py app add`: takes over an application of this machine, as an operation of the cluster. Until the original stops,
//! nothing changes but the copy on the mount. If the application is not what it was afterwards, the original runs again.

use std::io::IsTerminal;
use std::net::SocketAddr;

use super::arguments::{Common, Named};
use super::cluster::Cluster;
use super::settings::{self, Given};
use super::start::{await_running, await_start, await_steadiness, not_running, report_standbys};
use super::{neighbours, original, plan, stored, trial};
use crate::backup::revert;
use crate::operation::{self, Operation, Start};
use crate::output::{print, show_progress, tell};
use crate::progress::{Progress, while_showing};
use crate::run::application_name;
use crate::target::Target;
use crate::{Exit, Failure, block_on, dev};
use litefs_py_base::applications::{ApplicationState, is_within};
use litefs_py_base::approvals::Approval;
use litefs_py_base::releases::{Before, OperationAction as Action, ReleaseKind};
use litefs_py_guard::definition::{Adoption, Definition, SERVICE, Wishes, check_complete};
use litefs_py_guard::{Options, Settings, Workload, check_address, one_line};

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
    pub fn choice(&self) -> stored::Choice<'_> {
        stored::Choice { given: &self.given.0, no_address: self.no_address, yes: self.yes }
    }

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
    check_fit(cluster, &settings)?;
    Ok(settings)
}

/// Fails if an application with these settings does not fit into the cluster.
pub fn check_fit(cluster: &Cluster<'_>, settings: &Settings) -> Result<(), Failure> {
    let refuse =
        |why: String| Err(Failure::new(Exit::Usage, format!("cannot run {}: {why}", cluster.name)));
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
    Ok(())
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
    operation::await_turn(&args.target, name)?;
    original::settle_earlier(&cluster)?;
    let last = cluster.approval()?;
    cluster.barrier()?;
    let mut given = args.given.0.clone();
    given.make_absolute(&cluster.config.mount.path);
    let definition = Definition::new(&cluster.config.node.name, given, args.command.clone());
    if let Some(Approval { definition: Some(id), .. }) = &last {
        let known = cluster.store().read(id)?;
        let is_repeated = args
            .definition
            .as_ref()
            .is_some_and(|id| stored::leads_to(&cluster, &args.choice(), id, &known))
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
        return report_start(&cluster, await_running(&cluster)?);
    }
    if cluster.application()?.is_some() {
        let why = format!(
            "there is an application {name}; stop its guards and run litefs-py app forget {name}, or choose another name"
        );
        return Err(Failure::new(Exit::CannotCreate, why));
    }
    if let Some(id) = &args.definition {
        let (id, definition) = stored::choose(&cluster, &args.choice(), id, None)?;
        let settings = settings::of_definition(name, &definition, &cluster.config)?;
        check_complete(&settings.data())?;
        return launch(&cluster, &id, last.as_ref());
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

fn begin(cluster: &Cluster<'_>, last: Option<&Approval>) -> Result<Operation, Failure> {
    let plan = (ReleaseKind::Add, Some(last.map_or(0, |it| it.revision)));
    Operation::begin((cluster.target, cluster.name), plan, "", revert)
}

/// Adds an application whose definition and data are on the mount already. `last` is its approval so far.
pub fn launch(cluster: &Cluster<'_>, id: &str, last: Option<&Approval>) -> Result<(), Failure> {
    cluster.serve_here()?;
    let operation = begin(cluster, last)?;
    cluster.offer(&operation, (id, &cluster.store().read(id)?), None)?;
    operation.pause()?;
    operation.act(Action::Try)?;
    match await_start(cluster, &operation, None)? {
        Start::Passed | Start::Untested => report_start(cluster, await_running(cluster)?),
        Start::Failed { why } | Start::TakenBack { why } => report_start(cluster, Some(why)),
    }
}

/// For an application that stays added, even with this `failure`.
fn report_start(cluster: &Cluster<'_>, failure: Option<String>) -> Result<(), Failure> {
    match failure {
        Some(why) => Err(not_running(cluster.name, &why)),
        None => report_standbys(cluster).map(drop),
    }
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
    let after_failure = if adoption.holds_clients() && ties.is_empty() {
        "Clients wait for its first passed check. If it does not work as before, the original runs again."
    } else {
        "Its clients cannot be made to wait, so it stays added even if it does not work, and loses nothing that they write."
    };
    let steps = if adoption.is_plain() {
        format!("{name} will run on one machine at a time.\n")
    } else {
        format!(
            "Most of the copy happens while {name} runs. Its downtime will be about {} s, plus its own stop and start.\n\
             {after_failure}\n",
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
    let operation = begin(cluster, last)?;
    let way_back = adoption.way_back(operation.release, last.map_or(0, |it| it.revision));
    let begun = adoption.begin_transfer(&mut definition, &plan::show_copy);
    show_progress("");
    let mut transfer = begun?;
    let stored = adoption
        .has_earlier_state()
        .then(|| way_back.store(&cluster.installation()))
        .transpose()?;
    if !adoption.is_plain() {
        tell(&format!(
            "stopping {name}; if this is interrupted, the cluster finishes the addition or takes it back"
        ));
    }
    let mut switch = || {
        operation.pause()?;
        if stored.is_some() {
            operation.act(Action::Save(Before::Original))?;
        }
        // A definition is on the mount only together with all its data.
        let id = operation.while_writing(|| {
            adoption.stop_original()?;
            adoption.complete_transfer(&mut transfer, &definition, &plan::show_copy)?;
            cluster.store().write(&definition)
        })??;
        cluster.offer(&operation, (&id, &definition), None)?;
        operation.act(Action::Try)
    };
    let switched = switch();
    show_progress("");
    let switched = switched
        .inspect_err(|failure| operation.give_up(Action::Fail { why: one_line(&failure.message) }));
    let start = switched.and_then(|_| await_start(cluster, &operation, Some(&adoption)));
    if let Some(Err(failure)) = stored.map(|stored| original::settle(cluster, stored)) {
        tell(&format!("{}; {SERVICE} goes on with that", failure.message));
    }
    let failure = match start? {
        Start::TakenBack { why } => {
            let advice = format!("journalctl --identifier {name} has its log");
            return Err(Failure::new(
                Exit::Unavailable,
                format!("{name} was not added: {why}; {advice}"),
            ));
        }
        Start::Failed { why } => Some(why),
        Start::Passed | Start::Untested if adoption.is_plain() => await_running(cluster)?,
        Start::Passed | Start::Untested => await_steadiness(cluster)?,
    };
    if let Some(why) = failure {
        return Err(not_running(name, &why));
    }
    print(&plan::of_asides(&adoption))?;
    if report_standbys(cluster)? {
        offer_test(args)?;
    }
    Ok(())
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
