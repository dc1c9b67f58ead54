//! The settings of a *guard*, the process that supervises one application on this machine.
//!
//! [`Settings`] is the checked form of the command-line [`Options`](crate::Options), with the defaults filled in and
//! the addresses resolved. For an application of `litefs-py app add`, the options come from its *definition*, the
//! description that the cluster stores for all machines. The settings do not change while a guard runs.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use super::address::AddressSpec;
use super::compose::{Invocation, images};
use super::error::GuardError;
use super::health::HealthSettings;
use super::mode::Mode;
use super::places::Choices;
use super::release_command::ReleaseCommand;
use super::systemd::Units;
use super::tree::remove_all;
use litefs_py_base::applications::ApplicationOptions;

/// What the user has asked the guard to run.
#[derive(Debug, Clone)]
pub enum Workload {
    /// A program with its arguments. It has to stay in the foreground.
    Command(Vec<OsString>),
    /// The systemd units of `--unit`.
    Units {
        units: Units,
        /// The directories to replicate are derived from the units' settings, because `--data` was not given.
        is_derived: bool,
    },
    /// The Docker Compose project of `--compose`.
    Compose {
        invocation: Invocation,
        /// The user's own Compose file, if `invocation` names copies of the project's files instead.
        original_file: Option<PathBuf>,
    },
}

/// The value of `--write-behind`, which lets the application's writes return before a quorum of the nodes has them. With
/// `Files`, that holds only for changes of ordinary files. With `All`, it also holds for SQLite commits without a sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum WriteBehind {
    Files,
    All,
}

/// Where a definition is installed on this machine, and which one it is.
#[derive(Debug, Clone)]
pub struct InstalledDefinition {
    /// The local directory with the definition's files.
    pub directory: PathBuf,
    /// The node's configuration file.
    pub config: PathBuf,
    /// The file with this machine's `--app-version`, if the definition has that option.
    pub version_file: Option<PathBuf>,
    /// The serial number under which root has approved the definition.
    pub revision: u64,
    /// The id of the definition.
    pub definition: Option<String>,
}

/// All that a guard needs to know to run one application on this machine.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The name of the application.
    pub name: String,
    pub cluster: String,
    /// The name of this machine's node.
    pub node: String,
    /// The mount point of the replicated file system.
    pub mount: PathBuf,
    /// The options that the cluster knows too, such as the application's directory and the lease time.
    pub options: ApplicationOptions,
    /// The application runs on all machines at once.
    pub every_machine: bool,
    /// The values of `--once`: the services of a Compose project that run on one machine only, although `every_machine`
    /// is set.
    pub once: Vec<String>,
    /// The command that runs once before each new release, such as a migration.
    pub release_command: Option<ReleaseCommand>,
    /// Which writes return before a quorum has them. With `None`, none does.
    pub write_behind: Option<WriteBehind>,
    /// The version of the application on this machine, by which the leader tells newer from older ones: `--app-version`,
    /// or the revision of a definition.
    pub version: Option<String>,
    pub workload: Workload,
    /// The paths that the user has chosen to replicate, or to leave local.
    pub path_choices: Choices,
    /// The value of `--user`.
    pub user: Option<String>,
    /// Whether the application was started by hand, added or cloned.
    pub mode: Mode,
    /// The definition that the guard runs. It is `None` for an application that was started by hand.
    pub installation: Option<InstalledDefinition>,
    /// The values of `--with`: the applications that have to run on the same machine, and start before this one.
    pub partners: Vec<String>,
    /// The guards of the other nodes run on this machine too, as in `litefs-py dev`. They all listen on the same ports.
    pub shares_machine: bool,
    /// The addresses on which the guard accepts clients. Each leads to the address at the same position of `app_addresses`.
    pub listen_addresses: Vec<SocketAddr>,
    /// The addresses on which the application itself listens.
    pub app_addresses: Vec<SocketAddr>,
    /// The floating IP address that follows the application, and the network interface for it.
    pub floating_address: Option<AddressSpec>,
    pub interface: Option<String>,
    /// How the application's health is checked.
    pub health: HealthSettings,
    /// How long the application may take to become healthy.
    pub start_timeout: Duration,
    /// How long it may take to stop before it is killed.
    pub stop_timeout: Duration,
}

impl Settings {
    /// The application's directory on the mount.
    pub fn app_directory(&self) -> PathBuf {
        self.mount.join(&self.options.directory)
    }

    /// The application's directory, if the guard keeps a record there of the container images that have run on the data.
    /// That record keeps an older image from starting on data that a newer one has migrated.
    pub(super) fn image_record_directory(&self) -> Option<PathBuf> {
        self.mode.policy().records_images.then(|| self.app_directory())
    }

    /// Removes the record of the images that have run, so that older ones may run. The application has to be stopped.
    pub fn forget_images(&self) -> Result<(), GuardError> {
        let path = self.app_directory().join(images::RECORD_FILE);
        let is_project = matches!(self.workload, Workload::Compose { .. });
        let removed = if is_project { remove_all(&path) } else { Ok(()) };
        removed.map_err(|source| GuardError::File { what: "remove", path, source })
    }

    /// The other applications that have to run on the same machine: those of `--with`, and those that share a Docker
    /// network.
    pub fn colocated_applications(&self) -> BTreeSet<String> {
        // The shared networks are known from what `app add` saw of the running application.
        let on_shared_networks =
            self.mode.observation().into_iter().flat_map(|observed| &observed.ties);
        self.partners.iter().chain(on_shared_networks).cloned().collect()
    }

    /// Whether this machine can serve clients while the application is down here, by forwarding them to other machines.
    pub(super) fn forwards_to_other_instances(&self) -> bool {
        self.every_machine && !self.listen_addresses.is_empty()
    }

    /// Whether updates are rolling: they restart the application on one machine after the other. If such an update fails,
    /// the cluster brings the earlier images back without restoring their data.
    pub(super) fn has_rolling_updates(&self) -> bool {
        self.every_machine && self.installation.is_some()
    }

    /// How long the application may run without an answer from the leader.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.options.lease_ms)
    }
}
