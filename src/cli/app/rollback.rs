//! `litefs-py app rollback`: goes back to an earlier release of an application, with or without the data that it had
//! then.

use super::{local_node, plan, update};
use crate::Failure;
use crate::backup::resolve_at_for_node;
use crate::run::application_name;
use crate::target::NodeArgs;
use litefs_py_applications::rollback::{Destination, RollbackPlan, RollbackRequest};

/// The arguments of `litefs-py app rollback`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
    /// The number of the release, as litefs-py app history shows it. By default, it is the one before the present one.
    #[arg(conflicts_with = "at")]
    release: Option<u64>,
    /// Go back to the release and the data of this time or named restore point, which is written as for litefs-py restore.
    #[arg(long, value_name = "TIME", allow_hyphen_values = true)]
    at: Option<String>,
    /// Take back only the definition, and keep all that was written since.
    #[arg(long)]
    keep_data: bool,
    /// Go back although the program of that release has been replaced at its path. Whatever is there now will run.
    #[arg(long)]
    force: bool,
    /// Do not ask.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    target: NodeArgs,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let cluster = local_node::open_as_root(&args.target, &args.name)?;
    let destination = match (&args.at, args.release) {
        (Some(text), _) => Destination::Time { unix_ms: resolve_at_for_node(text, &args.target)? },
        (None, Some(number)) => Destination::Release(number),
        (None, None) => Destination::Previous,
    };
    let request = RollbackRequest {
        destination,
        keep_data: args.keep_data,
        force: args.force,
        is_unattended: args.yes,
    };
    let rollback = RollbackPlan::plan(&cluster, request)?;
    if let Some(text) = rollback.describe()? {
        plan::confirm(&text, args.yes)?;
    }
    update::report(&cluster, &rollback.run()?)
}
