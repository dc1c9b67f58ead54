//! `litefs-py app remove`: removes the definition of an application from all machines.

use std::path::PathBuf;

use super::{local_node, plan};
use crate::Failure;
use crate::output::print;
use crate::run::application_name;
use crate::target::NodeArgs;
use litefs_py_applications::remove::Removal;

/// The arguments of `litefs-py app remove`.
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
    target: NodeArgs,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let cluster = local_node::open_as_root(&args.target, &args.name)?;
    let removal = Removal::plan(&cluster, args.copy_to.as_deref(), &args.target.config)?;
    if let Some(text) = &removal.text {
        plan::confirm(text, args.yes)?;
    }
    let start_command = removal.stop_and_copy()?;
    let removed = removal.finish().map_err(Failure::from).and_then(|directory| {
        let files = directory.map(|it| format!("; its files stay in {}", it.display()));
        print(&format!("{} is removed{}\n", args.name, files.unwrap_or_default()))
    });
    if let Some(command) = start_command {
        let when = if removed.is_ok() { "" } else { ", once it is removed" };
        print(&format!("To start it on this machine{when}:\n  {command}\n"))?;
    }
    removed
}
