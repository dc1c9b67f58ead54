//! The options of a guard as the user has typed them, so that a definition can store them.

use std::ffi::OsString;
use std::path::Path;

use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches};

use crate::run::Options as GuardOptions;
use crate::{Exit, Failure, dev};
use litefs_py_base::config::Config;
use litefs_py_guard::definition::Options;
use litefs_py_guard::{Settings, normalize};

#[derive(Debug, Clone)]
pub struct Given(pub Options);

fn parser() -> Command {
    GuardOptions::augment_args(Command::new("run").no_binary_name(true))
}

/// These stay known, so that the refusal can say what to use instead.
fn hide_options_of_run(command: Command) -> Command {
    command.mut_arg("data_at", |it| it.hide(true)).mut_arg("app_version", |it| it.hide(true))
}

impl Args for Given {
    fn augment_args(command: Command) -> Command {
        hide_options_of_run(GuardOptions::augment_args(command))
    }

    fn augment_args_for_update(command: Command) -> Command {
        hide_options_of_run(GuardOptions::augment_args_for_update(command))
    }
}

impl FromArgMatches for Given {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut options = Options::new();
        for argument in parser().get_arguments() {
            let id = argument.get_id().as_str();
            if matches.value_source(id) == Some(ValueSource::CommandLine) {
                let raw = matches.get_raw(id).filter(|_| argument.get_action().takes_values());
                let values = raw.into_iter().flatten().map(|it| it.to_str().map(str::to_owned));
                let not_text = || clap::Error::new(clap::error::ErrorKind::InvalidUtf8);
                let values = values.collect::<Option<_>>().ok_or_else(not_text)?;
                options.insert(argument.get_long().unwrap_or(id).to_owned(), values);
            }
        }
        Ok(Self(options))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| self.0.extend(given.0))
    }
}

/// Makes the paths independent of the working directory.
pub fn make_absolute(options: &mut Options, mount: &Path) {
    let has_volumes = options.contains_key("compose");
    for (name, values) in options {
        for value in values {
            *value = match name.as_str() {
                "data" => normalize(&GuardOptions::absolute_data(Path::new(value), mount)),
                "compose" => normalize(Path::new(value)),
                "replicate" | "local" => GuardOptions::absolute(Path::new(value), has_volumes),
                _ => continue,
            }
            .display()
            .to_string();
        }
    }
}

pub fn words(options: &Options) -> Vec<String> {
    let words = |(name, values): (&String, &Vec<String>)| match &values[..] {
        [] => vec![format!("--{name}")],
        values => values.iter().map(|value| format!("--{name}={value}")).collect(),
    };
    options.iter().flat_map(words).collect()
}

pub fn parse(name: &str, options: &Options) -> Result<GuardOptions, Failure> {
    let parsed = parser().try_get_matches_from(words(options));
    parsed.and_then(|matches| GuardOptions::from_arg_matches(&matches)).map_err(|error| {
        let text = error.to_string();
        let why: Vec<_> = text.lines().take_while(|line| !line.is_empty()).map(str::trim).collect();
        Failure::new(
            Exit::Usage,
            format!("cannot run {name}: {}", why.join(" ").trim_start_matches("error: ")),
        )
    })
}

/// The settings of a guard with these options.
pub fn settings(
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
    let settings = parse(name, &options)?.settings(name, &command, config)?;
    Ok(Settings { is_defined: true, shares_machine: dev.is_some(), ..settings })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_seed_takes_every_option_of_a_definition() {
        let parser = parser();
        let names = parser.get_arguments().filter_map(|it| Some(it.get_long()?.replace('-', "_")));
        let lacking: Vec<_> =
            names.filter(|it| !litefs_py_seed::APPLICATION_KEYS.contains(&it.as_str())).collect();
        assert_eq!(lacking, ["data_at", "app_version"], "only litefs-py run has these two");
    }

    #[test]
    fn only_what_was_typed_is_stored() {
        let typed = [
            "--keep-running",
            "--local=media",
            "--local=/a/../b",
            "--compose=/p/c.yml",
            "--data=shop",
        ];
        let matches = parser().try_get_matches_from(typed).unwrap();
        let Given(mut options) = Given::from_arg_matches(&matches).unwrap();
        make_absolute(&mut options, "/litefs".as_ref());
        assert_eq!(
            words(&options),
            [
                "--compose=/p/c.yml",
                "--data=/litefs/shop",
                "--keep-running",
                "--local=media",
                "--local=/b"
            ]
        );
    }
}
