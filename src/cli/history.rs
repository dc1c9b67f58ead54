//! `litefs-py history`: shows what has happened in the cluster.

use std::fmt::Write as _;

use super::output::{format_duration, json, print, table, utc};
use super::target::NodeArgs;
use super::{Failure, block_on};
use litefs_py_api::requests::{ListIncidents, ListLeaderChanges};
use litefs_py_base::console::Incident;

/// The arguments of `litefs-py history`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    target: NodeArgs,
    /// Print the changes of the leader as JSON.
    #[arg(long)]
    json: bool,
    /// With --json, print all incidents instead.
    #[arg(long, requires = "json")]
    all: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    print(&block_on(report(args))?)
}

pub async fn report(args: &Args) -> Result<String, Failure> {
    let client = args.target.client().await?;
    if args.json && !args.all {
        return json(&client.send(&ListLeaderChanges {}).await?);
    }
    let incidents = client.send(&ListIncidents {}).await?;
    if args.json {
        return json(&incidents);
    }
    let rows: Vec<_> = incidents.iter().map(row).collect();
    let mut text = table(["SINCE", "LASTED", "SEEN BY", "WHAT"], &rows);
    for Incident { text: what, next_step, .. } in incidents.iter().filter(|one| one.is_open()) {
        if let Some(next_step) = next_step {
            let _ = write!(text, "\n{what}\n  next: {next_step}\n");
        }
    }
    Ok(text)
}

fn row(incident: &Incident) -> [String; 4] {
    let lasted = match incident.until_ms {
        None => "not over".to_owned(),
        Some(_) if incident.is_momentary() => "-".to_owned(),
        Some(until_ms) => format_duration(until_ms.abs_diff(incident.since_ms).div_ceil(1000)),
    };
    // The next step of a momentary event, such as a restore, says how to undo it.
    let what = match &incident.next_step {
        Some(step) if incident.is_momentary() => format!("{}; {step}", incident.text),
        _ => incident.text.clone(),
    };
    [utc(incident.since_ms), lasted, incident.seen_by.clone(), what]
}
