//! The content of a seed, and how it is stored.
//!
//! A seed is the one secret file from which blank machines form a cluster and start its applications. `litefs-py seed`
//! makes it from the user's description, and every machine gets the same copy. It is stored as JSON with a format
//! number, and a later release has to read the seeds of all earlier ones.

use std::collections::BTreeMap;
use std::fs;
use std::io::Read;
use std::net::IpAddr;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::application::Application;
use crate::error::{SeedError, damaged, failed};
use crate::project::Content;
use litefs_py_base::clock::unix_seconds;
use litefs_py_base::{date, durable, text};
use litefs_py_config::{self as config, Config};
use litefs_py_guard::address_bits;
use litefs_py_mesh::{SharedIdentity, SharedTls};

/// The directory on each machine for the secret files that the settings name, such as the backup's key.
pub const SECRETS_DIRECTORY: &str = "/etc/litefs-py";

/// Everything that the machines need to form a cluster. It has secrets, so it does not implement `Debug`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Seed {
    /// The name of the cluster.
    pub cluster: String,
    /// When the seed stops letting machines in, in seconds since 1970.
    pub expires_seconds: u64,
    /// The key and the certificate with which the machines authenticate each other before the cluster exists.
    pub(crate) identity: SharedIdentity,
    /// All machines. The first one founds the cluster.
    pub machines: Vec<Machine>,
    /// The gateway and the DNS servers, for the machines whose network the seed sets.
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) dns: Vec<IpAddr>,
    /// Lines for root's `authorized_keys`.
    pub ssh_keys: Vec<String>,
    /// The text of a configuration file with the settings of all nodes. The keys that identify a node and list the
    /// members have placeholder values, which each machine replaces.
    pub(crate) settings: String,
    /// The secret files, by their names in [`SECRETS_DIRECTORY`].
    pub(crate) secrets: BTreeMap<String, Content>,
    pub applications: BTreeMap<String, Application>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<Witness>,
}

/// A witness, the tie-breaker that lets either of two nodes continue alone. It has to be running already, and gets no
/// seed, because that would let its machine join the cluster.
#[derive(Clone, Serialize, Deserialize)]
pub struct Witness {
    pub address: String,
    pub token: String,
}

/// One machine of a seed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Machine {
    pub name: String,
    /// An IP address or a DNS name.
    pub host: String,
    /// The port on which its node accepts the other nodes. Their connections are called the mesh.
    pub port: u16,
    /// The length of its network's prefix, in bits.
    pub(crate) prefix: Option<u8>,
    /// The MAC address, in lower case with colons. If it is set, the machine that has this card gives itself the
    /// address `host`.
    pub(crate) mac: Option<String>,
}

/// Implements [`Seed::in_order_of_starting`], for applications that are not in a seed yet.
pub(crate) fn in_order_of_starting(
    applications: &BTreeMap<String, Application>,
) -> Vec<(&String, &Application)> {
    // A topological sort: each round appends the first application that waits for no other one.
    let mut ordered: Vec<(&String, &Application)> = Vec::new();
    loop {
        let is_placed = |name: &String| ordered.iter().any(|(placed, _)| *placed == name);
        // A name that is no application does not hold anything up. It is reported elsewhere.
        let must_wait_for = |other: &String| !is_placed(other) && applications.contains_key(other);
        let can_start = |(name, application): &(&String, &Application)| {
            !is_placed(name) && !application.options.with.iter().any(must_wait_for)
        };
        let Some(next) = applications.iter().find(can_start) else { return ordered };
        ordered.push(next);
    }
}

impl Machine {
    /// Returns whether `address` is known to be outside this machine's network. Only the network of one with `mac` is
    /// known.
    pub(crate) fn is_outside_network(&self, address: IpAddr) -> bool {
        if self.mac.is_none() {
            return false;
        }
        let Ok(ip) = self.host.parse() else { return false };
        let Some(prefix) = self.prefix else { return false };
        // Each address becomes a number and its width in bits, which is 32 for IPv4 and 128 for IPv6.
        let (own, width) = address_bits(ip);
        let (other, other_width) = address_bits(address);
        if width != other_width {
            return true;
        }
        let host_bits = width - prefix;
        own >> host_bits != other >> host_bits
    }

