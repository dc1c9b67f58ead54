//! Health checks: whether the application on this machine, its *instance*, is ready for clients.
//!
//! The *guard*, the process that supervises the application, combines two sources:
//!
//! - A [`Condition`] is what systemd, Docker and the kernel say about the instance. This file defines it, and the code
//!   for each kind of application determines it. How strictly depends on the instance's [`Stage`], and on what
//!   `litefs-py app add` has *observed* when it took the application over, such as its ports.
//! - A [`Check`] runs the user's [`Probe`]: a TCP connection, an HTTP request or a shell command.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::process::Stdio;
use std::str::FromStr;
use std::time::Duration;
use std::{fmt, io};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http_body_util::{BodyExt, Empty};
use hyper::body::Bytes;
use hyper::header::{AUTHORIZATION, CONNECTION, HOST, USER_AGENT};
use hyper::{Request, StatusCode, Uri};
use percent_encoding::percent_decode_str;
use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, waitpgid};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::process::Command;

use super::observation::{Port, list};
use litefs_py_mesh::relay::Stream;
use litefs_py_mesh::{http, unverified_tls};

/// How long [`first_in_use`] waits for each address.
const PORT_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

/// The settings of the health check, from the `--health` options.
#[derive(Debug, Clone)]
pub struct Health {
    pub probe: Probe,
    /// The pause between two checks.
    pub interval: Duration,
    /// How long one check may take.
    pub timeout: Duration,
    /// After this many failed checks in a row, the instance is stopped.
    pub failures_max: u32,
}

/// An instance is *steady*, and counts as proof that the application works on this machine, when it has been fully
/// working for this long without an interruption.
pub const STEADY_TIME: Duration = Duration::from_secs(5);

/// What systemd, Docker and the kernel say about an instance. Each text says why it is not up. The order of the
/// variants matters: it goes from the best to the worst, and [`Self::or_worse`] relies on that.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Condition {
    /// It is fully working.
    Up,
    /// Its state cannot be determined, but it may well be working.
    Unknown(String),
    /// It serves clients, but not all of it works as it was observed to.
    Degraded(String),
    /// Somebody is restarting it, so it gets as much time as for a start. A stop looks the same until it is complete.
    Restarting(String),
    /// During [`Stage::Trial`], a container has exited, and no other container is still on its way up. The number says
    /// how often Docker has restarted the container, and `None` means that it stays exited.
    Crashed(Option<u32>, String),
    /// It does not serve clients.
    Down(String),
    /// Somebody has stopped it or a part of it, as a backup does. Other parts may fail because of that.
    Stopped(String),
}

/// The circumstances in which the [`Condition`] of an instance is determined.
#[derive(Debug, Clone, Copy)]
pub struct ConditionQuery {
    pub stage: Stage,
    /// The user has given a URL or a command as the probe. That probe then decides whether the instance is down, and
    /// missing ports do not.
    pub is_probed: bool,
    /// The Unix time at which the instance was started.
    pub started_ms: u64,
    /// The services of `--once` have been started here, and have to be checked too. Those run on a single machine, while
    /// the rest of the application runs on all.
    pub is_active: bool,
}

/// Where an instance is in its life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    /// It has been started, and has not been ready yet.
    Starting,
    /// It is the first start of a new version, which is ready only when all of it works.
    Trial,
    /// It is ready, and is being watched until it is steady (see [`STEADY_TIME`]).
    Proving,
    /// It is ready, and gets the periodic checks.
    Running,
    /// It was ready, and somebody has stopped or restarted it. The guard waits for it to come back.
    Returning,
}

impl Stage {
    /// Whether the instance is not ready yet, or not ready again.
    pub fn awaits_readiness(self) -> bool {
        matches!(self, Self::Starting | Self::Trial | Self::Returning)
    }

    /// Whether a container's own health check has to have passed. In the other stages, it is enough that the check has
    /// not failed.
    pub fn awaits_container_checks(self) -> bool {
        matches!(self, Self::Trial | Self::Proving)
    }
}

impl Condition {
    /// Returns the worse of the two conditions.
    #[must_use]
    pub fn or_worse(self, other: Self) -> Self {
        self.max(other)
    }

