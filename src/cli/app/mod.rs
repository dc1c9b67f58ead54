//! `litefs-py app`: the subcommands that make an application fail over between the machines, and that manage it
//! afterwards.
//!
//! `app add` stores a *definition* of the application on the mount: its options, files and images. Each machine then
//! runs a *guard*, a process that starts the application while the cluster has chosen that machine. The logic is in the
//! crates `applications` and `guard`, and this directory has the arguments, the questions and the output.
//!
//! - [`add`], [`update`], [`rollback`], [`clone`] and [`remove`] change definitions. They reach the node through
//!   [`local_node`], and ask the user through [`plan`]. [`seeded`] adds applications without a user.
//! - [`control`], [`history`], [`logs`], [`exec`] and [`trial`] operate and inspect applications through the node's API.
//! - [`agent`] and [`guard`] are the daemons that each machine runs. [`child_guards`] replaces systemd for them in a
//!   cluster of `litefs-py dev`.

mod add;
mod agent;
mod arguments;
mod child_guards;
mod clone;
mod control;
mod exec;
mod guard;
mod history;
pub mod local_node;
mod logs;
mod plan;
mod remove;
mod rollback;
pub mod seeded;
mod trial;
mod update;

use super::output::print;
use super::{Failure, block_on};
use arguments::{AppArgs, Common};
use control::Control;

/// The arguments of `litefs-py app`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Make a Compose project, a service or a command fail over with its data, or run on every machine.
    Add(add::Args),
    /// List the applications, and where they run.
    List(Common),
    /// Change the options, the Compose project or the images of an added application on all machines.
    Update(update::Args),
    /// List the releases of an application, with their times, images or commands, and outcomes.
    History(AppArgs),
    /// Go back to an earlier release of an added application, with the data that it had.
    Rollback(rollback::Args),
    /// Run a copy of an added application with its own data, for example to rehearse a migration.
    Clone(clone::Args),
    /// Remove an added application from all machines, or turn it back into a plain installation.
    Remove(remove::Args),
    /// Print the log of an application and its guards, from all machines.
    Logs(logs::Args),
    /// Run a command inside an added application, on its active machine.
    Exec(exec::Args),
    /// Move an application to each standby in turn and back, and check that it works there for some seconds.
    Test(AppArgs),
    /// Run the guards of the added applications on this machine. This is what litefs-py-apps.service does.
    #[command(hide = true)]
    Serve(agent::Args),
    /// Runs the guard of an added application.
    #[command(hide = true)]
    Guard(guard::GuardArgs),
    /// Makes the usual paths of the applications fail, unless they run here. This happens at boot, and after dpkg has run.
    #[command(hide = true)]
    Cover(guard::CoverArgs),
    /// Brings back the data of an operation whose command has died. The node does this.
    #[command(hide = true)]
    Revert(guard::GuardArgs),
    #[command(flatten)]
    Control(Control),
}

pub fn run(args: &Args) -> Result<(), Failure> {
    match &args.action {
        Action::Add(args) => add::run(args),
        Action::List(common) => print(&block_on(control::list(common))?),
        Action::Update(args) => update::run(args),
        Action::History(named) => history::run(named),
        Action::Rollback(args) => rollback::run(args),
        Action::Revert(args) => guard::revert(args),
        Action::Clone(args) => clone::run(args),
        Action::Remove(args) => remove::run(args),
        Action::Logs(args) => logs::run(args),
        Action::Exec(args) => exec::run(args),
        Action::Test(named) => trial::run(named),
        Action::Serve(args) => agent::run(args),
        Action::Guard(args) => guard::run(args),
        Action::Cover(args) => guard::cover(args),
        Action::Control(action) => print(&block_on(control::run(action))?),
    }
}
