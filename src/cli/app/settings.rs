//! The options of a definition on the command line, and the settings of its guard.

use std::ffi::OsString;

use clap::{ArgMatches, Args, Command, FromArgMatches};

use crate::{Failure, dev};
use litefs_py_base::config::Config;
use litefs_py_guard::definition::Definition;
use litefs_py_guard::{Mode, Options, Settings};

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

/// The settings of a guard with these options.
pub fn of_options(
    name: &str,
    options: &Options,
    command: &[String],
    config: &Config,
) -> Result<Settings, Failure> {
    let dev = dev::Machine::of(config);
    let (options, command): (Options, Vec<OsString>) = match &dev {
        Some(dev) => {
            (dev.adapt(options)?, command.iter().map(|it| dev.with_own_mount(it).into()).collect())
        }
        None => (options.clone(), command.iter().map(OsString::from).collect()),
    };
    let settings = options.settings(name, &command, config)?;
    Ok(Settings { mode: Mode::Defined, shares_machine: dev.is_some(), ..settings })
}

/// The settings of the guards of a stored definition.
pub fn of_definition(
    name: &str,
    definition: &Definition,
    config: &Config,
) -> Result<Settings, Failure> {
    let mut settings = of_options(name, &definition.options, &definition.command, config)?;
    settings.mode = definition.mode();
    settings.choices.files = definition.observed.iter().flat_map(|it| it.files.clone()).collect();
    Ok(settings)
}