    /// Judges the service `name` by whether it is `listening` on its `expected` ports. It is down only if it has no
    /// port at all, because one that lacks only some may have been given other settings on purpose.
    pub fn from_ports(
        name: &str,
        expected: &BTreeSet<Port>,
        listening: &BTreeSet<Port>,
        query: ConditionQuery,
    ) -> Self {
        let missing: Vec<_> = expected
            .iter()
            .filter(|port| !listening.iter().any(|open| open.replaces(port)))
            .collect();
        let why = format!("{name} does not listen on {}", list(&missing));
        if missing.is_empty() {
            Self::Up
        } else if listening.is_empty() && !query.is_probed {
            Self::Down(why)
        } else {
            Self::Degraded(why)
        }
    }
}

/// How the health is checked. A URL or a command may hold a secret anywhere, so no message shows any part of them.
#[derive(Clone)]
pub enum Probe {
    /// The first port accepts a connection. An instance without ports is always healthy.
    Port,
    /// A GET request is answered with 2xx, 3xx or 429.
    Url(HealthUrl),
    /// A command of the shell exits with 0.
    Command(OsString),
}

impl fmt::Debug for Probe {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Probe").finish_non_exhaustive()
    }
}

/// The parsed URL of `--health`.
#[derive(Clone)]
pub struct HealthUrl {
    has_tls: bool,
    host: String,
    /// `host:port`.
    address: String,
    path: String,
    /// The value of the `Authorization` header, if the URL has a user.
    authorization: Option<String>,
}

/// The error for a `--health` value that is no HTTP or HTTPS URL.
#[derive(Debug, thiserror::Error)]
#[error(
    "--health takes a URL such as http://127.0.0.1:3001/healthz, with special characters percent-encoded"
)]
pub struct BadUrl;

impl FromStr for HealthUrl {
    type Err = BadUrl;

    fn from_str(text: &str) -> Result<Self, BadUrl> {
        let uri: Uri = text.parse().map_err(|_| BadUrl)?;
        let (has_tls, default_port) = match uri.scheme_str() {
            Some("http") => (false, 80),
            Some("https") => (true, 443),
            _ => return Err(BadUrl),
        };
        let authority = uri.authority().ok_or(BadUrl)?;
        let host = authority.host().to_owned();
        // The default is only for a URL without a port. One with an invalid port, such as 99999, is refused.
        let is_without_port = authority.as_str().ends_with(&host);
        let port = uri.port_u16().or(is_without_port.then_some(default_port)).ok_or(BadUrl)?;
        // A login in the URL becomes Basic authentication, with an empty password if it has none (RFC 7617, 2).
        let authorization = authority.as_str().rsplit_once('@').map(|(login, _)| {
            let login = if login.contains(':') { login.to_owned() } else { format!("{login}:") };
            format!("Basic {}", STANDARD.encode(percent_decode_str(&login).collect::<Vec<u8>>()))
        });
        let path = uri.path_and_query().map_or("/", |path| path.as_str()).to_owned();
        Ok(Self { has_tls, address: format!("{host}:{port}"), host, path, authorization })
    }
}

/// The first line of a connection in version 1 of the PROXY protocol (`haproxy/doc/proxy-protocol.txt`, 2.1).
pub fn proxy_header(client: SocketAddr, server: SocketAddr) -> String {
    let from = client.ip().to_canonical();
    let to = server.ip().to_canonical();
    let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
    format!("PROXY {family} {from} {to} {} {}\r\n", client.port(), server.port())
}

/// The first of these addresses on which something listens.
pub async fn first_in_use(addresses: &[SocketAddr]) -> Option<SocketAddr> {
    for address in addresses {
        if let Ok(Ok(_)) =
            tokio::time::timeout(PORT_CHECK_TIMEOUT, TcpStream::connect(address)).await
        {
            return Some(*address);
        }
    }
    None
}

/// The process group of a health command. It is killed when this is dropped.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let group = self.0;
        if kill_process_group(group, Signal::KILL).is_ok() {
            // The guard is a subreaper, so the command's orphans become its children, and it has to reap them.
            tokio::task::spawn_blocking(
                move || while waitpgid(group, WaitOptions::empty()).is_ok() {},
            );
        }
    }
}

/// The source addresses from which health checks have connected during [`Stage::Trial`]. No client may reach the
/// application then, and this list lets the guard tell its own checks from clients.
pub type ProbeSources = tokio::sync::watch::Sender<Vec<SocketAddr>>;

/// One run of the user's probe against an instance.
pub struct Check<'a> {
    /// Collects the source address of the check's connection, if the caller needs that.
    pub sources: Option<&'a ProbeSources>,
    pub health: &'a Health,
    /// The addresses on which the application listens (`--to`).
    pub app_addresses: &'a [SocketAddr],
    /// Connections to `app_addresses` begin with a header of the PROXY protocol.
    pub proxy_protocol: bool,
    /// The variables that a command gets.
    pub environment: &'a [(&'static str, OsString)],
}

