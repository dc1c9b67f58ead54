//! The program `litefs-py`, which replicates SQLite databases and files over Raft behind a FUSE mount, and fails
//! applications over between machines. This crate is its command line.
//!
//! [`Command`] lists the subcommands, whose doc comments are the help text, and [`Cli::run`] dispatches each to its
//! module. `node` is the daemon itself. Most others are clients of a running node's HTTP API, which [`target`] finds:
//! through the Unix socket that the node's configuration names, or at a URL. The hidden subcommands are run by systemd
//! units, by packages, or by this program as its own helper processes.
//!
//! Every subcommand returns a [`Failure`], whose message says what failed, on what, and what to do, and whose exit code
//! is one of sysexits(3). [`output`], [`progress`] and [`views`] format what is printed.
//!
//! In the help texts, a *guard* is the process that supervises an application on one machine, and a *grant* is that
//! machine's right to run it. The *tree* is the internal database that stores directories and ordinary files.
#![forbid(unsafe_code)]

mod app;
mod backup;
mod barrier;
mod can_stop;
mod check;
mod config;
mod config_file;
mod convert;
mod databases;
mod dev;
mod diverged;
mod doctor;
mod engine;
mod export;
mod failure;
mod files;
mod help;
mod history;
mod import;
mod join;
mod litefs_guard;
mod logging;
mod login;
mod manual;
mod member;
mod mount_path;
mod native;
mod node;
mod notify;
mod output;
mod progress;
mod recover;
mod run;
mod runtime;
mod screen;
mod seed;
mod serve;
mod status;
mod supervision;
mod switchover;
mod target;
mod token;
mod top;
mod unmount;
mod unpack;
mod upgrade;
mod views;
mod watch;
mod witness;

#[cfg(test)]
mod tests;

use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

use config_file::CONFIG_PATH;
use failure::file_failure;
use failure::{Exit, Failure};
use runtime::block_on;

/// Keeps a SQLite application running when a machine fails.
#[derive(Debug, Parser)]
#[command(name = "litefs-py", version = env!("LITEFS_PY_VERSION"), propagate_version = true)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run this machine's node, until SIGTERM or Ctrl-C.
    Node(node::Args),
    /// Run a witness, which lets either of two nodes work alone.
    Witness(witness::Args),
    /// Set up the first node of a new cluster.
    Init(join::InitArgs),
    /// Set up a node that joins an existing cluster with a token.
    Join(join::JoinArgs),
    /// Make a seed, from which blank machines form a cluster.
    Seed(seed::Args),
    /// Form a cluster with peers, and run a node and an application.
    Serve(serve::Args),
    /// Set up this machine from a seed, and let the other machines in. This is what litefs-py-seed.service does.
    #[command(hide = true)]
    ApplySeed(seed::ApplyArgs),
    /// Upgrade this machine's system, one machine at a time.
    Upgrade(upgrade::Args),
    /// Create, list and revoke the tokens that let nodes join.
    Token(token::Args),
    /// List, add and remove the members and the witness.
    Member(member::Args),
    /// Continue from one stopped node after the quorum is lost for good.
    Recover(recover::Args),
    /// Replace the cluster's certificate authority.
    Ca(token::CaArgs),
    /// Run a whole cluster on this machine, to try things out.
    Dev(dev::Args),
    /// Run an application's guard by hand, instead of `app add`.
    Run(Box<run::Args>),
    /// Add, watch, move and remove applications that fail over.
    App(Box<app::Args>),
    /// Kill the containers or units that an application's guard has left on this machine.
    #[command(hide = true)]
    Cleanup(run::helpers::CleanupArgs),
    /// Show the members, the applications and whether all is safe.
    Status(status::Args),
    /// Watch the cluster and its busiest databases on a full screen.
    Top(top::Args),
    /// Print a link that logs you in to the cluster's web page.
    Login(login::Args),
    /// List the databases with their positions.
    Databases(databases::Args),
    /// Show past problems, leaders, failovers, releases and restores.
    History(history::Args),
    /// Test the messages that tell you of problems.
    Notify(notify::Args),
    /// Make another node the leader, without failing a transaction.
    Switchover(switchover::Args),
    /// Wait until this node shows all that was committed so far.
    Barrier(barrier::Args),
    /// Compare a database's copies on all nodes while it is in use.
    Check(check::Args),
    /// Import an SQLite file as a database, on all nodes.
    Import(import::Args),
    /// Export a database to an SQLite file while it is in use.
    Export(export::Args),
    /// Show, update, list and test the backup.
    Backup(backup::commands::Args),
    /// Restore a database, a file or a directory from the backup.
    Restore(backup::restore::Args),
    /// Extract the files from an exported or restored tree.
    Unpack(unpack::Args),
    /// Upgrade the storage format of directories and ordinary files.
    Files(files::Args),
    /// Copy a stopped node's data into the other engine's format.
    Convert(convert::Args),
    /// List, export and remove data that a node has set aside.
    Diverged(diverged::Args),
    /// Check this machine for problems, and say how to solve them.
    Doctor(doctor::Args),
    /// Force the unmount after a daemon was killed or has hung.
    Unmount(unmount::Args),
    /// Print the path of the library for reads at native speed.
    Native(native::Args),
    /// Check the configuration, or change a running node's settings.
    Config(config::Args),
    /// Print the description of the HTTP API, as OpenAPI 3.1.
    #[expect(clippy::doc_markdown, reason = "it is a help text")]
    Openapi,
    /// Print the completion script for a shell.
    Completions(manual::CompletionsArgs),
    /// Write the manual pages into a directory.
    #[command(hide = true)]
    Man(manual::ManArgs),
    /// Runs a node, LiteFS or an application, so that it dies with its parent.
    #[command(name = "dev-child", hide = true)]
    DevChild(supervision::ChildArgs),
    /// Runs LiteFS for the daemon, and ends it when the daemon is silent.
    #[command(name = "litefs-guard", hide = true)]
    LitefsGuard(litefs_guard::Args),
    /// Makes the daemon's calls that may wait for its own mount.
    #[command(hide = true)]
    MountHelper,
    /// Runs an application for `run`, and kills it when the grant runs out.
    #[command(hide = true)]
    RunWatchdog(run::helpers::WatchdogArgs),
    /// Runs one command of `app exec` inside an application.
    #[command(hide = true)]
    RunExec(run::helpers::ExecArgs),
    /// Tells systemd whether a service of `run --unit` may start.
    #[command(hide = true)]
    RunPermit(run::helpers::PermitArgs),
}

