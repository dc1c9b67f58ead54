//! The program `litefs-py`, which parses the command line and runs the subcommand.

use std::io::Write;
use std::process::ExitCode;

use clap::Parser;
use litefs_py::cli::{Cli, Exit};

#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(answer) => {
            // clap also returns help and the version as errors. They go to standard output, and are a success.
            let wrong = answer.use_stderr();
            // Printing fails only if the terminal is closed.
            let _ = answer.print();
            return if wrong { ExitCode::from(Exit::Usage as u8) } else { ExitCode::SUCCESS };
        }
    };
    match cli.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            // If standard error is closed, the exit code still reports the failure.
            let _ = writeln!(std::io::stderr(), "{failure}");
            failure.code()
        }
    }
}