impl Check<'_> {
    /// Runs the probe. Fails if the instance is unhealthy, or does not answer within the timeout.
    pub async fn run(&self) -> io::Result<()> {
        let no_answer = |_| io::Error::other(format!("no answer within {:?}", self.health.timeout));
        tokio::time::timeout(self.health.timeout, self.probe()).await.map_err(no_answer)?
    }

    async fn probe(&self) -> io::Result<()> {
        match (&self.health.probe, self.app_addresses.first()) {
            (Probe::Port, None) => Ok(()),
            (Probe::Port, Some(address)) => self.connect(&address.to_string()).await.map(drop),
            (Probe::Command(command), _) => self.execute(command).await,
            (Probe::Url(url), _) => {
                let stream = self.connect(&url.address).await?;
                if url.has_tls {
                    url.get(Box::new(unverified_tls(stream, &url.host).await?)).await
                } else {
                    url.get(Box::new(stream)).await
                }
            }
        }
    }

    /// Connects to `host:port`, notes the source address, and sends the PROXY header if that port expects one.
    async fn connect(&self, address: &str) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(address).await?;
        let server = stream.peer_addr()?;
        if let Some(sources) = self.sources {
            let source = stream.local_addr()?;
            sources.send_modify(|known| known.push(source));
        }
        if self.proxy_protocol && self.app_addresses.iter().any(|app| app.port() == server.port()) {
            stream.write_all(proxy_header(stream.local_addr()?, server).as_bytes()).await?;
        }
        Ok(stream)
    }

    async fn execute(&self, command: &OsString) -> io::Result<()> {
        let mut child = Command::new("/bin/sh")
            .arg("-c")
            .arg(command)
            .envs(self.environment.iter().cloned())
            .env_remove("NOTIFY_SOCKET")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        // This kills whatever the command has left running, also when the timeout cancels this future.
        let _group = child.id().and_then(|id| Pid::from_raw(id.cast_signed())).map(ProcessGroup);
        let status = child.wait().await?;
        if status.success() {
            return Ok(());
        }
        Err(io::Error::other(format!("the command ended with {status}")))
    }
}

impl HealthUrl {
    /// Sends the request over `stream`, and fails unless the status means healthy.
    async fn get(&self, stream: Box<dyn Stream>) -> io::Result<()> {
        let mut request = Request::get(&self.path)
            .header(HOST, &self.address)
            .header(USER_AGENT, "litefs-py")
            .header(CONNECTION, "close");
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(io::Error::other)?;
        let mut sender = http::handshake(stream).await.map_err(io::Error::other)?;
        let mut response = sender.send_request(request).await.map_err(io::Error::other)?;
        // Unless the body is read to its end, the application would log a broken connection.
        while let Some(Ok(_)) = response.frame().await {}
        let status = response.status();
        // 429 counts as healthy. Forwarded clients can have the same source address as the check, and so use up
        // its share of the application's rate limit.
        if status.is_success() || status.is_redirection() || status == StatusCode::TOO_MANY_REQUESTS
        {
            return Ok(());
        }
        Err(io::Error::other(format!("the URL answered {status}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_gives_its_address_and_its_login() {
        let url: HealthUrl = "https://Aladdin:open%20sesame@[::1]/up?a=b".parse().unwrap();
        assert_eq!((&*url.address, &*url.path), ("[::1]:443", "/up?a=b"));
        assert_eq!(url.authorization.unwrap(), "Basic QWxhZGRpbjpvcGVuIHNlc2FtZQ==");
        for text in ["/up", "ftp://host/", "http://host:99999/", "http://ada:pass/word@host/"] {
            assert!(text.parse::<HealthUrl>().is_err(), "{text}");
        }
    }

    #[test]
    fn the_header_names_an_ipv4_client_of_a_dual_stack_port_as_ipv4() {
        let header = |client: &str, server: &str| {
            proxy_header(client.parse().unwrap(), server.parse().unwrap())
        };
        assert_eq!(
            header("[::ffff:10.0.0.7]:5000", "[::ffff:10.0.0.1]:80"),
            "PROXY TCP4 10.0.0.7 10.0.0.1 5000 80\r\n"
        );
        assert_eq!(
            header("[fd00::7]:5000", "[fd00::1]:80"),
            "PROXY TCP6 fd00::7 fd00::1 5000 80\r\n"
        );
    }
}
