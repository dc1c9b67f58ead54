//! `litefs-py barrier`: waits until this node shows everything that was committed before the command.

use std::time::Duration;

use super::output::{json, print};
use super::target::NodeArgs;
use super::{Failure, block_on};
use litefs_py_api::requests::{Barrier, Timeout};
use litefs_py_config::parse_duration;

/// The arguments of `litefs-py barrier`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: NodeArgs,
    /// How long to wait, such as 5s. The maximum is 60s.
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    timeout: Duration,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    print(&block_on(ask(args))?)
}

pub async fn ask(args: &Args) -> Result<String, Failure> {
    let passed = args.target.send(&Barrier { timeout: Timeout(args.timeout) }).await?;
    if args.json {
        return json(&passed);
    }
    Ok(format!("all up to entry {} is visible here\n", passed.index))
}
