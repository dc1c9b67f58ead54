//! `litefs-py convert`: converts a stopped node's data from one engine to the other. The original is kept.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use super::config_file::load_config;
use super::import::{tell_of_cut, unusable};
use super::output::{json, print, size, table, tell};
use super::progress::while_showing;
use super::target::ConfigFile;
use super::{Exit, Failure};
use litefs_py_config::{Config, EngineKind};
use litefs_py_node::{Conversion, ConvertError, Converted, DataDirectoryError, Part, convert};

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
    let is_new = config.engine == to;
    let from = directory("--from", args.from.as_deref(), !is_new, &config, &file)?;
    let into = directory("--into", args.into.as_deref(), is_new, &config, &file)?;
    let check = !args.no_quick_check;
    let conversion = Conversion { to, from, into, config: &config, check };
    let converted = while_showing("converting the databases", || convert(&conversion))
        .map_err(|error| failure(&error))?;
    converted.databases.iter().filter(|one| one.cut).for_each(|one| tell_of_cut(&one.name));
    if to == EngineKind::Litefs {
        tell(
            "LiteFS holds only databases, so directories and ordinary files stay in the old data directory",
        );
    }
    print(&if args.json { json(&converted)? } else { shown(to, &converted) })
}

/// Returns the directory given on the command line, or else the data directory of the configured engine.
fn directory(
    option: &str,
    said: Option<&Path>,
    configured: bool,
    config: &Config,
    file: &Path,
) -> Result<PathBuf, Failure> {
    match (said, configured) {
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
        ConvertError::Database(error) => return unusable(error),
        ConvertError::Impossible => Exit::Software,
        ConvertError::Io { .. }
        | ConvertError::Store(_)
        | ConvertError::Raft(_)
        | ConvertError::DataDirectory(_) => Exit::Io,
    };
    Failure::new(exit, error.to_string())
}

fn shown(to: EngineKind, converted: &Converted) -> String {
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
    let head = ["DATABASE", "POSITION", ">PAGES", ">SIZE", "BEFORE", "AFTER"];
    let from = converted.from.display();
    let into = converted.into.display();
    let key = match to {
        EngineKind::Embedded => "data_dir",
        EngineKind::Litefs => "litefs.data_dir",
    };
    let next = match converted.part {
        Some(Part::Founder) => {
            "The cluster begins with this node's data: start it first, or with the others.\n"
        }
        Some(Part::Newcomer) => {
            "The node takes the databases of the node with bootstrap: true, and keeps the pages that are the same.\n"
        }
        None => "",
    };
    format!(
        "{}{from} is unchanged. To continue, set engine: {to} and {key}: {into} in the configuration.\n{next}",
        table(head, &rows)
    )
}
