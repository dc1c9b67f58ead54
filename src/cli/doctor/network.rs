//! Checks the ports, and the connections to the other members.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::views::milliseconds;
use litefs_py_base::config::Config;
use litefs_py_base::engine::MemberStatus;
use litefs_py_base::report::doctor::Check;
use litefs_py_mesh::{listening_address, open_port};

/// How long a member may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// The default timers are tested up to this round trip.
const ROUND_TRIP_MAX_MS: u64 = 300;

/// What the running node has measured of another member, or what that has reported.
pub fn measured(member: &MemberStatus) -> Option<Check> {
    let name = "latency";
    let round_trip_ms = member.round_trip_ms?;
    let disk = member.disk.as_ref()?;
    let [round_trip, sync] = [round_trip_ms, disk.sync_ms].map(milliseconds);
    let found = format!("{}: a round trip takes {round_trip}, and a sync {sync}", member.name);
    Some(match &disk.fault {
        Some(fault) => Check::warning(
            name,
            format!("{}: {fault}", member.name),
            "run litefs-py doctor on that machine",
        ),
        None if round_trip_ms > ROUND_TRIP_MAX_MS => Check::warning(
            name,
            found,
            "a commit that needs this member takes at least as long; if the delay lasts, raise --lease of the applications",
        ),
        None => Check::fine(name, found),
    })
}

/// `others`: name and address of each other member.
pub fn inspect(config: &Config, runs: bool, others: &[(String, String)]) -> Vec<Check> {
    let mesh = listening_address(config.mesh.listen, config.own_address());
    let mut checks = vec![
        port("port of the mesh", "mesh.listen", mesh, runs),
        port("port of the API", "api.listen", config.api.listen, runs),
    ];
    checks.extend(others.iter().map(|(name, address)| reach(name, address)));
    checks
}

fn port(name: &'static str, setting: &str, address: SocketAddr, runs: bool) -> Check {
    match open_port(address) {
        Ok(_) if runs => Check::warning(
            name,
            format!("{address} is free, though the node runs"),
            "the node was started with another configuration: restart it",
        ),
        Ok(_) => Check::fine(name, format!("{address} is free")),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && runs => {
            Check::fine(name, format!("{address} is in use by the node"))
        }
        Err(error) => Check::wrong(
            name,
            format!("{address}: {error}"),
            format!(
                "another program uses the port (ss -ltnp), or the address does not belong to this machine; \
                 choose another one in {setting}"
            ),
        ),
    }
}

/// Checks only that something accepts connections at the address, and not its certificate.
fn reach(member: &str, address: &str) -> Check {
    let name = "member";
    let found = |what: &dyn std::fmt::Display| format!("{member} at {address}: {what}");
    let resolved = match address.to_socket_addrs() {
        Ok(resolved) => resolved,
        Err(error) => {
            let advice = "an address has to be one that this machine can resolve: /etc/hosts, DNS";
            return Check::wrong(name, found(&error), advice);
        }
    };
    // A node tries each address of a name, too.
    let attempts = resolved.map(|one| TcpStream::connect_timeout(&one, CONNECT_TIMEOUT));
    let Some(best) = attempts.min_by_key(Result::is_err) else {
        return Check::wrong(name, found(&"no address"), "see members in the configuration");
    };
    match best {
        Ok(_) => Check::fine(name, format!("{member} at {address} accepts connections")),
        Err(error) => Check::warning(
            name,
            found(&error),
            "the member is down, or a firewall blocks it: all members have to reach each other",
        ),
    }
}
