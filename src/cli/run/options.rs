//! The options of a guard, which `litefs-py run` and `litefs-py app add` share.

use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use crate::{Exit, Failure, arguments};
use litefs_py_base::applications::{ApplicationOptions, check_guard, is_valid_name};
use litefs_py_base::config::Config;
use litefs_py_guard::{
    self as guard, AddressSpec, Choices, Health, HealthUrl, Probe, Settings, Unit, Units, Workload,
    normalize,
};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The application's directory on the mount. Only the machine that runs the application can write there.
    /// By default, it has the application's name.
    #[arg(long, value_name = "DIRECTORY")]
    data: Option<PathBuf>,
    /// Run this Docker Compose project instead of a command. Repeat it for further Compose files.
    #[arg(long, value_name = "FILE", group = "payload")]
    compose: Vec<PathBuf>,
    /// Run this systemd service instead of a command. Repeat it for the services, timers and sockets that belong to it.
    /// Without --data, the directories that the units name are replicated.
    #[arg(long, value_name = "NAME.service", group = "payload", value_parser = Unit::named)]
    unit: Vec<Unit>,
    /// Keep this directory or Compose volume on the mount, and show it where the application expects it.
    #[arg(long, value_name = "PATH")]
    replicate: Vec<PathBuf>,
    /// Show the application's whole directory at this path, for a service or a command.
    #[arg(long, value_name = "PATH", requires = "data", conflicts_with = "compose")]
    data_at: Option<PathBuf>,
    /// Leave this path or Compose volume on each machine. A failover does not take it along.
    #[arg(long, value_name = "PATH")]
    local: Vec<PathBuf>,
    /// Accept clients here, such as :3000, and forward them to wherever the application runs. For several ports, repeat
    /// --listen and --to, in the same order on all machines.
    #[arg(long, value_name = "ADDRESS", requires = "to", value_parser = listen_address)]
    listen: Vec<SocketAddr>,
    /// Where the application listens on this machine, such as 127.0.0.1:3001.
    #[arg(long, value_name = "ADDRESS", value_parser = target_address)]
    to: Vec<SocketAddr>,
    /// Tell the application each client's address, with version 1 of the PROXY protocol.
    #[arg(long, requires = "to")]
    proxy_protocol: bool,
    /// A floating IPv4 or IPv6 address that follows the application, such as 192.168.1.50/24.
    #[arg(long, value_name = "ADDRESS")]
    address: Option<AddressSpec>,
    /// The interface for --address. By default, it is the one in that network.
    #[arg(long, value_name = "NAME", requires = "address")]
    interface: Option<String>,
    /// The application is healthy while this HTTP or HTTPS URL answers with 2xx, 3xx or 429. It may have a user and a
    /// password. By default, the first --to has to accept connections.
    // It is parsed later, because clap would print a bad value with its password.
    #[arg(long, value_name = "URL")]
    health: Option<String>,
    /// The application is healthy while this shell command exits with 0.
    #[arg(long, value_name = "COMMAND", conflicts_with = "health")]
    health_command: Option<OsString>,
    /// The pause between two health checks.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = arguments::duration)]
    health_interval: Duration,
    /// How long a health check may take.
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = arguments::duration)]
    health_timeout: Duration,
    /// After this many failed health checks in a row, the application is stopped and moves.
    #[arg(long, value_name = "COUNT", default_value = "3", value_parser = clap::value_parser!(u32).range(1..))]
    health_failures: u32,
    /// Run the application on this node whenever it is available.
    #[arg(long, value_name = "NODE")]
    prefer: Option<String>,
    /// The application's version on this machine. A machine with an older version than the last one does not take over.
    #[arg(long, value_name = "VERSION")]
    app_version: Option<String>,
    /// Without a quorum, keep the application running, although it cannot write. By default, it is killed.
    #[arg(long)]
    keep_running: bool,
    /// How long the application may run without an answer from the cluster. A failover takes a little longer than this.
    #[arg(long, value_name = "DURATION", default_value = "4s", value_parser = arguments::duration)]
    lease: Duration,
    /// How long the application may take to become healthy.
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = arguments::duration)]
    start_timeout: Duration,
    /// How long the application may take to exit after SIGTERM, before it is killed.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = arguments::duration)]
    stop_timeout: Duration,
}

