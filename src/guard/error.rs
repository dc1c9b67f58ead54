//! Why a guard does not start, or ends.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};

use litefs_py_base::text::printable;

/// Why a guard cannot start or go on. Each message is for the user, and most say what to do.
#[derive(Debug, thiserror::Error)]
pub enum GuardError {
    #[error(
        "cannot find the command {0:?}, or it is not executable; install it, or give its full path"
    )]
    NoCommand(String),
    #[error("cannot listen on {address}: {source}; choose another --listen, or stop what uses it")]
    Listen { address: SocketAddr, source: io::Error },
    #[error(
        "something already listens on {0}, which is --to; stop it, or let the application use another port"
    )]
    TargetInUse(SocketAddr),
    #[error("the address {0} is in use; choose an --address that no machine has")]
    AddressInUse(IpAddr),
    #[error(
        "no interface of this machine is in the network of {0}; correct --address, or give --interface"
    )]
    NoInterface(IpAddr),
    #[error(
        "cannot manage the address {address}: {source}; --address needs root, or CAP_NET_ADMIN and CAP_NET_RAW"
    )]
    Address { address: IpAddr, source: io::Error },
    #[error("cannot use the unit {unit}: {why}")]
    Unit { unit: String, why: String },
    #[error("--compose, --unit, --replicate and --user need root")]
    NotRoot,
    /// The options are wrong, whatever the machine.
    #[error("{0}")]
    Usage(String),
    /// The user has to change the command line or the application's files.
    #[error("{0}")]
    Input(String),
    /// The application can write to paths that are neither replicated nor local. Each is absolute, or the name of a
    /// volume.
    #[error("{}", describe_undecided(writer, paths))]
    Undecided { writer: String, paths: BTreeSet<PathBuf> },
    /// The application cannot start on this machine now, but that may change.
    #[error("{0}")]
    Obstacle(String),
    #[error("it lacks the image {0}; pull or build it")]
    MissingImage(String),
    /// The node or the leader refuses this guard.
    #[error("{0}")]
    Refused(String),
    #[error("cannot {what} {}: {source}", path.display())]
    File { what: &'static str, path: PathBuf, source: io::Error },
    #[error("cannot {what}: {source}")]
    System { what: &'static str, source: io::Error },
}

fn describe_undecided(writer: &str, paths: &BTreeSet<PathBuf>) -> String {
    let paths: Vec<_> = paths.iter().map(|path| printable(&path.to_string_lossy())).collect();
    format!(
        "{writer} can write to {}; for each, give --replicate to move it to the mount, or --local to leave it on each machine, as in --replicate {}",
        paths.join(", "),
        paths.first().map_or("", String::as_str)
    )
}

impl GuardError {
    /// Returns a function for `map_err` that gives the message "cannot `what`".
    pub fn system(what: &'static str) -> impl Fn(io::Error) -> Self {
        move |source| Self::System { what, source }
    }
}

/// Returns a function for `map_err` that gives the message "cannot `what` `path`".
pub fn failed(what: &'static str, path: &Path) -> impl Fn(io::Error) -> GuardError {
    let path = path.to_owned();
    move |source| GuardError::File { what, path: path.clone(), source }
}
