//! `litefs-py app update`: makes a new definition (options, files and images) of an application, and deploys it.

use super::{add, local_node, plan};
use crate::Failure;
use crate::output::print;
use litefs_py_applications::start::{await_standbys, confirm_release};
use litefs_py_applications::update::{Attempt, Update, UpdateRequest};
use litefs_py_applications::{AppContext, Deployed};

/// The arguments of `litefs-py app update`.
#[derive(Debug, clap::Args)]
#[group(skip)]
pub struct Args {
    #[command(flatten)]
    common: add::Args,
    /// Pull the newest images of the Compose project first. Images that were taken back or rolled back are skipped.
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

/// Plans the update and carries it out. The planning is repeated after the user has answered its open questions.
pub fn run(args: &Args) -> Result<(), Failure> {
    let Args { common, pull, unset, force, as_started } = args;
    let cluster = local_node::open_as_root(&common.target, &common.name)?;
    let attempt = Attempt::begin(&cluster);
    let mut request = UpdateRequest {
        common: common.request(),
        pull: *pull,
        unset: unset.clone(),
        force: *force,
        adopts_started_containers: *as_started,
    };
    loop {
        let error = match Update::plan(&cluster, &request) {
            Ok(update) => return carry_out(common, &cluster, &update, attempt),
            Err(error) => error,
        };
        plan::ask_about_paths(error, &mut request.common.given, common.yes)?;
    }
}

fn carry_out(
    common: &add::Args,
    cluster: &AppContext<'_>,
    update: &Update<'_>,
    attempt: Attempt,
) -> Result<(), Failure> {
    match update.stored() {
        Some(stored) => common.confirm_stored(stored)?,
        None => plan::confirm(&update.describe()?, common.yes)?,
    }
    let deployed = update.run()?;
    attempt.succeed();
    report(cluster, &deployed)?;
    print(&update.describe_originals())
}

/// Prints what an update or a rollback has done, and waits until the new release has worked for some seconds.
pub fn report(cluster: &AppContext<'_>, deployed: &Deployed) -> Result<(), Failure> {
    let name = cluster.app_name;
    match deployed {
        Deployed::Nothing { why } => print(&format!("{why}\n")),
        Deployed::Stopped => print(&format!(
            "{name} is stopped, and stays so; litefs-py app start {name} starts it\n"
        )),
        Deployed::Rolled { release } => {
            print(&format!("release {release} of {name} has replaced all instances\n"))?;
            print(&await_standbys(cluster)?.text)
        }
        Deployed::Passed { release } => {
            print(&format!(
                "release {release} of {name} has passed its first check, and serves clients\n"
            ))?;
            print(&confirm_release(cluster, *release)?.text)
        }
    }
}
