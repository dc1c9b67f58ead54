//! Checks the [`Options`] that the user has given, and turns them into the [`Settings`] of a *guard*, the process that
//! supervises an application on this machine.
//!
//! [`Options::settings`] does that when a guard starts or an application is added. It makes paths absolute, resolves
//! addresses, finds the application's directory on the replicated mount, and fills in the defaults. [`Options::check`]
//! makes only the checks that do not need the mount, so that options can be validated on any computer.

use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::Options;
use crate::compose::Invocation;
use crate::error::GuardError;
use crate::health::{HealthSettings, HealthUrl, Probe};
use crate::mode::Mode;
use crate::paths::{is_mounted, resolve};
use crate::places::{Choices, normalize};
use crate::release_command::ReleaseCommand;
use crate::settings::{Settings, Workload};
use crate::systemd::Units;
use litefs_py_base::applications::{
    ApplicationOptions, OptionFault, check_registration, is_valid_name,
};
use litefs_py_config::Config;

// These are the defaults. The help of the options states them too.
const HEALTH_INTERVAL: Duration = Duration::from_secs(10);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(30);
const HEALTH_FAILURES: u32 = 3;
const LEASE: Duration = Duration::from_secs(4);
const START_TIMEOUT: Duration = Duration::from_mins(2);
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Why an application cannot run with its options, whatever the machine.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct OptionsError {
    /// The long names of the options at fault, if there are any.
    pub options: &'static [&'static str],
    pub message: String,
}

/// Resolves the path of `--data`. Returns the real path of the mount, and the application's directory relative to that.
fn locate_on_mount(data: &Path, config: &Config) -> Result<(PathBuf, String), GuardError> {
    let refuse = |why: String| GuardError::Usage(format!("--data {}: {why}", data.display()));
    let shown = config.mount.path.display();
    // `resolve` follows symbolic links as far as the path exists.
    let Some(mount) = resolve(&config.mount.path).filter(|mount| is_mounted(mount)) else {
        return Err(refuse(format!(
            "{shown} is not mounted here; run this on the node's own machine"
        )));
    };
    let real = resolve(data).unwrap_or_default();
    let directory = match real.strip_prefix(&mount) {
        Ok(within) if within != Path::new("") => within,
        _ => return Err(refuse(format!("choose a directory below the mount, {shown}"))),
    };
    if real.ancestors().any(|part| part.exists() && !part.is_dir()) {
        return Err(refuse(
            "this is not a directory; give the directory that holds the application's files".into(),
        ));
    }
    let Some(directory) = directory.to_str() else {
        return Err(refuse("the name is not UTF-8; choose another".into()));
    };
    Ok((mount, directory.to_owned()))
}

impl Options {
    /// Makes the paths independent of the working directory. `mount` is the path of the replicated mount.
    pub fn make_absolute(&mut self, mount: &Path) {
        for path in self.replicate.iter_mut().chain(&mut self.local) {
            // With --compose, a word without a slash is the name of a volume, and stays as it is.
            let is_plain_word = !path.to_string_lossy().contains('/')
                && !path.starts_with(".")
                && !path.starts_with("..");
            let is_volume_name = !self.compose.is_empty() && is_plain_word;
            if !is_volume_name {
                *path = normalize(path);
            }
        }
        for file in self.compose.iter_mut().chain(&mut self.env_file).chain(&mut self.data_at) {
            *file = normalize(file);
        }
        if let Some(data) = self.data.as_mut().filter(|data| data.is_relative()) {
            // A relative --data is relative to the working directory if that leads into the mount. Otherwise it is
            // relative to the mount.
            let leads_into_mount = match (resolve(data), resolve(mount)) {
                (Some(real_data), Some(real_mount)) => real_data.starts_with(real_mount),
                _ => false,
            };
            *data = if leads_into_mount { normalize(data) } else { mount.join(&data) };
        }
    }

