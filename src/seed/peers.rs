//! Makes the seed of machines that share only a list of peers and a secret.

use std::collections::BTreeMap;

use crate::description::host;
use crate::error::SeedError;
use crate::secret::Secret;
use crate::seed::{Machine, Seed};
use litefs_py_base::member_address::check_member;
use litefs_py_config::{self as config, Config};
use litefs_py_mesh::SharedIdentity;

fn input(why: impl std::fmt::Display) -> SeedError {
    SeedError::Input(why.to_string())
}

/// `peer` is `NAME=HOST`, or a name that is also the host.
fn machine(peer: &str, port: u16) -> Result<Machine, SeedError> {
    let wrong = |why: &dyn std::fmt::Display| input(format!("the peer {peer:?}: {why}"));
    let (name, address) = peer.split_once('=').unwrap_or((peer, peer));
    let name = name.trim().to_owned();
    check_member(&name, "host:1").map_err(|why| wrong(&why))?;
    match host(address.trim()) {
        Ok((host, None)) => Ok(Machine { name, host, port, prefix: None, mac: None }),
        Ok(_) => Err(wrong(&"write its address without a prefix")),
        Err(why) => Err(wrong(&why)),
    }
}

/// They are sorted by name, so that the order of a list does not decide who founds the cluster.
fn machines(peers: &[String], port: u16) -> Result<Vec<Machine>, SeedError> {
    let mut machines: Vec<Machine> = Vec::new();
    for peer in peers {
        let new = machine(peer, port)?;
        if machines.iter().any(|other| other.name == new.name || other.host == new.host) {
            return Err(input(format!(
                "the peer {peer:?} has the name or the host of another one"
            )));
        }
        machines.push(new);
    }
    if machines.is_empty() {
        return Err(input(
            "list the peers: one to begin with, and three to survive the loss of one",
        ));
    }
    machines.sort_by(|one, other| one.name.cmp(&other.name));
    Ok(machines)
}

impl Seed {
    /// The seeds that several machines make of the same secret accept each other. They never expire.
    pub fn of_peers(
        cluster: &str,
        peers: &[String],
        secret: &Secret,
        settings: &Config,
    ) -> Result<Self, SeedError> {
        check_member(cluster, "host:1").map_err(|why| input(format!("the cluster: {why}")))?;
        let machines = machines(peers, settings.mesh.listen.port())?;
        // Rule 83: machines whose lists disagree on the founder do not answer each other, or two could found at once.
        let key = secret.key(&format!("litefs-py seed {cluster} {}", machines[0].name));
        Ok(Self {
            cluster: cluster.to_owned(),
            expires_seconds: u64::MAX,
            identity: SharedIdentity::of_secret(&key).map_err(input)?,
            machines,
            gateway: None,
            dns: Vec::new(),
            ssh_keys: Vec::new(),
            settings: config::show_changed(settings).map_err(input)?,
            secrets: BTreeMap::new(),
            applications: BTreeMap::new(),
            witness: None,
        })
    }
}
