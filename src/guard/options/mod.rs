//! The options of a *guard*, the process that supervises an application on one machine, as the user has given them.
//!
//! [`Options`] is both a set of command-line arguments and a stored format. The user gives them in one of three ways: to
//! `litefs-py run`, which runs a guard by hand; to `litefs-py app add`, which stores them in the cluster for all
//! machines; or in a *seed*, a file that describes a whole cluster. The type has only what was given, so that an update
//! can change single options. [`values`] converts each value to and from its text, with the serde modules `one`, `many`,
//! `switch` and `write_behind`. [`to_settings`] checks the options and fills in the defaults.
//!
//! The comments on the fields of [`Options`] are the help of the command line.

mod to_settings;
mod values;

pub use to_settings::OptionsError;
pub use values::Endpoint;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::ops::Not;
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::address::AddressSpec;
use super::error::GuardError;
use super::settings::WriteBehind;
use super::systemd::Unit;
use values::{Value, many, one, switch, write_behind};

/// The stored form of [`Options`]: the values of each option that was given, by its long name, such as
/// `"lease": ["4s"]`. A switch has an empty list.
pub type OptionTexts = BTreeMap<String, Vec<String>>;

// The options that say what a guard runs, and how. This is no doc comment, because clap would show that as a command's
// help.
#[derive(Debug, Clone, Default, PartialEq, clap::Args, Serialize, Deserialize)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
#[expect(clippy::struct_excessive_bools, reason = "each is a switch of the command line")]
pub struct Options {
    /// The application's directory on the mount. Without --every-machine, only the machine that runs the application can write
    /// there. By default, it has the application's name.
    #[arg(long, value_name = "DIRECTORY")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub data: Option<PathBuf>,
    /// Run this Docker Compose project instead of a command. Repeat it for further Compose files.
    #[arg(long, value_name = "FILE", group = "payload")]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub compose: Vec<PathBuf>,
    /// Give Compose this file of variables instead of .env. By default, `app add` takes those of the running project.
    #[arg(long, value_name = "FILE")]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub env_file: Vec<PathBuf>,
    /// Run this systemd service instead of a command. Repeat it for the services, timers and sockets that belong to it.
    /// Without --data, the directories in which they keep their data are replicated.
    #[arg(long, value_name = "NAME.service", group = "payload", value_parser = Unit::named)]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub unit: Vec<Unit>,
    /// Run the application on all machines at once, and replace one instance after the other in an update. It has to keep all
    /// its state in SQLite databases and in files.
    #[arg(long)]
    #[serde(with = "switch", skip_serializing_if = "Not::not")]
    pub every_machine: bool,
    /// With --every-machine, run this service of the Compose project only on the active machine. Repeat it for several.
    #[arg(long, value_name = "SERVICE")]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub once: Vec<String>,
    /// With --every-machine, run this shell command once for each release, such as 'python manage.py migrate'. The release
    /// starts only if it exits with 0 within --start-timeout.
    #[arg(long, value_name = "COMMAND")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub release_command: Option<String>,
    /// The service of the Compose project in whose image --release-command runs. A project with one service needs none.
    #[arg(long, value_name = "SERVICE")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub release_service: Option<String>,
    /// Keep this directory, file or Compose volume on the mount, and show it where the application expects it.
    #[arg(long, value_name = "PATH")]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub replicate: Vec<PathBuf>,
    /// Show the application's whole directory at this path, for a service or a command.
    #[arg(long, value_name = "PATH", requires = "data", conflicts_with = "compose")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub data_at: Option<PathBuf>,
    /// Leave this path or Compose volume on each machine, and let a service or a command write there. A failover does not
    /// take it along.
    #[arg(long, value_name = "PATH")]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub local: Vec<PathBuf>,
    /// Run the command as this user, who is given its data. By default, `app add` takes the owner of its data, and `run`
    /// the guard's user.
    #[arg(long, value_name = "USER")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    /// Accept clients here, such as :3000, and forward them to wherever the application runs. For several ports, repeat
    /// --listen and --to, in the same order on all machines.
    #[arg(long, value_name = "ADDRESS", value_parser = Endpoint::parse)]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub listen: Vec<Endpoint>,
    /// Where the application listens on this machine, such as 127.0.0.1:3001.
    #[arg(long, value_name = "ADDRESS", value_parser = Endpoint::parse)]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<Endpoint>,
    /// Tell the application each client's address, with version 1 of the PROXY protocol.
    #[arg(long)]
    #[serde(with = "switch", skip_serializing_if = "Not::not")]
    pub proxy_protocol: bool,
    /// A floating IPv4 or IPv6 address that follows the application, such as 192.168.1.50/24.
    #[arg(long, value_name = "ADDRESS")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub address: Option<AddressSpec>,
    /// The interface for --address. By default, it is the one in that network.
    #[arg(long, value_name = "NAME")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub interface: Option<String>,
    /// The application is healthy while this HTTP or HTTPS URL answers with 2xx, 3xx or 429. It may have a user and a
    /// password. By default, the first --to has to accept connections.
    // It is parsed later, because clap would print a bad value with its password.
    #[arg(long, value_name = "URL")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub health: Option<String>,
    /// The application is healthy while this shell command exits with 0.
    #[arg(long, value_name = "COMMAND", conflicts_with = "health")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub health_command: Option<OsString>,
    /// The pause between two health checks. [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = Duration::parse)]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub health_interval: Option<Duration>,
    /// How long a health check may take. [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = Duration::parse)]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub health_timeout: Option<Duration>,
    /// After this many failed health checks in a row, the application is stopped and moves. [default: 3]
    #[arg(long, value_name = "COUNT", value_parser = u32::parse)]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub health_failures: Option<u32>,
    /// Run the application on this node whenever it is available.
    #[arg(long, value_name = "NODE")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub prefer: Option<String>,
    /// Always run on the same machine as this application, and start after it. Repeat it for several.
    #[arg(long, value_name = "NAME")]
    #[serde(with = "many", skip_serializing_if = "Vec::is_empty")]
    pub with: Vec<String>,
    /// Do not tie an added project to the others that share a Docker network with it.
    #[arg(long)]
    #[serde(with = "switch", skip_serializing_if = "Not::not")]
    pub apart: bool,
    /// The application's version on this machine. A machine with an older version than the last one does not take over.
    /// For an added service or command, state it on each machine with `app update`.
    #[arg(long, value_name = "VERSION")]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub app_version: Option<String>,
    /// Without a quorum, keep the application running, although it cannot write. By default, it is killed.
    #[arg(long)]
    #[serde(with = "switch", skip_serializing_if = "Not::not")]
    pub keep_running: bool,
    /// Let changes of files return before a quorum has them, and with =all also the commits that the application does not
    /// sync. The loss of the machine can then lose the last 100 ms of changes, but none that was synced, or that a client of
    /// --listen has heard of.
    #[arg(long, value_name = "WHAT", num_args = 0..=1, require_equals = true, default_missing_value = "files")]
    #[serde(with = "write_behind", skip_serializing_if = "Option::is_none")]
    pub write_behind: Option<WriteBehind>,
    /// How long the application may run without an answer from the cluster. A failover takes a little longer than this.
    /// [default: 4s]
    #[arg(long, value_name = "DURATION", value_parser = Duration::parse)]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub lease: Option<Duration>,
    /// How long the application may take to become healthy. An added service keeps what its unit allows. [default: 2m]
    #[arg(long, value_name = "DURATION", value_parser = Duration::parse)]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub start_timeout: Option<Duration>,
    /// How long the application may take to exit after SIGTERM, before it is killed. An added service keeps what its
    /// unit allows. [default: 10s]
    #[arg(long, value_name = "DURATION", value_parser = Duration::parse)]
    #[serde(with = "one", skip_serializing_if = "Option::is_none")]
    pub stop_timeout: Option<Duration>,
}

