//! Looks at a running application from outside, mostly through `/proc`.
//!
//! litefs-py runs applications unchanged, so it has to find out by itself what they use: their listening [`ports`],
//! their TCP [`connections`], their [`process`]es with the open files, and the SQLite [`journals`] of their databases.
//!
//! `litefs-py app add` stores what it has seen as [`Observed`]. The guards then expect the same of every later run, on
//! every machine. All functions here block the calling thread.

pub(crate) mod connections;
mod journals;
mod ports;
mod process;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::error::GuardError;
use super::needs::Need;
use super::parents::Parents;
use super::places::ContainerPath;
pub use journals::unjournaled_databases;
pub use ports::{Port, Protocol, listening_ports, numbers_in, ports_of_machine, sockets_of};
pub use process::{
    FileId, Process, find_user_of, is_interpreter, mapped_code, path_in, written_files,
};

/// What `app add` or `app update` has seen of an application. It is the part of the application's stored definition
/// that does not follow from its options.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Observed {
    /// The ports on which each service of a project has listened. Those of units are all under the empty name.
    pub ports: BTreeMap<String, BTreeSet<Port>>,
    /// The services of a project whose own health check was failing already.
    pub unhealthy: BTreeSet<String>,
    /// The units that had processes.
    pub lasting: BTreeSet<String>,
    /// How long systemd lets the units start and stop, if they say so and the user does not.
    pub activation_seconds: u64,
    pub deactivation_seconds: u64,
    /// The replicated paths that are single files.
    pub files: BTreeSet<PathBuf>,
    /// The users and groups whose files keep their names on each machine.
    pub users: BTreeSet<String>,
    /// Like `users`, for groups.
    pub groups: BTreeSet<String>,
    /// What each machine needs to have, beyond what the units or the Compose files say.
    pub needs: Vec<Need>,
    /// The Debian packages that the units' programs come from.
    pub packages: BTreeSet<String>,
    /// The files and directories with the units' configuration.
    pub settings_roots: BTreeSet<PathBuf>,
    /// The configuration files that were in those.
    pub settings_files: BTreeSet<PathBuf>,
    /// The host name that each service of a project keeps.
    pub hostnames: BTreeMap<String, String>,
    /// The paths of a project that its containers only read, relative to its directory. Each machine has a copy.
    pub frozen: BTreeSet<PathBuf>,
    /// The applications that have to run on the same machine, because they share a Docker network with this one.
    pub ties: BTreeSet<String>,
    /// The directories that a service could write, and in which it had no file. It still can, and the guard watches them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub watched: BTreeSet<PathBuf>,
    /// The directories in containers that `--replicate` has made volumes of.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub in_containers: BTreeSet<ContainerPath>,
    /// The owners and modes of the directories above the replicated paths.
    #[serde(skip_serializing_if = "Parents::is_empty")]
    pub parents: Parents,
    /// The hashes of the programs that no package owns.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub programs: BTreeMap<PathBuf, String>,
}

impl Observed {
    /// The numbers of the ports of all services.
    pub fn port_numbers(&self) -> BTreeSet<u16> {
        self.ports.values().flatten().map(|port| port.number).collect()
    }

    /// Creates the directories above the replicated paths that this machine lacks.
    pub fn create_parents(&self) -> Result<(), GuardError> {
        self.parents.create(|name| self.users.contains(name) || self.groups.contains(name))
    }

    /// The ports on which one service has listened.
    pub fn ports_of(&self, service: &str) -> impl Iterator<Item = &Port> {
        self.ports.get(service).into_iter().flatten()
    }
}

/// Joins names for a sentence, as in `a, b`.
pub fn list<T: std::fmt::Display>(all: impl IntoIterator<Item = T>) -> String {
    all.into_iter().map(|one| one.to_string()).collect::<Vec<_>>().join(", ")
}
