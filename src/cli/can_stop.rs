//! `litefs-py member can-stop`: tells a script whether the cluster can do without a machine.

use std::time::Duration;

use super::output::{eprint_line, json, print};
use super::target::NodeArgs;
use super::{Exit, Failure, block_on};
use crate::progress::StatusLine;
use litefs_py_api::requests::CanStop;
use litefs_py_base::engine::{SafetyProblem, StopCheck};

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The arguments of `litefs-py member can-stop`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The name of the member.
    name: String,
    /// The machine will lose its data, or will not come back.
    #[arg(long)]
    wipe: bool,
    /// Wait until the answer is yes, also for a node that is still starting.
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let check = block_on(final_answer(args))?;
    let name = &args.name;
    let action = if args.wipe { "be wiped" } else { "stop" };
    if args.json {
        print(&json(&check)?)?;
    } else if check.can_stop {
        print(&format!("{name} can {action} now\n"))?;
    }
    if !args.json {
        let is_reason =
            |it: &&SafetyProblem| check.reasons.iter().any(|why| why.contains(&it.text));
        for problem in check.problems.iter().filter(|it| !is_reason(it)) {
            eprint_line(&format!("note: {problem}"));
        }
    }
    if check.can_stop {
        return Ok(());
    }
    let (exit, when) = if check.needs_more_members {
        (
            Exit::Unavailable,
            "while the cluster has fewer than three members, and no witness that votes",
        )
    } else {
        (Exit::TryAgain, "now")
    };
    Err(Failure::new(exit, format!("{name} cannot {action} {when}\n{}", check.reasons.join("\n"))))
}

/// Asks the node once, or with `--wait` until the answer is yes or waiting cannot help.
async fn final_answer(args: &Args) -> Result<StopCheck, Failure> {
    let request = CanStop { name: args.name.clone(), wipe: args.wipe };
    let mut status = StatusLine::default();
    loop {
        let why = match args.target.send(&request).await {
            answer if !args.wait => return answer,
            Ok(check) if !check.can_stop && !check.needs_more_members => check.reasons.join("; "),
            Err(Failure { exit: Exit::Unavailable | Exit::TryAgain, message }) => message,
            answer => return answer,
        };
        status.report(&format!("waiting: {why}"));
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
