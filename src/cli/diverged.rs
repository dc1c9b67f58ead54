//! `litefs-py diverged`: lists, exports and deletes the data that a node has set aside.
//!
//! A node never discards data silently. It may have to replace a database, for example because its copy has *diverged*,
//! which means that it has transactions that are not part of the cluster's history. It then first moves the old copy
//! aside, under an id. These subcommands ask the running node for such copies, so that an operator can rescue what is in
//! them and free the space.

use std::path::PathBuf;

use serde::Serialize;

use super::export::{NewFile, download};
use super::output::{format_duration, json, print, size, table};
use super::target::NodeArgs;
use super::{Failure, block_on, mount_path};
use litefs_py_api::requests::{DropDiverged, ExportDiverged, ListDiverged};
use litefs_py_base::DatabaseName;
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::transfer::Diverged;
use litefs_py_store::quick_check;

/// The arguments of `litefs-py diverged`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the data that was set aside.
    List(ListArgs),
    /// Export a database that was set aside to a file.
    Export(ExportArgs),
    /// Permanently delete data that was set aside.
    Drop(DropArgs),
}

#[derive(Debug, clap::Args)]
struct ListArgs {
    #[command(flatten)]
    target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct ExportArgs {
    /// The id that `diverged list` shows.
    #[arg(value_name = "ID")]
    id: String,
    /// The file to write.
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// The database to export, if there are several under this id.
    #[arg(long, value_name = "NAME")]
    database: Option<PathBuf>,
    /// Overwrite an existing file.
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct DropArgs {
    /// The id that `diverged list` shows. All databases under it are deleted.
    #[arg(value_name = "ID")]
    id: String,
    #[command(flatten)]
    target: NodeArgs,
}

/// The result of `diverged export`, as `--json` prints it.
#[derive(Serialize)]
struct Exported {
    id: String,
    file: PathBuf,
    /// Whether SQLite's quick check has found the file intact.
    sound: bool,
    /// The problem that SQLite found.
    why: Option<String>,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    match &args.command {
        Command::List(args) => print(&block_on(list(args))?),
        Command::Export(args) => {
            let database =
                args.database.as_ref().map(|path| mount_path::database(path, &args.target));
            print(&block_on(export(args, database.transpose()?))?)
        }
        Command::Drop(args) => print(&block_on(remove(args))?),
    }
}

async fn list(args: &ListArgs) -> Result<String, Failure> {
    let diverged = args.target.send(&ListDiverged {}).await?;
    if args.json {
        return json(&diverged);
    }
    Ok(render(&diverged, unix_seconds()))
}

/// Formats the entries as a table. `now` is in seconds since 1970.
fn render(diverged: &[Diverged], now: u64) -> String {
    let rows: Vec<_> = diverged
        .iter()
        .map(|entry| {
            let names: Vec<String> = entry
                .databases
                .iter()
                .map(|database| {
                    database.name.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string)
                })
                .collect();
            // `set_aside` is the time at which that happened.
            let ago = format!("{} ago", format_duration(now.saturating_sub(entry.set_aside)));
            let mut why = entry.why.replace('\n', " ");
            if entry.block_bytes > 0 {
                why = format!("{why}; it has {} in blocks of large files", size(entry.block_bytes));
            }
            [entry.id.clone(), names.join(", "), ago, size(entry.bytes), why]
        })
        .collect();
    table(["ID", "DATABASES", "SET ASIDE", ">SIZE", "WHY"], &rows)
}

/// Downloads a database into a file, and checks it. A damaged one is still written, because it may be the only copy.
async fn export(args: &ExportArgs, database: Option<DatabaseName>) -> Result<String, Failure> {
    NewFile::check_name(&args.file, args.force)?;
    let client = args.target.client().await?;
    let request = ExportDiverged { id: args.id.clone(), database };
    let (new_file, _position) = download(&client, &request, &args.file, args.force).await?;
    new_file.finish()?;
    let why = quick_check(&args.file).err().map(|error| error.to_string());
    let id = args.id.clone();
    let file = args.file.clone();
    let exported = Exported { id, file, sound: why.is_none(), why };
    if args.json {
        return json(&exported);
    }
    let file = exported.file.display();
    Ok(match exported.why {
        None => format!("{} in {file}: an intact database\n", args.id),
        Some(why) => format!("{} in {file}: its bytes as they were, DAMAGED: {why}\n", args.id),
    })
}

async fn remove(args: &DropArgs) -> Result<String, Failure> {
    let dropped = args.target.send(&DropDiverged { id: args.id.clone() }).await?;
    Ok(format!("{} is gone: {}\n", dropped.id, size(dropped.bytes)))
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::transfer::DivergedDatabase;

    #[test]
    fn each_entry_is_listed_on_one_line() {
        let name = DatabaseName::new("app.db").ok();
        let database = |name| DivergedDatabase { name, position: None, bytes: 9 };
        let one = Diverged {
            id: "app.db-1-1764300000".to_owned(),
            set_aside: 1_764_300_000,
            why: "damaged:\npage 2".to_owned(),
            bytes: 4096,
            block_bytes: 0,
            databases: vec![database(name), database(None)],
        };
        assert_eq!(
            render(&[one], 1_764_300_090),
            "ID                   DATABASES        SET ASIDE      SIZE  WHY\n\
             app.db-1-1764300000  app.db, unknown  1m 30s ago  4.0 KiB  damaged: page 2\n"
        );
    }
}
