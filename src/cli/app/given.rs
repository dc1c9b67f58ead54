//! The options of a definition on the command line.

use clap::{ArgMatches, Args, Command, FromArgMatches};

use litefs_py_guard::Options;

/// The options of `litefs-py run`, with those hidden that a definition cannot have.
#[derive(Debug, Clone)]
pub struct Given(pub Options);

/// These stay known, so that the refusal can say what to use instead.
fn hide_options_of_run(command: Command) -> Command {
    Options::OF_RUN
        .iter()
        .fold(command, |command, name| command.mut_arg(name.replace('-', "_"), |it| it.hide(true)))
}

impl Args for Given {
    fn augment_args(command: Command) -> Command {
        hide_options_of_run(Options::augment_args(command))
    }

    fn augment_args_for_update(command: Command) -> Command {
        hide_options_of_run(Options::augment_args_for_update(command))
    }
}

impl FromArgMatches for Given {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Options::from_arg_matches(matches).map(Self)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        self.0.update_from_arg_matches(matches)
    }
}
