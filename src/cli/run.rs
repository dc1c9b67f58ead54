//! `litefs-py run`: the guard of an application, and the two hidden commands that it starts.

use std::ffi::OsString;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::Method;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::de::DeserializeOwned;

use super::client::{Answer, Client, READ_TIMEOUT};
use super::target::Target;
use super::{Exit, Failure, arguments, block_on, logging};
use litefs_py_base::applications::{
    ApplicationError, ApplicationOptions, ApplicationStatus, CHUNKED_TUNNEL, GuardAnswer,
    GuardReport, check_guard,
};
use litefs_py_base::config::Config;
use litefs_py_base::engine::BoxedFuture;
use litefs_py_guard::{
    self as guard, AddressSpec, GuardError, Health, HealthUrl, Node, Payload, Probe, Settings, Unit,
};
use litefs_py_mesh::relay::Side;

#[derive(Debug, clap::Args)]
#[command(group = clap::ArgGroup::new("payload").required(true))]
pub struct Args {
    /// The name of the application.
    name: String,
    /// The application's directory on the mount. Only the machine that runs the application can write there.
    #[arg(long, value_name = "DIRECTORY")]
    data: PathBuf,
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
    /// Run this systemd service instead of a command.
    #[arg(long, value_name = "NAME.service", group = "payload", value_parser = unit_name)]
    unit: Option<String>,
    #[command(flatten)]
    target: Target,
    /// The command and its arguments. It has to stay in the foreground.
    #[arg(last = true, group = "payload")]
    command: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
pub struct WatchdogArgs {
    #[arg(long)]
    open_files: Option<u64>,
    #[arg(long)]
    unit: Option<String>,
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Debug, clap::Args)]
pub struct PermitArgs {
    permit: PathBuf,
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

/// The characters are those of `systemd.unit(5)`.
fn unit_name(text: &str) -> Result<String, &'static str> {
    let stem = text.strip_suffix(".service").unwrap_or(text);
    let is_valid = !stem.is_empty()
        && stem.bytes().all(|byte| byte.is_ascii_alphanumeric() || b":-_.\\@".contains(&byte));
    is_valid
        .then(|| format!("{stem}.service"))
        .ok_or("write the name of a service, such as gitea.service")
}

fn payload(unit: Option<&String>, command: &[OsString]) -> Payload {
    unit.cloned().map(Unit).map_or_else(|| Payload::Command(command.to_vec()), Payload::Unit)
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

impl Args {
    fn settings(&self, config: &Config) -> Result<Settings, Failure> {
        let (mount, directory) = locate(&self.data, config)?;
        let options = ApplicationOptions {
            directory,
            address: self.address.map(|address| address.ip.to_string()),
            preferred: self.prefer.clone(),
            lease_ms: u64::try_from(self.lease.as_millis()).unwrap_or(u64::MAX),
            proxy_protocol: self.proxy_protocol,
            keep_running: self.keep_running,
        };
        let usage =
            |why: &str| Failure::new(Exit::Usage, format!("cannot run {:?}: {why}", self.name));
        check_guard(&self.name, &options, self.app_version.as_deref()).map_err(usage)?;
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
        Ok(Settings {
            name: self.name.clone(),
            cluster: config.cluster.clone(),
            node: config.node.name.clone(),
            mount,
            options,
            version: self.app_version.clone(),
            payload: payload(self.unit.as_ref(), &self.command),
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

/// The node's API, for one application.
struct ApiNode {
    client: Client,
    path: String,
}

impl ApiNode {
    fn read<T: DeserializeOwned>(
        &self,
        answer: Result<Answer, Failure>,
    ) -> Result<T, ApplicationError> {
        let answer = answer.map_err(|failure| ApplicationError::Unavailable(failure.message))?;
        answer.read(&self.client.address).map_err(|failure| match failure.exit {
            Exit::TryAgain | Exit::Software => ApplicationError::Unavailable(answer.message()),
            Exit::NoInput => ApplicationError::Refused(
                "this node runs a version of litefs-py that has no applications; upgrade all members first".into(),
            ),
            _ => ApplicationError::Refused(answer.message()),
        })
    }
}

impl Node for ApiNode {
    fn report<'a>(
        &'a self,
        report: &'a GuardReport,
    ) -> BoxedFuture<'a, Result<GuardAnswer, ApplicationError>> {
        Box::pin(async move {
            let (path, body) =
                (format!("{}/reports", self.path), serde_json::to_string(report).ok());
            self.read(self.client.ask(Method::POST, &path, body, READ_TIMEOUT).await)
        })
    }

    fn watch(&self, after: u64) -> BoxedFuture<'_, Result<ApplicationStatus, ApplicationError>> {
        Box::pin(async move {
            let path = format!("{}?after={after}", self.path);
            self.read(self.client.ask(Method::GET, &path, None, READ_TIMEOUT).await)
        })
    }

    fn connect(&self, epoch: u64, port: usize) -> BoxedFuture<'_, Result<Side, ApplicationError>> {
        Box::pin(async move {
            // A node of version 0.2 refuses this parameter.
            let port = if port == 0 { String::new() } else { format!("&port={port}") };
            let path = format!("{}/connections?epoch={epoch}{port}", self.path);
            let upgraded = self.client.upgrade(&path, CHUNKED_TUNNEL).await;
            let (tunnel, has_chunks) =
                upgraded.map_err(|failure| ApplicationError::Unavailable(failure.message))?;
            Ok(Side::tunnel(tunnel, has_chunks))
        })
    }
}

fn failure(error: &GuardError) -> Failure {
    let exit = match error {
        GuardError::NoCommand(_) => Exit::NoInput,
        GuardError::Listen { .. } | GuardError::TargetInUse(_) | GuardError::AddressInUse(_) => {
            Exit::CannotCreate
        }
        GuardError::Address { .. } => Exit::NoPermission,
        GuardError::NoInterface(_) | GuardError::Unit { .. } | GuardError::Refused(_) => {
            Exit::Config
        }
        GuardError::System { .. } => Exit::OsError,
    };
    Failure::new(exit, error.to_string())
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let config = args.target.running_config()?;
    let settings = args.settings(&config)?;
    logging::init(&config.log)?;
    let (name, node) = (&args.name, &config.node.name);
    block_on(async {
        let api =
            ApiNode { client: args.target.client().await?, path: format!("/applications/{name}") };
        let on_start = || tracing::info!("{node} is ready to run {name}");
        guard::run(settings, Arc::new(api), on_start).await.map_err(|error| failure(&error))
    })
}

pub fn run_watchdog(args: &WatchdogArgs) -> Result<(), Failure> {
    // If this fails, the application only has a higher limit than it was meant to have.
    let _ = setrlimit(
        Resource::Nofile,
        Rlimit { current: args.open_files, ..getrlimit(Resource::Nofile) },
    );
    block_on(async {
        let watched = guard::run_watchdog(&payload(args.unit.as_ref(), &args.command)).await;
        watched.map_err(|error| {
            Failure::new(Exit::OsError, format!("cannot watch the application: {error}"))
        })
    })
}

/// systemd skips the start of a service whose `ExecCondition` exits with a code from 1 to 254 (`systemd.service(5)`).
pub fn check_permit(args: &PermitArgs) -> Result<(), Failure> {
    let why = "this service belongs to litefs-py run, and this machine does not have its grant; use litefs-py app";
    guard::is_permitted(&args.permit)
        .then_some(())
        .ok_or_else(|| Failure::new(Exit::NoPermission, why))
}