/// `PORT`, `:PORT` or `HOST:PORT`.
fn socket_address(text: &str, default_host: std::net::IpAddr) -> Result<SocketAddr, &'static str> {
    let address = match text.strip_prefix(':').unwrap_or(text).parse() {
        Ok(port) => Some(SocketAddr::new(default_host, port)),
        // An application that listens on "localhost" nearly always has 127.0.0.1.
        Err(_) => {
            text.to_socket_addrs().ok().and_then(|found| found.min_by_key(SocketAddr::is_ipv6))
        }
    };
    address.filter(|address| address.port() != 0).ok_or("write it as :3000 or 127.0.0.1:3000")
}

fn listen_address(text: &str) -> Result<SocketAddr, &'static str> {
    socket_address(text, Ipv6Addr::UNSPECIFIED.into())
}

fn target_address(text: &str) -> Result<SocketAddr, &'static str> {
    socket_address(text, Ipv4Addr::LOCALHOST.into())
}

/// Resolves symbolic links as far as the path exists.
fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let (existing, real) =
        path.ancestors().find_map(|part| Some((part, part.canonicalize().ok()?)))?;
    let rest = path.strip_prefix(existing).ok()?;
    let is_plain = rest.components().all(|part| matches!(part, Component::Normal(_)));
    is_plain.then(|| real.components().chain(rest.components()).collect())
}

/// The mount, and the application's directory relative to it.
fn locate(data: &Path, config: &Config) -> Result<(PathBuf, String), Failure> {
    let refuse =
        |why: String| Failure::new(Exit::Usage, format!("--data {}: {why}", data.display()));
    let mount = resolve(&config.mount.path).filter(|mount| guard::is_mounted(mount));
    let shown = config.mount.path.display();
    let mount = mount.ok_or_else(|| {
        refuse(format!("{shown} is not mounted here; run this on the node's own machine"))
    })?;
    let real = resolve(data).unwrap_or_default();
    let directory = real.strip_prefix(&mount).ok().filter(|within| *within != Path::new(""));
    let directory =
        directory.ok_or_else(|| refuse(format!("choose a directory below the mount, {shown}")))?;
    if real.ancestors().any(|part| part.exists() && !part.is_dir()) {
        return Err(refuse(
            "this is not a directory; give the directory that holds the application's files".into(),
        ));
    }
    let directory =
        directory.to_str().ok_or_else(|| refuse("the name is not UTF-8; choose another".into()))?;
    Ok((mount.clone(), directory.to_owned()))
}

impl Options {
    /// With --compose, a word without a slash is the name of a volume.
    pub fn absolute(choice: &Path, has_volumes: bool) -> PathBuf {
        let is_name = !choice.to_string_lossy().contains('/')
            && !choice.starts_with(".")
            && !choice.starts_with("..");
        if has_volumes && is_name { choice.to_owned() } else { normalize(choice) }
    }

    /// A relative --data that does not lead into the mount from the working directory is a path within the mount.
    pub fn absolute_data(given: &Path, mount: &Path) -> PathBuf {
        let leads_there = || {
            resolve(given).zip(resolve(mount)).is_some_and(|(path, mount)| path.starts_with(mount))
        };
        if given.is_absolute() || leads_there() { given.to_owned() } else { mount.join(given) }
    }

