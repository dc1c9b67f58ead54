//! `litefs-py litefs-guard`: the process between the daemon and the LiteFS that it runs. It ends LiteFS when the daemon
//! has been silent for too long.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use super::{Exit, Failure};

/// The arguments of `litefs-py litefs-guard`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// How long the daemon may be silent, in milliseconds.
    #[arg(long)]
    silence_ms: u64,
    /// The file to which the process id is written.
    #[arg(long)]
    pid_file: PathBuf,
    /// The command to run.
    #[arg(required = true, trailing_var_arg = true, allow_hyphen_values = true)]
    command: Vec<OsString>,
}

/// Exits with the exit code of the command.
///
/// # Errors
/// The command cannot be run.
pub fn run(args: &Args) -> Result<(), Failure> {
    let silence = Duration::from_millis(args.silence_ms);
    let code = litefs_py_node::run_litefs_guard(&args.command, &args.pid_file, silence);
    let code = code.map_err(|error| {
        Failure::new(Exit::OsError, format!("cannot run LiteFS under its guard: {error}"))
    })?;
    std::process::exit(code)
}