    /// These options with their relative paths resolved against `root` instead of the working directory. In `--replicate`
    /// and `--local`, a word without a slash stays, as the name of a volume.
    #[must_use]
    pub fn resolved_against(&self, root: &Path) -> Self {
        let mut options = self.clone();
        let volume_paths = options
            .replicate
            .iter_mut()
            .chain(&mut options.local)
            .filter(|path| path.to_string_lossy().contains('/'));
        for path in options.compose.iter_mut().chain(&mut options.env_file).chain(volume_paths) {
            *path = normalize(&root.join(&path));
        }
        options
    }

    /// The settings for the application `name` on this machine. `command` is its program with the arguments, if it is
    /// neither units nor a project, and `config` is the node's configuration.
    pub fn settings(
        &self,
        name: &str,
        command: &[OsString],
        config: &Config,
    ) -> Result<Settings, GuardError> {
        let mut absolute = self.clone();
        absolute.make_absolute(&config.mount.path);
        let (mount, directory) = locate_on_mount(&absolute.data_path(name, config), config)?;
        let settings = absolute.build_settings(name, command, config, mount, directory);
        settings.map_err(|error| GuardError::Usage(error.message))
    }

    /// Finds the mistakes that do not depend on a machine.
    pub fn check(&self, name: &str, config: &Config) -> Result<(), OptionsError> {
        let mount = &config.mount.path;
        let data = mount.join(self.data_path(name, config));
        let Ok(directory) = data.strip_prefix(mount) else {
            let message = format!("--data has to be below the mount, {}", mount.display());
            return Err(OptionsError { options: &["data"], message });
        };
        // Building the settings makes all further checks, none of which needs the command.
        self.build_settings(name, &[], config, mount.clone(), directory.display().to_string())?;
        Ok(())
    }

    /// The application's directory: that of `--data`, or by default the one on the mount that has its name.
    fn data_path(&self, name: &str, config: &Config) -> PathBuf {
        // An invalid name is replaced here, so that it causes no error about the path. `build_settings` refuses it with a
        // message of its own.
        let default = || config.mount.path.join(if is_valid_name(name) { name } else { "unnamed" });
        self.data.clone().unwrap_or_else(default)
    }

    /// Checks what has to hold between the options. Clap cannot do that, because the command line of an update has only
    /// the options that change.
    fn check_combination(&self, name: &str) -> Result<(), OptionFault> {
        let fault = |options, why| Err(OptionFault::new(options, why));
        // These paths are written into a systemd drop-in, where a line break would begin another setting.
        let has_control = |path: &PathBuf| path.to_string_lossy().contains(char::is_control);
        if self.local.iter().chain(&self.replicate).chain(&self.data_at).any(has_control) {
            let why = "a path has a line break or another control character; rename it";
            return fault(&["local", "replicate", "data-at"], why);
        }
        if !self.listen.is_empty() && self.listen.len() != self.to.len() {
            fault(&["listen", "to"], "give one --to for each --listen")
        } else if self.proxy_protocol && self.to.is_empty() {
            fault(&["proxy-protocol", "to"], "--proxy-protocol needs --to")
        } else if self.interface.is_some() && self.address.is_none() {
            fault(&["interface"], "--interface needs --address")
        } else if self.health.is_some() && self.health_command.is_some() {
            fault(&["health", "health-command"], "give either --health or --health-command")
        } else if !self.env_file.is_empty() && self.compose.is_empty() {
            fault(&["compose", "env-file"], "--env-file needs --compose")
        } else if self.user.is_some() && !(self.compose.is_empty() && self.unit.is_empty()) {
            fault(&["user"], "--user is for a command; a unit or a Compose file names its own")
        } else if self.with.iter().any(|other| other == name || !is_valid_name(other)) {
            fault(&["with"], "--with takes the name of another application")
        } else if [self.health_interval, self.health_timeout].contains(&Some(Duration::ZERO)) {
            let why = "--health-interval and --health-timeout have to be longer than 0s";
            fault(&["health-interval", "health-timeout"], why)
        } else {
            Ok(())
        }
    }