/// How many values an option takes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arity {
    /// It takes none.
    Switch,
    /// A switch that may have a value.
    Optional,
    One,
    /// It can be repeated.
    Many,
}

impl Options {
    /// The options that only `litefs-py run` takes.
    pub const ONLY_FOR_RUN: [&str; 1] = ["data-at"];

    /// The options that only an application of `litefs-py app add` takes, because only that is updated in releases.
    pub const ONLY_FOR_ADDED: [&str; 2] = ["release-command", "release-service"];

    /// The long names of all options, each with the number of values that it takes.
    pub fn arities() -> BTreeMap<String, Arity> {
        // The arguments are added to a throwaway command, so that clap can be asked about them.
        let command = <Self as clap::Args>::augment_args(clap::Command::new("run"));
        let describe = |argument: &clap::Arg| {
            let arity = match argument.get_action() {
                clap::ArgAction::SetTrue => Arity::Switch,
                clap::ArgAction::Append => Arity::Many,
                // This is `--write-behind`, whose optional value needs `=`.
                _ if argument.is_require_equals_set() => Arity::Optional,
                _ => Arity::One,
            };
            Some((argument.get_long()?.to_owned(), arity))
        };
        command.get_arguments().filter_map(describe).collect()
    }

    /// Converts the options to their stored form. Fails if a value is not UTF-8.
    pub fn texts(&self) -> Result<OptionTexts, GuardError> {
        let texts = serde_json::to_value(self).and_then(serde_json::from_value);
        texts.map_err(|error| GuardError::Usage(error.to_string()))
    }

