//! `litefs-py convert`: copies a stopped node's data into the format of the other engine. The original is kept.
//!
//! The *engine* is the part that replicates: the built-in one (`embedded`), or LiteFS. Each has its own kind of data
//! directory. The crate `node` does the conversion. This file finds the two directories, prints the checksums before and
//! after, and tells the user which settings to change.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::config_file::load_config;
use super::import::{sqlite_file_failure, warn_of_dropped_transaction};
use super::output::{eprint_line, json, print, size, table};
use super::progress::while_showing;
use super::target::ConfigFile;
use super::{Exit, Failure};
use litefs_py_config::{Config, EngineKind};
use litefs_py_node::{Conversion, ConvertError, Converted, DataDirectoryError, GroupRole, convert};

/// The arguments of `litefs-py convert`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The engine to convert to.
    #[arg(long, value_name = "ENGINE", value_parser = super::engine::parser())]
    to: EngineKind,
    #[command(flatten)]
    config: ConfigFile,
    /// The data directory to read. If the configuration names the old engine, the default is that engine's data
    /// directory.
    #[arg(long, value_name = "DIR")]
    from: Option<PathBuf>,
    /// The data directory to write, which must be empty. If the configuration names the new engine, the default is that
    /// engine's data directory.
    #[arg(long, value_name = "DIR")]
    into: Option<PathBuf>,
    /// Skip SQLite's quick check, which fails on a collation that only the application has. The checksums are still
    /// compared.
    #[arg(long)]
    no_quick_check: bool,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let file = args.config.path()?;
    let config = load_config(&file)?;
    let to = args.to;
    // The configuration names only one engine's directory: the destination if it was switched already, or else the
    // source.
    let is_switched = config.engine == to;
    let from = data_directory("--from", args.from.as_deref(), !is_switched, &config, &file)?;
    let into = data_directory("--into", args.into.as_deref(), is_switched, &config, &file)?;
    let check = !args.no_quick_check;
    let conversion = Conversion { to, from, into, config: &config, check };
    let converted = while_showing("converting the databases", || convert(&conversion))
        .map_err(|error| failure(&error))?;
    for database in converted.databases.iter().filter(|database| database.has_dropped_transaction) {
        warn_of_dropped_transaction(&database.name);
    }
    if to == EngineKind::Litefs {
        eprint_line(
            "LiteFS holds only databases, so directories and ordinary files stay in the old data directory",
        );
    }
    print(&if args.json { json(&converted)? } else { render(to, &converted) })
}

/// Returns the directory that was `given` with `option`, which is `--from` or `--into`.
///
/// `has_default` says that the configuration names the engine of this side of the conversion. Its data directory is then
/// the default. Otherwise the option is required. `file` is the configuration's path, for the message.
fn data_directory(
    option: &str,
    given: Option<&Path>,
    has_default: bool,
    config: &Config,
    file: &Path,
) -> Result<PathBuf, Failure> {
    match (given, has_default) {
        (Some(path), _) => std::path::absolute(path).map_err(|error| {
            Failure::new(Exit::Io, format!("cannot use {}: {error}", path.display()))
        }),
        (None, true) => Ok(match config.engine {
            EngineKind::Embedded => config.data_dir.clone(),
            EngineKind::Litefs => config.litefs_dir(),
        }),
        (None, false) => {
            let engine = config.engine;
            let why = format!(
                "{} has engine: {engine}, and names only the other directory; give this one with {option} DIR",
                file.display()
            );
            Err(Failure::new(Exit::Usage, why))
        }
    }
}

/// Gives the error of a conversion its exit code.
fn failure(error: &ConvertError) -> Failure {
    let exit = match error {
        ConvertError::InUse(_)
        | ConvertError::Changed(_)
        | ConvertError::DataDirectory(DataDirectoryError::InUse(_)) => Exit::TryAgain,
        ConvertError::NotEmpty { .. } => Exit::CannotCreate,
        ConvertError::Nested { .. } => Exit::Usage,
        ConvertError::NoSource { .. } | ConvertError::Nothing(_) => Exit::NoInput,
        ConvertError::Behind { .. } | ConvertError::NotFlat(_) => Exit::Data,
        ConvertError::Io { source, .. } if source.kind() == ErrorKind::PermissionDenied => {
            Exit::NoPermission
        }
        ConvertError::Database(error) => return sqlite_file_failure(error),
        ConvertError::Impossible => Exit::Software,
        ConvertError::Io { .. }
        | ConvertError::Store(_)
        | ConvertError::Raft(_)
        | ConvertError::DataDirectory(_) => Exit::Io,
    };
    Failure::new(exit, error.to_string())
}

/// Formats the converted databases as a table, followed by the user's next steps.
fn render(to: EngineKind, converted: &Converted) -> String {
    let rows: Vec<[String; 6]> = converted
        .databases
        .iter()
        .map(|database| {
            [
                database.name.to_string(),
                database.position.clone(),
                database.pages.to_string(),
                size(database.bytes),
                database.checksum_before.clone(),
                database.checksum_after.clone(),
            ]
        })
        .collect();
    // A leading `>` aligns a column to the right. The last two columns are the checksums.
    let head = ["DATABASE", "POSITION", ">PAGES", ">SIZE", "BEFORE", "AFTER"];
    let from = converted.from.display();
    let into = converted.into.display();
    let key = match to {
        EngineKind::Embedded => "data_dir",
        EngineKind::Litefs => "litefs.data_dir",
    };
    // With the built-in engine, one node founds the new Raft group with its data, and the others join it.
    let next = match converted.role {
        Some(GroupRole::Founder) => {
            "The cluster begins with this node's data: start it first, or with the others.\n"
        }
        Some(GroupRole::Newcomer) => {
            "The node takes the databases of the node with bootstrap: true, and keeps the pages that are the same.\n"
        }
        None => "",
    };
    format!(
        "{}{from} is unchanged. To continue, set engine: {to} and {key}: {into} in the configuration.\n{next}",
        table(head, &rows)
    )
}
