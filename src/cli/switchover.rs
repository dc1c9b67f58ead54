//! `litefs-py switchover`: hands leadership over to another node.

use super::output::{json, print};
use super::target::NodeArgs;
use super::{Failure, block_on};
use litefs_py_api::requests::{Json, SwitchOver, SwitchoverBody, Timeout};
use litefs_py_base::engine::Switchover;

/// The arguments of `litefs-py switchover`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: NodeArgs,
    /// The node that should become the leader. By default, it is the one that is most up to date.
    #[arg(long, value_name = "NAME")]
    to: Option<String>,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    print(&block_on(ask(args))?)
}

pub async fn ask(args: &Args) -> Result<String, Failure> {
    let body = Json(SwitchoverBody { to: args.to.clone() });
    let done = args.target.send(&SwitchOver { timeout: Timeout::DEFAULT, body }).await?;
    if args.json {
        return json(&done);
    }
    Ok(match done {
        Switchover::Done { leader } => format!("{leader} leads now\n"),
        Switchover::Accepted { to } => {
            format!("{to} was asked to lead; litefs-py status shows when it does\n")
        }
    })
}
