//! `litefs-py app clone`: runs a copy of an application beside it, with data of its own.

use super::{local_node, plan};
use crate::Failure;
use crate::backup::{TIME_HELP, resolve_at_for_node};
use crate::output::print;
use crate::run::application_name;
use crate::target::NodeArgs;
use litefs_py_applications::clone::ClonePlan;
use litefs_py_applications::definition::CloneOptions;
use litefs_py_guard::tool::shell_word;

/// The arguments of `litefs-py app clone`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
    /// The name of the clone.
    #[arg(value_parser = application_name)]
    new: String,
    #[arg(long, value_name = "TIME", help = TIME_HELP, allow_hyphen_values = true)]
    at: Option<String>,
    /// Do not ask.
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    target: NodeArgs,
    #[command(flatten)]
    wishes: CloneOptions,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let original = local_node::open_as_root(&args.target, &args.name)?;
    let cluster = local_node::open_as_root(&args.target, &args.new)?;
    let at_ms =
        args.at.as_deref().map(|text| resolve_at_for_node(text, &args.target)).transpose()?;
    let mut clone = ClonePlan::new(&original, &cluster, at_ms, &args.wishes)?;
    plan::confirm(&clone.describe(), args.yes)?;
    let id = clone.copy()?;
    let started = clone.launch(&id).map_err(Failure::from).and_then(|it| print(&it.text));
    print(&format!(
        "To remove it: litefs-py app remove {} && rm -r {}\n",
        args.new,
        shell_word(&clone.data)
    ))?;
    started
}
