//! What a seed contains.

use std::collections::BTreeMap;
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::application::Application;
use crate::error::{SeedError, damaged, failed};
use crate::project::Content;
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::{date, durable};
use litefs_py_config::{self as config, Config};
use litefs_py_guard::address_bits;
use litefs_py_mesh::{SharedIdentity, SharedTls};

/// Where the files that the settings name are put.
pub const SECRETS_DIRECTORY: &str = "/etc/litefs-py";

/// It has secrets, so it does not implement `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Seed {
    pub cluster: String,
    /// Seconds since 1970.
    pub expires_seconds: u64,
    pub(crate) identity: SharedIdentity,
    /// The first one founds the cluster.
    pub machines: Vec<Machine>,
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) dns: Vec<IpAddr>,
    pub ssh_keys: Vec<String>,
    /// The text of a configuration with the settings of all nodes. Its members are placeholders.
    pub(crate) settings: String,
    /// By their names in [`SECRETS_DIRECTORY`].
    pub(crate) secrets: BTreeMap<String, Content>,
    pub applications: BTreeMap<String, Application>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<Witness>,
}

/// A witness that runs already. It gets no seed, because that would let its machine join the cluster.
#[derive(Clone, Serialize, Deserialize)]
pub struct Witness {
    pub address: String,
    pub token: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    /// An IP address or a DNS name.
    pub host: String,
    /// The port of its mesh.
    pub port: u16,
    /// The length of its network's prefix, in bits.
    pub(crate) prefix: Option<u8>,
    /// The machine that has this network card takes the address. It is in lower case, with colons.
    pub(crate) mac: Option<String>,
}

pub(crate) fn in_order_of_starting(
    all: &BTreeMap<String, Application>,
) -> Vec<(&String, &Application)> {
    let mut ordered: Vec<(&String, &Application)> = Vec::new();
    loop {
        let is_placed = |name: &String| ordered.iter().any(|(placed, _)| *placed == name);
        let is_next = |(name, one): &(&String, &Application)| {
            !is_placed(name)
                && one.options.with.iter().all(|other| is_placed(other) || !all.contains_key(other))
        };
        let Some(next) = all.iter().find(is_next) else { return ordered };
        ordered.push(next);
    }
}

impl Machine {
    /// Only the network of a machine with `mac` is known.
    pub(crate) fn is_outside_network(&self, address: IpAddr) -> bool {
        if self.mac.is_none() {
            return false;
        }
        let Ok(ip) = self.host.parse() else { return false };
        let Some(prefix) = self.prefix else { return false };
        let (own, width) = address_bits(ip);
        let (other, other_width) = address_bits(address);
        width != other_width || (own ^ other) >> (width - prefix) != 0
    }

    pub fn mesh_address(&self) -> String {
        self.address(self.port)
    }

    pub fn exchange_address(&self) -> String {
        self.address(self.exchange_port())
    }

    pub fn exchange_port(&self) -> u16 {
        self.port.saturating_sub(1)
    }

    fn address(&self, port: u16) -> String {
        let host = &self.host;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl Seed {
    /// Each application comes after those of its `with`. Those that wait for each other in a circle are left out.
    pub fn in_order_of_starting(&self) -> Vec<(&String, &Application)> {
        in_order_of_starting(&self.applications)
    }

    pub fn has_expired(&self) -> bool {
        unix_seconds() >= self.expires_seconds
    }

    pub fn expiry(&self) -> String {
        date::utc_seconds(self.expires_seconds)
    }

    pub fn tls(&self) -> Result<SharedTls, SeedError> {
        self.identity.tls().map_err(damaged)
    }

    /// The configuration that each node begins with, except for its identity.
    pub fn settings(&self) -> Result<Config, SeedError> {
        config::parse(&self.settings).map_err(|error| {
            SeedError::Input(format!(
                "this version of litefs-py refuses the seed's settings: {error}"
            ))
        })
    }

    /// Writes the files that the settings name.
    pub fn write_secrets(&self) -> Result<(), SeedError> {
        let directory = Path::new(SECRETS_DIRECTORY);
        for (name, Content(bytes)) in &self.secrets {
            let path = directory.join(name);
            let unwritable = failed("write", &path);
            fs::create_dir_all(directory).map_err(&unwritable)?;
            durable::write_with_mode(directory, name, 0o600, bytes).map_err(unwritable)?;
        }
        Ok(())
    }
}
