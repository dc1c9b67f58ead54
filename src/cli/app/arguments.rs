//! The arguments that several subcommands of `litefs-py app` share.

use clap::{ArgMatches, Args, Command, FromArgMatches};

use crate::target::NodeArgs;
use crate::{Exit, Failure};
use litefs_py_api::Client;
use litefs_py_api::requests::{Barrier, GetApplication, GetStatus, Timeout};
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_guard::Options;

/// The node to ask, and the output format.
#[derive(Debug, clap::Args)]
pub struct Common {
    #[command(flatten)]
    pub target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

/// The arguments of a subcommand that acts on one application.
#[derive(Debug, clap::Args)]
pub struct AppArgs {
    /// The name of the application.
    pub name: String,
    #[command(flatten)]
    pub common: Common,
}

/// The options that describe an application. They are those of `litefs-py run`, but the help hides the ones that
/// `app add` refuses.
#[derive(Debug, Clone)]
pub struct DefinitionOptions(pub Options);

/// Hides the options that only `litefs-py run` takes. They are still parsed, so that the error can say what to use
/// instead.
fn hide_options_of_run(command: Command) -> Command {
    Options::ONLY_FOR_RUN
        .iter()
        .fold(command, |command, name| command.mut_arg(name.replace('-', "_"), |it| it.hide(true)))
}

impl Args for DefinitionOptions {
    fn augment_args(command: Command) -> Command {
        hide_options_of_run(Options::augment_args(command))
    }

    fn augment_args_for_update(command: Command) -> Command {
        hide_options_of_run(Options::augment_args_for_update(command))
    }
}

impl FromArgMatches for DefinitionOptions {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Options::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}

/// The option `--if-active`, with which the same cron line can stand on every machine and still runs only once.
#[derive(Debug, clap::Args)]
pub struct IfActive {
    /// Succeed without doing anything if another machine is the active one. So the same cron line can stand on every
    /// machine, and runs once.
    #[arg(long)]
    if_active: bool,
}

impl IfActive {
    /// Returns the application's status, or `None` if the option is set and another machine is the active one. With the
    /// option, it is a failure on all machines that there is no active machine, because nobody would do the work.
    pub async fn status(
        &self,
        client: &Client,
        name: &str,
    ) -> Result<Option<ApplicationStatus>, Failure> {
        // A node that is behind would name an earlier machine.
        client.send(&Barrier { timeout: Timeout::DEFAULT }).await?;
        let status = client.send(&GetApplication { name: name.to_owned(), after: None }).await?;
        if !self.if_active {
            return Ok(Some(status));
        }
        let Some(active) = &status.node else {
            let why = format!("{name} is {}, so no machine runs this", status.state.as_str());
            return Err(Failure::new(Exit::Unavailable, why));
        };
        let is_here = *active == client.send(&GetStatus {}).await?.name;
        Ok(is_here.then_some(status))
    }
}
