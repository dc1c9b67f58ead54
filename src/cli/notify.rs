//! `litefs-py notify`: tests the messages that tell a person of problems.

use super::output::{json, or_dash, print, table};
use super::target::NodeArgs;
use super::{Exit, Failure};
use litefs_py_api::requests::TestNotify;
use litefs_py_base::console::TestDelivery;

/// The arguments of `litefs-py notify`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Have every node send a test message to each receiver, and call the heartbeat's URL. The exit code is 69 if one of
    /// them fails.
    Test {
        #[command(flatten)]
        target: NodeArgs,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

pub fn run(
    Args { command: Command::Test { target, json: as_json } }: &Args,
) -> Result<(), Failure> {
    let deliveries = target.send_blocking(&TestNotify {})?;
    let row = |TestDelivery { node, receiver, failure, is_command }: &TestDelivery| {
        let success = if *is_command { "handed over; see whether it arrives" } else { "sent" };
        [node.clone(), or_dash(receiver.as_ref()), failure.as_deref().unwrap_or(success).to_owned()]
    };
    let rows: Vec<_> = deliveries.iter().map(row).collect();
    print(&if *as_json {
        json(&deliveries)?
    } else {
        table(["NODE", "RECEIVER", "OUTCOME"], &rows)
    })?;
    let failed = deliveries.iter().filter(|one| one.failure.is_some()).count();
    let message = if deliveries.iter().all(|one| one.receiver.is_none()) {
        "nobody would be told of a problem; name a receiver with litefs-py config set notify URL"
            .to_owned()
    } else if failed > 0 {
        format!("{failed} of {} tests have failed", deliveries.len())
    } else {
        return Ok(());
    };
    Err(Failure::new(Exit::Unavailable, message))
}
