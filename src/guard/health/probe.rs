//! Runs the user's health check against the application on this machine: a TCP connection, an HTTP request or a shell
//! command. A check connects as a client would, so [`proxy_header`] is here too, and [`first_accepting`] is the same test
//! of a port for other callers.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::process::Stdio;
use std::time::Duration;
use std::{fmt, io};

use rustix::process::{Pid, Signal, WaitOptions, kill_process_group, waitpgid};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::process::Command;

use super::{HealthSettings, HealthUrl};
use litefs_py_mesh::unverified_tls;

/// How long [`first_accepting`] waits for each address.
const PORT_CHECK_TIMEOUT: Duration = Duration::from_secs(1);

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

/// The first line of a connection in version 1 of the PROXY protocol (`haproxy/doc/proxy-protocol.txt`, 2.1).
pub fn proxy_header(client: SocketAddr, server: SocketAddr) -> String {
    let from = client.ip().to_canonical();
    let to = server.ip().to_canonical();
    let family = if from.is_ipv4() { "TCP4" } else { "TCP6" };
    format!("PROXY {family} {from} {to} {} {}\r\n", client.port(), server.port())
}

/// The first of these addresses on which something listens.
pub async fn first_accepting(addresses: &[SocketAddr]) -> Option<SocketAddr> {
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

/// The source addresses from which health checks have connected during the first start of a new version. No client may
/// reach the application then, and this list lets the guard tell its own checks from clients.
pub type ProbeSources = tokio::sync::watch::Sender<Vec<SocketAddr>>;

/// One run of the user's probe against an instance.
pub struct Check<'a> {
    /// Collects the source address of the check's connection, if the caller needs that.
    pub sources: Option<&'a ProbeSources>,
    pub health: &'a HealthSettings,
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

#[cfg(test)]
mod tests {
    use super::*;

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
