//! `litefs-py completions` and `litefs-py man`: the files that packages install beside the program. They are
//! generated from the definition of the command line.

use std::path::{Path, PathBuf};

use clap::Command;
use clap_complete::Shell;

use super::output::print;
use super::{Exit, Failure};

/// The arguments of `litefs-py completions`.
#[derive(Debug, clap::Args)]
pub struct CompletionsArgs {
    /// The shell to generate completions for.
    shell: Shell,
}

/// The arguments of `litefs-py man`.
#[derive(Debug, clap::Args)]
pub struct ManArgs {
    /// The directory to write the pages into. It is created if it is missing.
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

/// Prints the completions of a shell.
pub fn completions(args: &CompletionsArgs, mut program: Command) -> Result<(), Failure> {
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut program, "litefs-py", &mut text);
    print(&String::from_utf8_lossy(&text))
}

/// Writes a page for the program and one for each of its commands: litefs-py.1, litefs-py-status.1, …
pub fn pages(args: &ManArgs, program: Command) -> Result<(), Failure> {
    // The help leaves out the commands that only units and packages run, but those refer to their pages.
    let show = |command: Command| command.hide(false);
    let program = program
        .mut_subcommand("apply-seed", show)
        .mut_subcommand("cleanup", show)
        .mut_subcommand("man", show)
        .mut_subcommand("app", |app| app.mut_subcommand("serve", show));
    write_pages(&args.directory, program).map_err(|error| {
        Failure::new(Exit::Io, format!("cannot write {}: {error}", args.directory.display()))
    })
}

fn write_pages(directory: &Path, program: Command) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    clap_mangen::generate_to(program, directory)
}
