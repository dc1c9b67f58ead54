//! `litefs-py files upgrade`: converts the storage of ordinary files to format 3, and waits until that is done.
//!
//! Files are stored in an internal database, the *tree*. In format 3, the content of large files is in *blocks* beside
//! it.

use std::time::Duration;

use super::Failure;
use super::member::{CommonArgs, ask};
use super::output::{json, print, show_progress};
use litefs_py_api::requests::{Timeout, UpgradeFiles};
use litefs_py_base::members::{FilesUpgrade, Told};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The arguments of `litefs-py files`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Wait until the large files of an old tree are in blocks, and rebuild the tree so that it gives free space back.
    /// You can interrupt the command and run it again.
    Upgrade(CommonArgs),
}

pub fn run(Args { command: Command::Upgrade(common) }: &Args) -> Result<(), Failure> {
    loop {
        let answer = ask(common, &UpgradeFiles { timeout: Timeout::DEFAULT })
            .inspect_err(|_| show_progress(""))?;
        let (is_done, text) = match &answer {
            Told::Files { upgrade: FilesUpgrade::Done } => (true, "The files have format 3.".to_owned()),
            Told::Files { upgrade: FilesUpgrade::DoneWithoutRebuild } => (
                true,
                "The files have format 3. The tree is too large to be rebuilt, so it reuses its free space, and does not \
                 give it back to the disk."
                    .to_owned(),
            ),
            Told::Files { upgrade: FilesUpgrade::Packing { files } } => {
                (false, format!("moving large files into blocks; at least {files} are left"))
            }
            Told::Files { upgrade: FilesUpgrade::Expiring } => (false, "waiting for the old copies to expire".to_owned()),
            _ => (false, "rebuilding the tree".to_owned()),
        };
        if is_done {
            show_progress("");
            return print(&if common.json { json(&answer)? } else { text + "\n" });
        }
        show_progress(&text);
        std::thread::sleep(POLL_INTERVAL);
    }
}
