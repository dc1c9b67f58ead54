//! What a guard is told to run, and how.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::address::AddressSpec;
use super::compose::{Invocation, images};
use super::error::GuardError;
use super::health::Health;
use super::mode::Mode;
use super::places::Choices;
use super::release_command::ReleaseCommand;
use super::systemd::Units;
use super::tree::remove_all;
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
        invocation: Invocation,
        /// The user's own file, if the files of `invocation` are a copy of the project.
        original_file: Option<PathBuf>,
    },
}

/// What returns before a quorum has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum WriteBehind {
    Files,
    All,
}

/// Where the machine has a definition.
#[derive(Debug, Clone)]
pub struct Installed {
    pub directory: PathBuf,
    /// The node's configuration file.
    pub config: PathBuf,
    /// The file with this machine's `--app-version`, if the definition has that option.
    pub version_file: Option<PathBuf>,
    /// The revision of its approval.
    pub revision: u64,
    /// The id of the definition.
    pub definition: Option<String>,
}

#[derive(Debug, Clone)]
pub struct Settings {
    pub name: String,
    pub cluster: String,
    /// The name of this machine's node.
    pub node: String,
    pub mount: PathBuf,
    pub options: ApplicationOptions,
    /// The application runs on all machines at once.
    pub every_machine: bool,
    /// The services of its project that run only on the active machine.
    pub once: Vec<String>,
    pub release_command: Option<ReleaseCommand>,
    pub write_behind: Option<WriteBehind>,
    pub version: Option<String>,
    pub workload: Workload,
    pub choices: Choices,
    /// The value of `--user`.
    pub user: Option<String>,
    pub mode: Mode,
    /// It is set for the guard of a definition.
    pub installation: Option<Installed>,
    /// The applications after which it starts, on the same machine.
    pub with: Vec<String>,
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

    /// The application's directory, if the images that have run are recorded there.
    pub(super) fn data_with_images(&self) -> Option<PathBuf> {
        self.mode.policy().records_images.then(|| self.data())
    }

    /// Lets older images than the last ones run. The application has to be stopped.
    pub fn forget_images(&self) -> Result<(), GuardError> {
        let path = self.data().join(images::RECORD_FILE);
        let is_project = matches!(self.workload, Workload::Compose { .. });
        let removed = if is_project { remove_all(&path) } else { Ok(()) };
        removed.map_err(|source| GuardError::File { what: "remove", path, source })
    }

    /// The applications that have to run on the same machine.
    pub fn ties(&self) -> BTreeSet<String> {
        let shared = self.mode.observation().into_iter().flat_map(|it| &it.ties);
        self.with.iter().chain(shared).cloned().collect()
    }

    /// Whether the machine can serve clients while it has no instance, by forwarding them to the other machines.
    pub(super) fn forwards_to_other_instances(&self) -> bool {
        self.every_machine && !self.listen.is_empty()
    }

    /// Whether the cluster brings earlier images back without their data, as it does when a release has failed to roll.
    pub(super) fn rolls(&self) -> bool {
        self.every_machine && self.installation.is_some()
    }

    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.options.lease_ms)
    }
}
