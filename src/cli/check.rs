//! `litefs-py check`: compares the copies of each database on all nodes, byte by byte, while it is in use.
//!
//! The nodes do the reading. This command sends one request for each database, prints a row for each node's copy, and
//! turns the findings into an exit code. A copy is *sound* if it is not damaged, and its *position* is its transaction
//! number and checksum.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use super::output::{eprint_line, json, print, table};
use super::progress::Progress;
use super::target::NodeArgs;
use super::{Exit, Failure, block_on, mount_path};
use litefs_py_api::Client;
use litefs_py_api::requests::{
    CheckBody, CheckDatabase, GetStatus, Json, ListDatabases, ListMembers, Timeout,
};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::{CheckedDatabase, Copy};

/// The arguments of `litefs-py check`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The databases to check, by their paths on the mount. By default, all are checked.
    #[arg(value_name = "NAME")]
    names: Vec<PathBuf>,
    #[command(flatten)]
    target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let names = args.names.iter().map(|path| mount_path::database(path, &args.target));
    let checked = block_on(check_all(args, names.collect::<Result<_, _>>()?))?;
    print(&if args.json { json(&checked)? } else { render(&checked) })?;
    // The nodes also compare their data by themselves, and the status lists the differences. Such a difference may concern
    // a database that this node does not have, and that was therefore not checked above.
    let status = args.target.send_blocking(&GetStatus {})?;
    if let Some(difference) = status.data_differences.first() {
        return Err(Failure::new(Exit::Software, difference.to_string()));
    }
    outcome(&checked)
}

/// How long a member that is being restarted may take to connect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Checks the named databases one after the other. Without names it checks all, including the *tree*, the internal
/// database that stores the ordinary files.
async fn check_all(
    args: &Args,
    mut names: Vec<DatabaseName>,
) -> Result<Vec<CheckedDatabase>, Failure> {
    let client = args.target.client().await?;
    if names.is_empty() {
        let all = client.send(&ListDatabases { tree: true, name: None }).await?;
        names = all.into_iter().map(|database| database.name).collect();
    }
    let away = unreachable_members(&client).await?;
    if !away.is_empty() {
        let away = away.join(", ");
        eprint_line(&format!(
            "litefs-py: these nodes cannot be reached, and will not be read: {away}"
        ));
    }
    let mut checked = Vec::new();
    let progress = Progress::start("reading the databases");
    for (done, name) in names.iter().enumerate() {
        progress.set(format!("reading {name} on every node, {} of {}", done + 1, names.len()));
        let body = Json(CheckBody { database: name.clone() });
        checked.push(client.send(&CheckDatabase { timeout: Timeout::MAX, body }).await?);
    }
    Ok(checked)
}

/// Returns the names of the members that the node cannot reach, after giving them a moment to reconnect.
async fn unreachable_members(client: &Client) -> Result<Vec<String>, Failure> {
    let begun = Instant::now();
    loop {
        let members = client.send(&ListMembers {}).await?;
        let away: Vec<String> = members
            .into_iter()
            .filter(|member| !member.reachable)
            .map(|member| member.name)
            .collect();
        if away.is_empty() || begun.elapsed() > RECONNECT_TIMEOUT {
            return Ok(away);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Formats the findings as a table, with a row for each database and node.
pub fn render(checked: &[CheckedDatabase]) -> String {
    let mut rows = Vec::new();
    for database in checked {
        for (node, copy) in &database.copies {
            let (position, found) = match copy {
                Copy::Sound { position, .. } if database.differs() => {
                    (position.to_string(), "DIFFERS".to_owned())
                }
                Copy::Sound { position, pages, .. } => {
                    (position.to_string(), format!("intact, {pages} pages"))
                }
                Copy::Missing => ("-".to_owned(), "missing".to_owned()),
                Copy::Damaged { why } => ("-".to_owned(), format!("DAMAGED: {why}")),
                Copy::Unread { why } => ("-".to_owned(), format!("not read: {why}")),
            };
            rows.push([database.name.to_string(), node.clone(), position, found]);
        }
    }
    table(["NAME", "NODE", "POSITION", "FOUND"], &rows)
}

/// Fails with the exit code 70 (`Software`) if a copy is damaged or differs, and with 75 (`TryAgain`) if one could not be
/// read.
pub fn outcome(checked: &[CheckedDatabase]) -> Result<(), Failure> {
    let bad: Vec<_> = checked.iter().filter(|database| !database.is_sound()).collect();
    if let Some(first) = bad.first() {
        let why =
            format!("{} of {} databases are not intact: {}", bad.len(), checked.len(), first.name);
        return Err(Failure::new(Exit::Software, why));
    }
    let unread = |database: &&CheckedDatabase| {
        database.copies.values().any(|copy| matches!(copy, Copy::Unread { .. }))
    };
    match checked.iter().filter(unread).count() {
        0 => Ok(()),
        count => {
            let why = format!("{count} databases were not read on every node; try again");
            Err(Failure::new(Exit::TryAgain, why))
        }
    }
}