    /// Checks the options that make sense only with `--every-machine`, or only without it.
    fn check_every_machine(&self) -> Result<(), OptionFault> {
        let fault = |options, why| Err(OptionFault::new(options, why));
        let names_service = !self.once.is_empty() || self.release_service.is_some();
        if self.release_service.is_some() && self.release_command.is_none() {
            fault(&["release-service"], "--release-service needs --release-command")
        } else if names_service && self.compose.is_empty() {
            fault(
                &["once", "release-service"],
                "--once and --release-service name services of a Compose project",
            )
        } else if !self.every_machine && (names_service || self.release_command.is_some()) {
            let why = "--once and --release-command need --every-machine; an update removes them with --unset";
            fault(&["once", "release-command"], why)
        } else if !self.every_machine {
            // The remaining checks are for options that conflict with --every-machine.
            Ok(())
        } else if self.write_behind.is_some() {
            let why =
                "--write-behind needs a single writer, and with --every-machine all machines write";
            fault(&["write-behind", "every-machine"], why)
        } else if !self.with.is_empty() {
            let why = "--with keeps applications on one machine, and with --every-machine this one is on all";
            fault(&["with", "every-machine"], why)
        } else if self.keep_running && !self.once.is_empty() {
            let why = "with --keep-running, the services of --once would run twice while a machine is cut off";
            fault(&["keep-running", "once"], why)
        } else {
            Ok(())
        }
    }

    /// What is run: a Compose project, systemd units, or else `command`.
    fn workload(&self, command: &[OsString]) -> Result<Workload, OptionFault> {
        if !self.compose.is_empty() {
            let invocation = Invocation::from_files(self.compose.clone(), self.env_file.clone());
            return Ok(Workload::Compose { invocation, original_file: None });
        }
        if self.unit.is_empty() {
            return Ok(Workload::Command(command.to_vec()));
        }
        let Some(units) = Units::new(self.unit.clone()) else {
            return Err(OptionFault::new(&["unit"], "the first --unit has to be a service"));
        };
        // Without --data, the directories to replicate are derived from the units' own settings.
        Ok(Workload::Units { units, is_derived: self.data.is_none() })
    }

    /// Resolves the addresses of `--listen`, on which the guard accepts clients, and of `--to`, to which it forwards them.
    /// Without a host, the former are on all addresses and the latter on localhost. Fails if the guard would forward a
    /// port to itself.
    fn addresses(&self) -> Result<(Vec<SocketAddr>, Vec<SocketAddr>), OptionFault> {
        let listen =
            self.listen.iter().map(|endpoint| endpoint.resolve(Ipv6Addr::UNSPECIFIED.into()));
        let listen = listen
            .collect::<Result<Vec<_>, _>>()
            .map_err(|why| OptionFault::new(&["listen"], why))?;
        let targets = self.to.iter().map(|endpoint| endpoint.resolve(Ipv4Addr::LOCALHOST.into()));
        let targets =
            targets.collect::<Result<Vec<_>, _>>().map_err(|why| OptionFault::new(&["to"], why))?;
        let is_same_port = |listen: &SocketAddr, target: &SocketAddr| {
            listen.port() == target.port()
                && (listen.ip().is_unspecified() || listen.ip() == target.ip())
        };
        if listen.iter().any(|listen| targets.iter().any(|target| is_same_port(listen, target))) {
            let why =
                "--listen and --to are the same port; let the application listen on another one";
            return Err(OptionFault::new(&["listen", "to"], why));
        }
        Ok((listen, targets))
    }

