//! Checks the ports, and the connections to the other members.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::Duration;
use std::vec::IntoIter;

use litefs_py_base::report::doctor::Check;
use litefs_py_config::Config;
use litefs_py_mesh::{listening_address, open_port};

const MEMBER: &str = "member";

/// How long a member may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the port for the other nodes and that of the API. They have to be free, unless the node `runs` and uses them.
pub fn ports(config: &Config, runs: bool) -> [Check; 2] {
    let mesh = listening_address(config.mesh.listen, config.own_address());
    [
        port("port of the mesh", "mesh.listen", mesh, runs),
        port("port of the API", "api.listen", config.api.listen, runs),
    ]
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

/// The addresses of a member, or the check that says why it has none.
pub(super) fn resolve(member: &str, address: &str) -> Result<IntoIter<SocketAddr>, Check> {
    address.to_socket_addrs().map_err(|error| {
        let advice = "an address has to be one that this machine can resolve: /etc/hosts, DNS";
        Check::wrong(MEMBER, format!("{member} at {address}: {error}"), advice)
    })
}

/// Checks only that something accepts connections at the address, and not its certificate.
pub fn reach(member: &str, address: &str) -> Check {
    let name = MEMBER;
    let found = |what: &dyn std::fmt::Display| format!("{member} at {address}: {what}");
    let resolved = match resolve(member, address) {
        Ok(resolved) => resolved,
        Err(check) => return check,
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
