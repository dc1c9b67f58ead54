//! `litefs-py databases`: lists the databases, as this node has applied them.

use super::output::{json, print};
use super::target::NodeArgs;
use super::{Failure, block_on, views};
use litefs_py_api::requests::ListDatabases;

/// The arguments of `litefs-py databases`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    print(&block_on(report(args))?)
}

pub async fn report(args: &Args) -> Result<String, Failure> {
    let databases = args.target.send(&ListDatabases { tree: false, name: None }).await?;
    if args.json {
        return json(&databases);
    }
    Ok(views::databases(&databases))
}
