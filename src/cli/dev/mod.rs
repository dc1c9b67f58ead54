//! `litefs-py dev`: runs a whole cluster on this machine, for trying things out and for tests. Each node is a child
//! process.
//!
//! [`layout`] creates the cluster's directory, and [`supervisor`] starts, watches and stops the [`processes`]. `dev kill`
//! and `dev restart` reach the supervisor through the [`control`] socket. [`mounts`] removes the FUSE mounts that killed
//! nodes leave behind.
//!
//! The command promises:
//! - `DIR/ready.json` exists only while all nodes serve.
//! - Ctrl-C, SIGTERM and a closed terminal stop all nodes and leave no process and no mount. If this process is
//!   killed, its nodes are killed with it.
//! - A node that ends is not restarted, except by `litefs-py dev --dir DIR restart NAME`.
//! - Added applications run beside the nodes. When a node ends, its applications are killed, as on a failed machine.
//! - A second start in the same directory continues with its data. Two at the same time are refused.

use std::path::PathBuf;
use std::time::Duration;

use super::{Exit, Failure, block_on, output};
use crate::output::eprint_line;
use control::Request;
use layout::ClusterSpec;
use litefs_py_config::{EngineKind, parse_duration};

mod control;
mod layout;
pub mod mounts;
mod processes;
mod readiness;
mod supervisor;

pub use layout::{Layout, Node, machine_of};

/// The arguments of `litefs-py dev`.
#[derive(Debug, clap::Args)]
#[command(override_usage = "litefs-py dev [OPTIONS] --dir <DIR> [COMMAND]")]
pub struct Args {
    /// The cluster's directory. It is created at the first start, and reused by later ones.
    // A global option, which may follow the subcommand, cannot be required.
    #[arg(long, value_name = "DIR", global = true)]
    dir: Option<PathBuf>,
    /// How many nodes a new cluster has (default: 3, or 2 with a witness).
    #[arg(long, value_name = "NUMBER", value_parser = clap::value_parser!(u8).range(1..=9))]
    nodes: Option<u8>,
    /// Give a new cluster a witness.
    #[arg(long)]
    witness: bool,
    /// The engine of a new cluster.
    #[arg(long, value_parser = engine, default_value = "embedded")]
    engine: EngineKind,
    /// It has no effect, and causes a warning.
    #[arg(long)]
    flat: bool,
    /// How long to wait for the nodes to become ready, such as 60s.
    #[arg(long, default_value = "60s", value_parser = parse_duration)]
    timeout: Duration,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// Kill a node and its applications, as if its machine had failed.
    Kill {
        /// The node, such as n1, or `witness`.
        name: String,
    },
    /// Restart a node of the cluster that is running in the directory.
    Restart {
        /// The node, such as n1, or `witness`.
        name: String,
    },
}

#[derive(Debug, thiserror::Error)]
#[error("the engines are: embedded, litefs")]
struct UnknownEngine;

fn engine(text: &str) -> Result<EngineKind, UnknownEngine> {
    match text {
        "embedded" => Ok(EngineKind::Embedded),
        "litefs" => Ok(EngineKind::Litefs),
        _ => Err(UnknownEngine),
    }
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let Some(dir) = &args.dir else {
        let why = "give the cluster's directory, as in litefs-py dev --dir demo";
        return Err(Failure::new(Exit::Usage, why));
    };
    // This must run on the main thread, because the kernel kills the nodes when the thread that started them ends.
    block_on(async {
        match &args.command {
            None => {
                if args.witness && args.engine != EngineKind::Embedded {
                    return Err(Failure::new(Exit::Usage, "a witness needs --engine embedded"));
                }
                if args.flat {
                    super::join::warn_of_flat();
                }
                let spec = ClusterSpec {
                    nodes: args.nodes,
                    has_witness: args.witness,
                    engine: args.engine,
                };
                let layout = Layout::prepare(dir, spec)?;
                supervisor::run(&layout, args.timeout).await
            }
            Some(Command::Kill { name }) => {
                control::send(&Layout::open(dir)?, &Request::Kill(name.clone())).await?;
                output::print(&format!("{name} is killed\n"))
            }
            Some(Command::Restart { name }) => {
                let pid =
                    control::send(&Layout::open(dir)?, &Request::Restart(name.clone())).await?;
                output::print(&format!("{name} serves again, as process {pid}\n"))
            }
        }
    })
}

/// Prints a message of the running `litefs-py dev` to standard error.
fn print_message(text: &str) {
    eprint_line(&format!("litefs-py dev: {text}"));
}