    /// Parses the stored form. Fails for an unknown option or a bad value.
    pub fn from_texts(texts: &OptionTexts) -> Result<Self, GuardError> {
        let options = serde_json::to_value(texts).and_then(serde_json::from_value);
        options.map_err(|error| GuardError::Usage(error.to_string()))
    }

    /// The options as words of a command line.
    pub fn words(&self) -> Vec<String> {
        let words_of_option = |(name, values): (String, Vec<String>)| match &values[..] {
            [] => vec![format!("--{name}")],
            values => values.iter().map(|value| format!("--{name}={value}")).collect(),
        };
        self.texts().unwrap_or_default().into_iter().flat_map(words_of_option).collect()
    }

    /// Applies an update: it removes the options that `unset` names, and replaces those that `changes` has. The paths
    /// of `--replicate` and `--local` are added to the earlier ones instead. A path that `changes` names in either list is
    /// dropped from both earlier lists, so an update can move it from one to the other.
    pub fn changed(&self, unset: &[String], changes: &Self) -> Result<Self, GuardError> {
        let mut texts = self.texts()?;
        for name in unset {
            let unknown =
                || GuardError::Usage(format!("--unset {name}: the application has no such option"));
            texts.remove(name.trim_start_matches('-')).ok_or_else(unknown)?;
        }
        let earlier = Self::from_texts(&texts)?;
        texts.extend(changes.texts()?);
        let is_in_changes =
            |path: &&PathBuf| changes.replicate.contains(path) || changes.local.contains(path);
        let merged = |earlier_paths: &[PathBuf], new_paths: &[PathBuf]| {
            earlier_paths
                .iter()
                .filter(|path| !is_in_changes(path))
                .chain(new_paths)
                .cloned()
                .collect()
        };
        Ok(Self {
            replicate: merged(&earlier.replicate, &changes.replicate),
            local: merged(&earlier.local, &changes.local),
            ..Self::from_texts(&texts)?
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    fn typed(words: &[&str]) -> Options {
        let command = Options::augment_args(clap::Command::new("run").no_binary_name(true));
        Options::from_arg_matches(&command.try_get_matches_from(words).unwrap()).unwrap()
    }

    #[test]
    fn only_what_was_typed_is_stored() {
        let mut options = typed(&[
            "--keep-running",
            "--local=media",
            "--local=/a/../b",
            "--compose=/p/c.yml",
            "--data=shop",
        ]);
        options.make_absolute("/litefs".as_ref());
        assert_eq!(
            options.words(),
            [
                "--compose=/p/c.yml",
                "--data=/litefs/shop",
                "--keep-running",
                "--local=media",
                "--local=/b"
            ]
        );
    }

    #[test]
    fn each_option_is_stored_under_its_long_name() {
        for (name, arity) in Options::arities() {
            let text = match name.as_str() {
                "address" => "10.0.0.9/24",
                "listen" | "to" => "[::1]:80",
                "health-failures" => "7",
                "unit" => "a.timer",
                "write-behind" => "all",
                _ => "7s",
            };
            let word = if arity == Arity::Switch {
                format!("--{name}")
            } else {
                format!("--{name}={text}")
            };
            let values = if arity == Arity::Switch { Vec::new() } else { vec![text.to_owned()] };
            assert_eq!(Options::from_texts(&[(name, values)].into()).unwrap().words(), [word]);
        }
    }

    #[test]
    fn a_new_path_is_added_to_the_earlier_ones() {
        let last = typed(&["--replicate=/a", "--replicate=/b", "--prefer=n1", "--to=:81"]);
        let new = last
            .changed(&["prefer".into()], &typed(&["--replicate=/c", "--local=/b", "--listen=80"]));
        assert_eq!(
            new.unwrap().words(),
            ["--listen=:80", "--local=/b", "--replicate=/a", "--replicate=/c", "--to=:81"]
        );
    }
}
