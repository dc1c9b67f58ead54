//! `litefs-py unpack`: extracts the directories and files from a copy of the *tree*, the internal database that stores
//! them.

use std::cell::OnceCell;
use std::path::PathBuf;

use super::backup::source::SourceArgs;
use super::output::print;
use super::progress::while_showing;
use super::{Exit, Failure};
use litefs_py_blocks::{Block, BlockError, BlockStore};
use litefs_py_files::{BlockSource, FileError, unpack};
use litefs_py_node::BLOCKS;
use litefs_py_restore::block_from;

/// The arguments of `litefs-py unpack`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// An exported or restored copy of the database .litefs-files.
    #[arg(value_name = "FILE")]
    tree: PathBuf,
    /// The directory to create.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
    #[command(flatten)]
    source: SourceArgs,
}

/// Returns the reader for the blocks of large files, which are not in the tree. It tries the node on this machine, and
/// then the backup. Neither is opened unless the tree has such files.
fn block_source(source: SourceArgs) -> BlockSource {
    let store = OnceCell::new();
    let backup = OnceCell::new();
    Box::new(move |block: &Block| {
        let open_store = || {
            source
                .node
                .running_or_file_config()
                .ok()
                .map(|config| BlockStore::new(config.data_dir.join(BLOCKS)))
        };
        if let Some(Ok(content)) =
            store.get_or_init(open_store).as_ref().map(|store| store.read_any(block))
        {
            return Ok(content);
        }
        match backup.get_or_init(|| source.open()) {
            Ok(opened) => block_from(&opened.target, block),
            Err(Failure { message, .. }) => {
                Err(BlockError::Backup { block: *block, why: message.clone() })
            }
        }
    })
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let tree = args.tree.display();
    let directory = args.directory.display();
    let unpacked = while_showing(format!("unpacking {tree}"), || {
        unpack(&args.tree, block_source(args.source.clone()), &args.directory)
    });
    let count = unpacked.map_err(|error| match error {
        FileError::Io(error) => {
            Failure::new(Exit::CannotCreate, format!("cannot make {directory}: {error}"))
        }
        FileError::Block(error) => Failure::new(
            Exit::NoInput,
            format!("large files are stored beside {tree}; name a node with --config, or a backup with --from: {error}"),
        ),
        error => {
            Failure::new(Exit::Data, format!("{tree} is not a usable copy of .litefs-files: {error}"))
        }
    })?;
    print(&format!(
        "{count} files and directories in {directory}; databases are empty files there, and are restored by their names\n"
    ))
}