    /// Checks the options, and builds the settings for an application whose `directory` is relative to `mount`. They
    /// are those of `litefs-py run`. For an application of `litefs-py app add`, the caller then changes fields such as
    /// `mode` and `installation`.
    pub(crate) fn build_settings(
        &self,
        name: &str,
        command: &[OsString],
        config: &Config,
        mount: PathBuf,
        directory: String,
    ) -> Result<Settings, OptionsError> {
        let error = |options, why: &str| OptionsError {
            options,
            message: format!("cannot run {name:?}: {why}"),
        };
        let from_fault = |fault: OptionFault| error(fault.options, fault.why);
        // These options go into the Raft log, and `check_registration` applies the log's limits to them.
        let options = ApplicationOptions {
            directory,
            address: self.address.map(|address| address.ip.to_string()),
            preferred: self.prefer.clone(),
            lease_ms: u64::try_from(self.lease.unwrap_or(LEASE).as_millis()).unwrap_or(u64::MAX),
            proxy_protocol: self.proxy_protocol,
            keep_running: self.keep_running,
        };
        check_registration(name, &options, self.app_version.as_deref()).map_err(from_fault)?;
        self.check_combination(name).map_err(from_fault)?;
        self.check_every_machine().map_err(from_fault)?;
        let probe = match self.health.as_deref().map(str::parse::<HealthUrl>) {
            Some(Ok(url)) => Probe::Url(url),
            Some(Err(bad)) => return Err(error(&["health"], &bad.to_string())),
            None => self.health_command.clone().map_or(Probe::Port, Probe::Command),
        };
        let (listen, to) = self.addresses().map_err(from_fault)?;
        Ok(Settings {
            name: name.to_owned(),
            cluster: config.cluster.clone(),
            node: config.node.name.clone(),
            mount,
            options,
            every_machine: self.every_machine,
            once: self.once.clone(),
            release_command: self
                .release_command
                .clone()
                .map(|text| ReleaseCommand { text, service: self.release_service.clone() }),
            write_behind: self.write_behind,
            version: self.app_version.clone(),
            workload: self.workload(command).map_err(from_fault)?,
            path_choices: Choices {
                replicate: self.replicate.clone(),
                local: self.local.clone(),
                data_at: self.data_at.clone(),
                ..Choices::default()
            },
            user: self.user.clone(),
            partners: self.with.clone(),
            mode: Mode::ByHand,
            installation: None,
            shares_machine: false,
            listen_addresses: listen,
            app_addresses: to,
            floating_address: self.address,
            interface: self.interface.clone(),
            health: HealthSettings {
                probe,
                interval: self.health_interval.unwrap_or(HEALTH_INTERVAL),
                timeout: self.health_timeout.unwrap_or(HEALTH_TIMEOUT),
                failures_max: self.health_failures.unwrap_or(HEALTH_FAILURES),
            },
            start_timeout: self.start_timeout.unwrap_or(START_TIMEOUT),
            stop_timeout: self.stop_timeout.unwrap_or(STOP_TIMEOUT),
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};

    use super::*;

    /// Clap applies no default, because only what was typed is stored. So the help repeats each one.
    #[test]
    fn the_help_names_the_defaults_that_apply() {
        let command = Options::augment_args(clap::Command::new("run").no_binary_name(true));
        let words = command.get_arguments().filter_map(|argument| {
            let help = argument.get_help()?.to_string();
            let (_, default) = help.split_once("[default: ")?;
            Some(format!("--{}={}", argument.get_long()?, default.trim_end_matches(']')))
        });
        let matches = command.clone().try_get_matches_from(words).unwrap();
        let applied = Options {
            health_interval: Some(HEALTH_INTERVAL),
            health_timeout: Some(HEALTH_TIMEOUT),
            health_failures: Some(HEALTH_FAILURES),
            lease: Some(LEASE),
            start_timeout: Some(START_TIMEOUT),
            stop_timeout: Some(STOP_TIMEOUT),
            ..Options::default()
        };
        assert_eq!(Options::from_arg_matches(&matches).unwrap(), applied);
    }
}
