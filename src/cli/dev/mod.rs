//! `litefs-py dev`: a cluster of several nodes on this machine, each a process of its own.
//!
//! Promises:
//! - `DIR/ready.json` exists only while all nodes serve.
//! - Ctrl-C, SIGTERM and a closed terminal stop all nodes and leave no process and no mount. If this process is
//!   killed, its nodes are killed with it.
//! - A node that ends is not restarted, except by `litefs-py dev --dir DIR restart NAME`.
//! - A second start in the same folder continues with its data. Two at the same time are refused.

use std::path::PathBuf;
use std::time::Duration;

use super::arguments::duration;
use super::{Failure, block_on, output};
use crate::core::config::EngineKind;

mod control;
mod files;
mod layout;
mod messages;
pub mod mounts;
mod ready;
mod supervisor;

pub use layout::{Layout, Node};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = false)]
pub struct Args {
    /// Folder of the cluster; made at the first start, kept for later ones.
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// How many nodes a new cluster has (default: 3).
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    /// Which engine a new cluster has.
    #[arg(long, value_parser = engine, default_value = "embedded")]
    engine: EngineKind,
    /// Let the mounts of a new cluster take databases only, in one folder.
    #[arg(long)]
    flat: bool,
    /// How long the nodes may take until they serve: a duration such as 60s.
    #[arg(long, default_value = "60s", value_parser = duration)]
    timeout: Duration,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Start a node again, of the cluster that runs in the folder.
    Restart {
        /// The node, such as n1.
        name: String,
    },
}

fn engine(text: &str) -> Result<EngineKind, String> {
    match text {
        "embedded" => Ok(EngineKind::Embedded),
        "litefs" => Ok(EngineKind::Litefs),
        _ => Err("the engines are: embedded, litefs".to_owned()),
    }
}

pub fn run(args: &Args) -> Result<(), Failure> {
    // On the main thread: the nodes die with the thread that started them.
    block_on(async {
        match &args.command {
            None => {
                let layout = Layout::prepare(&args.dir, args.nodes, args.engine, !args.flat)?;
                supervisor::run(&layout, args.timeout).await
            }
            Some(Command::Restart { name }) => {
                let layout = Layout::open(&args.dir)?;
                let pid = control::ask_restart(&layout, name).await?;
                output::print(&format!("{name} serves again, as process {pid}\n"))
            }
        }
    })
}
