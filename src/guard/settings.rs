//! What a guard is told to run, and how.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::address::AddressSpec;
use super::health::Health;
use super::unit::Unit;
use litefs_py_base::applications::ApplicationOptions;

#[derive(Debug, Clone)]
pub enum Payload {
    /// A program with its arguments. It has to stay in the foreground.
    Command(Vec<OsString>),
    Unit(Unit),
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub name: String,
    pub cluster: String,
    /// The name of this machine's node.
    pub node: String,
    pub mount: PathBuf,
    pub options: ApplicationOptions,
    pub version: Option<String>,
    pub payload: Payload,
    /// Each of these leads to the address at the same position of `to`.
    pub listen: Vec<SocketAddr>,
    pub to: Vec<SocketAddr>,
    pub address: Option<AddressSpec>,
    pub interface: Option<String>,
    pub health: Health,
    pub start_timeout: Duration,
    pub stop_timeout: Duration,
}

impl Settings {
    pub fn data(&self) -> PathBuf {
        self.mount.join(&self.options.directory)
    }

    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.options.lease_ms)
    }
}
