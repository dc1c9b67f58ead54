//! Makes a seed without a file, for the containers of `litefs-py serve`.
//!
//! A [`Seed`] is what machines without data need to form a cluster: the list of the machines, their settings, and a TLS
//! identity with which they authenticate each other. Containers get only a list of peers and a shared [`Secret`].
//! [`Seed::from_peers`] derives the identity from that secret, so that each container makes the same seed by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;

use ring::pbkdf2;

use crate::description::parse_host;
use crate::error::SeedError;
use crate::seed::{Machine, Seed};
use litefs_py_base::member_address::check_member;
use litefs_py_base::text;
use litefs_py_config::{self as config, Config};
use litefs_py_mesh::SharedIdentity;

/// `check_member` checks a name together with an address. With this valid address, it checks only the name.
const DUMMY_ADDRESS: &str = "host:1";

/// The shortest secret.
const CHARACTERS_MIN: usize = 32;
/// The fewest different characters in a secret. A random one almost never has fewer: among secrets of 32 hexadecimal
/// digits, about one in thirty million does.
const DIFFERENT_CHARACTERS_MIN: usize = 8;
/// The iterations of PBKDF2. Whoever reaches a machine's port sees a signature by the key, and can test guesses against
/// it offline, so each guess has to be slow.
const ITERATIONS: NonZeroU32 = NonZeroU32::new(600_000).unwrap();

/// The secret that the containers of a cluster share. It does not implement `Debug`, so that no message shows it.
pub struct Secret(String);

impl Secret {
    /// Accepts a secret unless it is plainly not random. No check can prove that it is.
    pub fn new(bytes: &[u8]) -> Result<Self, SeedError> {
        let refuse = |why: &str| {
            SeedError::Input(format!("the secret {why}; make one with: openssl rand -hex 32"))
        };
        let text = text::key(bytes).map_err(|_| refuse("is not one line of ASCII"))?;
        if text.len() < CHARACTERS_MIN {
            return Err(refuse(&format!("has fewer than {CHARACTERS_MIN} characters")));
        }
        // A text that repeats every n characters, such as `abcabcab`, equals itself shifted by n.
        let characters = text.as_bytes();
        let is_periodic =
            (1..=characters.len() / 2).any(|period| characters.starts_with(&characters[period..]));
        if is_periodic
            || characters.iter().collect::<BTreeSet<_>>().len() < DIFFERENT_CHARACTERS_MIN
        {
            return Err(refuse("repeats itself"));
        }
        Ok(Self(text))
    }

    /// Derives a key from the secret.
    pub(crate) fn key(&self, salt: &str) -> [u8; 32] {
        let mut key = [0; 32];
        let algorithm = pbkdf2::PBKDF2_HMAC_SHA256;
        pbkdf2::derive(algorithm, ITERATIONS, salt.as_bytes(), self.0.as_bytes(), &mut key);
        key
    }
}

fn input_error(why: impl std::fmt::Display) -> SeedError {
    SeedError::Input(why.to_string())
}

/// Parses a peer, which is `NAME=HOST`, or a name that is also the host.
fn parse_peer(peer: &str, port: u16) -> Result<Machine, SeedError> {
    let wrong = |why: &dyn std::fmt::Display| input_error(format!("the peer {peer:?}: {why}"));
    let (name, address) = peer.split_once('=').unwrap_or((peer, peer));
    let name = name.trim().to_owned();
    check_member(&name, DUMMY_ADDRESS).map_err(|why| wrong(&why))?;
    // `host` parses an address into the host and an optional prefix length, as in `10.0.0.1/24`.
    match parse_host(address.trim()) {
        Ok((host, None)) => Ok(Machine { name, host, port, prefix: None, mac: None }),
        Ok((_, Some(_))) => Err(wrong(&"write its address without a prefix")),
        Err(why) => Err(wrong(&why)),
    }
}

/// Parses all peers, and sorts them by name. The first machine of a seed founds the cluster, and the sorting makes that
/// the same one in each container, however its list is ordered.
fn parse_peers(peers: &[String], port: u16) -> Result<Vec<Machine>, SeedError> {
    let mut machines: Vec<Machine> = Vec::new();
    for peer in peers {
        let new = parse_peer(peer, port)?;
        if machines.iter().any(|other| other.name == new.name || other.host == new.host) {
            return Err(input_error(format!(
                "the peer {peer:?} has the name or the host of another one"
            )));
        }
        machines.push(new);
    }
    if machines.is_empty() {
        return Err(input_error(
            "list the peers: one to begin with, and three to survive the loss of one",
        ));
    }
    machines.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(machines)
}

impl Seed {
    /// Makes the seed of these peers. The seeds that several machines make of the same secret accept each other, and
    /// never expire.
    pub fn from_peers(
        cluster: &str,
        peers: &[String],
        secret: &Secret,
        settings: &Config,
    ) -> Result<Self, SeedError> {
        check_member(cluster, DUMMY_ADDRESS)
            .map_err(|why| input_error(format!("the cluster: {why}")))?;
        let machines = parse_peers(peers, settings.mesh.listen.port())?;
        // The founder's name is part of the salt, so machines whose lists disagree on it do not answer each other.
        // Otherwise two of them could found a cluster at once.
        let key = secret.key(&format!("litefs-py seed {cluster} {}", machines[0].name));
        Ok(Self {
            cluster: cluster.to_owned(),
            expires_seconds: u64::MAX,
            identity: SharedIdentity::from_secret(&key).map_err(input_error)?,
            machines,
            gateway: None,
            dns: Vec::new(),
            ssh_keys: Vec::new(),
            settings: config::show_changed(settings).map_err(input_error)?,
            secrets: BTreeMap::new(),
            applications: BTreeMap::new(),
            witness: None,
        })
    }
}
