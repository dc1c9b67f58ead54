//! What a guard is told to run, and how.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::address::AddressSpec;
use super::health::Health;
use super::places::Choices;
use super::systemd::Units;
use litefs_py_base::applications::ApplicationOptions;

#[derive(Debug, Clone)]
pub enum Workload {
    /// A program with its arguments. It has to stay in the foreground.
    Command(Vec<OsString>),
    Units {
        units: Units,
        /// The directories that the units name are replicated.
        is_derived: bool,
    },
    Compose {
        files: Vec<PathBuf>,
        /// The user's own file, if `files` are a copy of the project.
        original_file: Option<PathBuf>,
    },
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
    pub workload: Workload,
    pub choices: Choices,
    /// The application has a definition, so nobody starts this guard by hand and reads its errors.
    pub is_defined: bool,
    /// The guards of the other nodes run on this machine too, as in `litefs-py dev`. They all listen on the same ports.
    pub shares_machine: bool,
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

    /// The application's directory, if each machine chooses its own images. A definition pins them.
    pub(super) fn data_of_own_images(&self) -> Option<PathBuf> {
        (!self.is_defined).then(|| self.data())
    }

    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.options.lease_ms)
    }
}
