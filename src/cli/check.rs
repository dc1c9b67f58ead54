//! `litefs-py check`: compares the copies of a database on all nodes, byte by byte, while it is used.

use std::time::{Duration, Instant};

use super::arguments::database_name;
use super::client::Client;
use super::output::{json, print, show_progress, table, tell};
use super::target::Target;
use super::{Exit, Failure, block_on};
use litefs_py_base::DatabaseName;
use litefs_py_base::engine::{CheckedDatabase, Copy, DatabaseStatus, MemberStatus};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// The databases to check. By default, all are checked.
    #[arg(value_name = "NAME", value_parser = database_name)]
    names: Vec<DatabaseName>,
    #[command(flatten)]
    target: Target,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let checked = block_on(check_all(args))?;
    print(&if args.json { json(&checked)? } else { shown(&checked) })?;
    outcome(&checked)
}

/// How long a member that is being restarted may take to connect.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

async fn check_all(args: &Args) -> Result<Vec<CheckedDatabase>, Failure> {
    let client = args.target.client().await?;
    let mut names = args.names.clone();
    if names.is_empty() {
        let all: Vec<DatabaseStatus> = client.get("/databases?tree=true").await?;
        names = all.into_iter().map(|database| database.name).collect();
    }
    let away = unreachable_members(&client).await?;
    if !away.is_empty() {
        let away = away.join(", ");
        tell(&format!("litefs-py: these nodes cannot be reached, and will not be read: {away}"));
    }
    let mut checked = Vec::new();
    for (done, name) in names.iter().enumerate() {
        show_progress(&format!("reading {name} on every node, {} of {}", done + 1, names.len()));
        let body = serde_json::json!({ "database": name });
        let answer = client.post("/check?timeout=60s", Some(&body)).await;
        show_progress("");
        checked.push(answer?);
    }
    Ok(checked)
}

/// The members that the node cannot reach.
async fn unreachable_members(client: &Client) -> Result<Vec<String>, Failure> {
    let begun = Instant::now();
    loop {
        let members: Vec<MemberStatus> = client.get("/members").await?;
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

pub fn shown(checked: &[CheckedDatabase]) -> String {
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

/// The exit code: 70 if a copy is damaged or differs, 75 if one could not be read.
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
        some => {
            let why = format!("{some} databases were not read on every node; try again");
            Err(Failure::new(Exit::TryAgain, why))
        }
    }
}
