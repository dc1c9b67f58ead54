//! `litefs-py unpack`: turns an export or a restore of the tree into a plain folder.

use std::path::PathBuf;

use super::output::print;
use super::{Exit, Failure};
use crate::files::{FileError, unpack};

#[derive(Debug, clap::Args)]
pub struct Args {
    /// An export or a restore of the database .litefs-files.
    #[arg(value_name = "FILE")]
    tree: PathBuf,
    /// The folder to make.
    #[arg(value_name = "FOLDER")]
    folder: PathBuf,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let (tree, folder) = (args.tree.display(), args.folder.display());
    let count = unpack(&args.tree, &args.folder).map_err(|error| match error {
        FileError::Io(error) => {
            Failure::new(Exit::CannotCreate, format!("cannot make {folder}: {error}"))
        }
        error => {
            Failure::new(Exit::Data, format!("{tree} is no usable copy of .litefs-files: {error}"))
        }
    })?;
    print(&format!(
        "{count} files and folders in {folder}; databases are empty files there, and are restored by their names\n"
    ))
}