    /// Returns the address at which the other nodes reach this machine's node.
    pub fn mesh_address(&self) -> String {
        self.address(self.port)
    }

    /// Returns the address at which this machine answers the other machines of the seed, even without a node.
    pub fn exchange_address(&self) -> String {
        self.address(self.exchange_port())
    }

    /// The port of [`Self::exchange_address`], which is the node's port minus one.
    pub fn exchange_port(&self) -> u16 {
        self.port.saturating_sub(1)
    }

    fn address(&self, port: u16) -> String {
        let host = &self.host;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }
}

impl Seed {
    /// Returns the applications in an order in which they can start. The option `with` of an application names others
    /// that have to start before it. Applications that wait for each other in a cycle are left out.
    pub fn in_order_of_starting(&self) -> Vec<(&String, &Application)> {
        in_order_of_starting(&self.applications)
    }

    pub fn has_expired(&self) -> bool {
        unix_seconds() >= self.expires_seconds
    }

    /// Formats the time of expiry.
    pub fn expiry(&self) -> String {
        date::format_utc_seconds(self.expires_seconds)
    }

    /// Returns the TLS configuration for connections between the machines of this seed.
    pub fn tls(&self) -> Result<SharedTls, SeedError> {
        self.identity.tls().map_err(damaged)
    }

    /// Returns the configuration that each node begins with, except for its identity.
    pub fn settings(&self) -> Result<Config, SeedError> {
        config::parse(&self.settings).map_err(|error| {
            SeedError::Input(format!(
                "this version of litefs-py refuses the seed's settings: {error}"
            ))
        })
    }

    /// Writes the secret files that the settings name to this machine.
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

/// The version of the stored format. Format 2 differs from format 1 only in the optional witness.
const FORMAT: u32 = 2;

/// The size limit of a stored seed. It is above what the largest projects take in Base64.
pub const SEED_BYTES_MAX: u64 = 32 << 20;

/// A seed as it is stored: its fields, and the version of the format.
#[derive(Serialize)]
struct StoredSeed<'a> {
    format: u32,
    #[serde(flatten)]
    seed: &'a Seed,
}

/// The part of a stored seed that every version can read.
#[derive(Deserialize)]
struct Header {
    format: u32,
}

impl Seed {
    /// Returns the content of the seed's file, which is JSON.
    pub fn encode(&self) -> Result<String, SeedError> {
        let text = serde_json::to_string_pretty(&StoredSeed { format: FORMAT, seed: self })
            .map_err(damaged)?
            + "\n";
        if text.len() as u64 > SEED_BYTES_MAX { Err(SeedError::TooLarge) } else { Ok(text) }
    }

    /// Reads a seed from its file, and fails if that is larger than [`SEED_BYTES_MAX`]. The user may have saved the
    /// file with an editor, so `text::decode` accepts the text encodings that editors write. `path` is only for errors.
    pub fn read(file: impl Read, path: &Path) -> Result<Self, SeedError> {
        let mut bytes = Vec::new();
        file.take(SEED_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(failed("read", path))?;
        if bytes.len() as u64 > SEED_BYTES_MAX {
            return Err(SeedError::TooLarge);
        }
        Self::decode(&text::decode(&bytes).map_err(damaged)?)
    }

    /// Parses the text of a seed of this or an earlier format.
    pub fn decode(text: &str) -> Result<Self, SeedError> {
        let Header { format } = serde_json::from_str(text).map_err(damaged)?;
        if format > FORMAT {
            return Err(SeedError::LaterVersion);
        }
        serde_json::from_str(text).map_err(damaged)
    }
}