impl Cli {
    /// Returns the definition of the command line, with the groups and examples of its help.
    fn described() -> clap::Command {
        help::with_groups_and_examples(Self::command())
    }

    /// Runs the subcommand.
    fn run(self) -> Result<(), Failure> {
        match self.command {
            // With `--restart`, this process only supervises the daemon, which it starts as a child.
            Command::Node(args) if args.restart => supervision::run(&args.config.path()?),
            Command::Node(args) => {
                node::run(&args, |config| litefs_py_node::run(config, logging::set_level))
            }
            Command::Witness(args) => witness::run(&args),
            Command::Init(args) => join::init(&args),
            Command::Join(args) => join::join(&args),
            Command::Seed(args) => seed::run(&args),
            Command::Serve(args) => serve::run(&args),
            Command::ApplySeed(args) => seed::apply(&args),
            Command::Upgrade(args) => upgrade::run(&args),
            Command::Token(args) => token::run(&args),
            Command::Member(args) => member::run(&args),
            Command::Recover(args) => recover::run(&args),
            Command::Ca(args) => token::run_ca(&args),
            Command::Unpack(args) => unpack::run(&args),
            Command::Files(args) => files::run(&args),
            Command::Native(args) => native::run(&args),
            Command::Dev(args) => dev::run(&args),
            Command::Run(args) => run::run(&args),
            Command::RunWatchdog(args) => run::helpers::run_watchdog(&args),
            Command::RunExec(args) => run::helpers::run_exec(&args),
            Command::RunPermit(args) => run::helpers::run_permit(&args),
            Command::Cleanup(args) => run::helpers::clean_up(&args),
            Command::App(args) => app::run(&args),
            Command::Status(args) => status::run(&args),
            Command::Top(args) => top::run(&args),
            Command::Login(args) => login::run(&args),
            Command::Databases(args) => databases::run(&args),
            Command::History(args) => history::run(&args),
            Command::Notify(args) => notify::run(&args),
            Command::Switchover(args) => switchover::run(&args),
            Command::Barrier(args) => barrier::run(&args),
            Command::Check(args) => check::run(&args),
            Command::Import(args) => import::run(&args),
            Command::Export(args) => export::run(&args),
            Command::Backup(args) => backup::commands::run(&args),
            Command::Restore(args) => backup::restore::run(&args),
            Command::Convert(args) => convert::run(&args),
            Command::Diverged(args) => diverged::run(&args),
            Command::Doctor(args) => doctor::run(&args),
            Command::Unmount(args) => unmount::run(&args),
            Command::Config(args) => config::run(&args),
            Command::Openapi => output::print(&output::json(&litefs_py_api::document())?),
            Command::Completions(args) => manual::completions(&args, Self::described()),
            Command::Man(args) => manual::pages(&args, Self::described()),
            // This executes another program, and so returns only with a failure.
            Command::DevChild(args) => Err(supervision::run_child(&args)),
            Command::MountHelper => litefs_py_node::run_mount_helper().map_err(|error| {
                Failure::new(Exit::OsError, format!("the mount's helper has failed: {error}"))
            }),
            Command::LitefsGuard(args) => litefs_guard::run(&args),
        }
    }
}

// The static builds use mimalloc in place of musl's allocator.
#[cfg(target_env = "musl")]
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    let cli = match Cli::described()
        .try_get_matches()
        .and_then(|matches| Cli::from_arg_matches(&matches))
    {
        Ok(cli) => cli,
        // With `--json`, a usage error is also printed as JSON. The first paragraph of clap's text is the problem.
        Err(error) if error.use_stderr() && failure::is_json_wanted() => {
            let text = error.render().to_string();
            let problem =
                text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ");
            let problem = problem.split_whitespace().collect::<Vec<_>>().join(" ");
            let failure = Failure::new(Exit::Usage, format!("{problem}; --help lists the options"));
            failure.print();
            return failure.code();
        }
        Err(answer) => {
            // clap also returns help and the version as errors. They go to standard output, and are a success.
            let is_usage_error = answer.use_stderr();
            // Printing fails only if the terminal is closed.
            let _ = answer.print();
            return if is_usage_error {
                ExitCode::from(Exit::Usage as u8)
            } else {
                ExitCode::SUCCESS
            };
        }
    };
    match cli.run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => {
            failure.print();
            failure.code()
        }
    }
}
