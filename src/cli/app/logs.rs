//! `litefs-py app logs`: prints the log of an application, merged from all machines in the order of time.
//!
//! An application moves between machines, and each keeps only what it has logged itself, in its journal. So the command
//! asks the local node for the log of every member. With `--follow` it keeps a journal cursor for each member, and
//! polls. A member that cannot be read causes one warning, and is tried again in each round.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::output::{eprint_line, utc, write_out};
use crate::run::application_name;
use crate::target::NodeArgs;
use crate::{Exit, Failure, block_on};
use litefs_py_api::requests::{GetApplicationLog, GetStatus};
use litefs_py_api::{Client, ClientError};
use litefs_py_base::applications::{ApplicationLog, LogLine};

const FOLLOW_INTERVAL: Duration = Duration::from_secs(1);
/// The most lines that one request asks for.
const LINES_MAX: u16 = 1000;

/// The arguments of `litefs-py app logs`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The name of the application.
    #[arg(value_parser = application_name)]
    name: String,
    /// Keep printing new lines, also after a failover.
    #[arg(long, short)]
    follow: bool,
    /// How many of the last lines to print.
    #[arg(long, short = 'n', value_name = "COUNT", default_value = "100", value_parser = clap::value_parser!(u16).range(1..=i64::from(LINES_MAX)))]
    lines: u16,
    #[command(flatten)]
    target: NodeArgs,
}

/// How far the log of one machine has been read.
#[derive(Default)]
struct MachineLog {
    /// The position after which the next request continues. It is `None` before the first answer that has one.
    cursor: Option<String>,
    /// Whether the machine keeps a log of this application at all.
    is_kept: bool,
    /// Whether the last request has failed, so that the user has been warned already.
    is_failing: bool,
}

/// Fetches the last `count` lines of one machine. An answer has a limited size, so long lines take several requests.
async fn last_lines(
    client: &Client,
    request: GetApplicationLog,
    count: u16,
) -> Result<ApplicationLog, ClientError> {
    let count = usize::from(count);
    let mut log =
        client.send(&GetApplicationLog { lines: Some(count as u64), ..request.clone() }).await?;
    // Page backwards from the oldest line so far, and put each page in front.
    while let Some(cursor) = log.first_cursor.take()
        && log.lines.len() < count
    {
        let lines = Some((count - log.lines.len()) as u64);
        let earlier = client
            .send(&GetApplicationLog { before: Some(cursor), lines, ..request.clone() })
            .await?;
        log.lines.splice(..0, earlier.lines);
        log.first_cursor = earlier.first_cursor;
    }
    Ok(log)
}

/// Fetches the lines that are new on any machine, and advances the cursors. A machine without a cursor gives its last
/// lines. Returns each line with the name of its machine, in the order of time.
async fn fetch_new_lines(
    client: &Client,
    args: &Args,
    machines: &mut BTreeMap<String, MachineLog>,
) -> Result<Vec<(String, LogLine)>, Failure> {
    let mut all = Vec::new();
    for (node, machine) in machines {
        let request = GetApplicationLog {
            name: args.name.clone(),
            node: Some(node.clone()),
            after: machine.cursor.clone(),
            before: None,
            lines: Some(LINES_MAX.into()),
        };
        let log = match &machine.cursor {
            Some(_) => client.send(&request).await,
            None => last_lines(client, request, args.lines).await,
        };
        match log.map_err(Failure::from) {
            Ok(log) => {
                *machine = MachineLog {
                    cursor: log.cursor.or(machine.cursor.take()),
                    is_kept: log.is_kept,
                    is_failing: false,
                };
                all.extend(log.lines.into_iter().map(|line| (node.clone(), line)));
            }
            // Missing permission or an unknown name will not go away, and so ends the command.
            Err(failure) if matches!(failure.exit, Exit::NoPermission | Exit::NoInput) => {
                return Err(failure);
            }
            Err(_) if machine.is_failing => {}
            Err(failure) => {
                machine.is_failing = true;
                eprint_line(&format!(
                    "warning: the lines of {node} are missing: {}",
                    failure.message
                ));
            }
        }
    }
    all.sort_by_key(|(_, line)| line.time_ms);
    Ok(all)
}

/// Removes the ANSI escape sequences of a line, and replaces the other control characters, except tabs, with spaces.
fn strip_ansi(text: &str) -> String {
    // A sequence begins with `ESC [`, and ends with its first letter.
    let mut parts = text.split("\x1b[");
    let first = parts.next().unwrap_or_default();
    let rest = parts.map(|part| {
        part.split_once(|c: char| c.is_ascii_alphabetic()).map_or("", |(_sequence, after)| after)
    });
    let text: String = std::iter::once(first).chain(rest).collect();
    text.replace(|c: char| c.is_control() && c != '\t', " ")
}

pub fn run(args: &Args) -> Result<(), Failure> {
    block_on(async {
        let client = args.target.client().await?;
        let name = &args.name;
        let status = client.send(&GetStatus {}).await?;
        let mut machines = BTreeMap::new();
        for member in &status.members {
            if !member.reachable {
                eprint_line(&format!(
                    "warning: the lines of {} are missing: it cannot be reached",
                    member.name
                ));
            }
            let machine = MachineLog { is_failing: !member.reachable, ..MachineLog::default() };
            machines.insert(member.name.clone(), machine);
        }
        let mut lines = fetch_new_lines(&client, args, &mut machines).await?;
        if !machines.values().any(|machine| machine.is_kept) {
            let why = if status.applications.iter().any(|application| application.name == *name) {
                format!(
                    "no journal has the log of {name}, because none of its guards is a systemd service"
                )
            } else {
                format!("there is no application {name:?}; litefs-py app list shows them")
            };
            return Err(Failure::new(Exit::NoInput, why));
        }
        // Each machine has given its own last lines. Only the last ones of all are printed.
        lines.drain(..lines.len().saturating_sub(args.lines.into()));
        loop {
            let format_line = |(node, line): &(String, LogLine)| {
                format!("{} {node} {}\n", utc(line.time_ms), strip_ansi(&line.text))
            };
            let is_output_open = write_out(&lines.iter().map(format_line).collect::<String>())?;
            if !is_output_open || !args.follow {
                return Ok(());
            }
            // After a full answer, more lines are probably waiting, so there is no pause.
            if lines.len() < usize::from(LINES_MAX) {
                tokio::time::sleep(FOLLOW_INTERVAL).await;
            }
            lines = fetch_new_lines(&client, args, &mut machines).await?;
        }
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_line_cannot_steer_the_terminal() {
        assert_eq!(super::strip_ansi("\x1b[1;31mred\x1b[0m\tand\x1b]0;x\x07\r"), "red\tand ]0;x  ");
    }
}