    fn workload(&self, command: &[OsString]) -> Result<Workload, &'static str> {
        if !self.compose.is_empty() {
            let files = self.compose.iter().map(|file| normalize(file)).collect();
            return Ok(Workload::Compose { files, original_file: None });
        }
        if self.unit.is_empty() {
            return Ok(Workload::Command(command.to_vec()));
        }
        let units = Units::new(self.unit.clone()).ok_or("the first --unit has to be a service")?;
        Ok(Workload::Units { units, is_derived: self.data.is_none() })
    }

    pub fn settings(
        &self,
        name: &str,
        command: &[OsString],
        config: &Config,
    ) -> Result<Settings, Failure> {
        self.settings_at(name, command, config, locate(&self.data(name, config), config)?)
    }

    /// Finds the mistakes that do not depend on a machine.
    pub fn check(&self, name: &str, config: &Config) -> Result<(), Failure> {
        let (data, mount) = (self.data(name, config), &config.mount.path);
        let directory = data.strip_prefix(mount).map_err(|_| {
            Failure::new(
                Exit::Usage,
                format!("--data has to be below the mount, {}", mount.display()),
            )
        })?;
        self.settings_at(name, &[], config, (mount.clone(), directory.display().to_string()))
            .map(drop)
    }

    fn data(&self, name: &str, config: &Config) -> PathBuf {
        // The name is checked later, and has its own message.
        let named = || config.mount.path.join(if is_valid_name(name) { name } else { "unnamed" });
        self.data
            .as_ref()
            .map_or_else(named, |given| Self::absolute_data(given, &config.mount.path))
    }

    fn settings_at(
        &self,
        name: &str,
        command: &[OsString],
        config: &Config,
        (mount, directory): (PathBuf, String),
    ) -> Result<Settings, Failure> {
        let usage = |why: &str| Failure::new(Exit::Usage, format!("cannot run {name:?}: {why}"));
        let options = ApplicationOptions {
            directory,
            address: self.address.map(|address| address.ip.to_string()),
            preferred: self.prefer.clone(),
            lease_ms: u64::try_from(self.lease.as_millis()).unwrap_or(u64::MAX),
            proxy_protocol: self.proxy_protocol,
            keep_running: self.keep_running,
        };
        check_guard(name, &options, self.app_version.as_deref()).map_err(usage)?;
        if !self.listen.is_empty() && self.listen.len() != self.to.len() {
            return Err(usage("give one --to for each --listen"));
        }
        if self.health_interval.is_zero() || self.health_timeout.is_zero() {
            return Err(usage("--health-interval and --health-timeout have to be longer than 0s"));
        }
        let probe = match self.health.as_deref().map(str::parse::<HealthUrl>) {
            Some(url) => Probe::Url(url.map_err(|error| usage(&error.to_string()))?),
            None => self.health_command.clone().map_or(Probe::Port, Probe::Command),
        };
        let is_same = |listen: &SocketAddr, to: &SocketAddr| {
            listen.port() == to.port() && (listen.ip().is_unspecified() || listen.ip() == to.ip())
        };
        if self.listen.iter().any(|listen| self.to.iter().any(|to| is_same(listen, to))) {
            return Err(usage(
                "--listen and --to are the same port; let the application listen on another one",
            ));
        }
        let absolute = |all: &[PathBuf]| {
            all.iter().map(|one| Self::absolute(one, !self.compose.is_empty())).collect()
        };
        Ok(Settings {
            name: name.to_owned(),
            cluster: config.cluster.clone(),
            node: config.node.name.clone(),
            mount,
            options,
            version: self.app_version.clone(),
            workload: self.workload(command).map_err(usage)?,
            choices: Choices {
                replicate: absolute(&self.replicate),
                local: absolute(&self.local),
                whole: self.data_at.as_deref().map(normalize),
            },
            is_defined: false,
            shares_machine: false,
            listen: self.listen.clone(),
            to: self.to.clone(),
            address: self.address,
            interface: self.interface.clone(),
            health: Health {
                probe,
                interval: self.health_interval,
                timeout: self.health_timeout,
                failures_max: self.health_failures,
            },
            start_timeout: self.start_timeout,
            stop_timeout: self.stop_timeout,
        })
    }
}
