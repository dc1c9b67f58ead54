//! `litefs-py unmount`: ends the mount of a daemon that was killed or hangs. systemd runs it whenever the service
//! has ended.

use super::config_file::load_config;
use super::output::print;
use super::target::ConfigFile;
use super::{Exit, Failure};
use litefs_py_config::EngineKind;
use litefs_py_node::{clear_litefs, clear_mount, next_daemon_follows};

/// The arguments of `litefs-py unmount`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    config: ConfigFile,
    /// Leave the mount to the next daemon, if systemd is about to start one.
    #[arg(long)]
    unless_restarted: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = load_config(&args.config.path()?)?;
    if args.unless_restarted
        && config.engine == EngineKind::Embedded
        && next_daemon_follows(&config)
    {
        return print("the mount is left to the next daemon\n");
    }
    let point = config.mount.path;
    let clear = match config.engine {
        EngineKind::Embedded => clear_mount,
        EngineKind::Litefs => clear_litefs,
    };
    let cleared = clear(&point).map_err(|error| Failure::new(Exit::Io, error.to_string()))?;
    let shown = point.display();
    print(&if cleared {
        format!("{shown} is unmounted\n")
    } else {
        format!("nothing of ours is mounted on {shown}\n")
    })
}
