//! Finds the addresses of a Compose project's containers, for the firewall that keeps clients from a new release.
//!
//! Closing the published ports is not enough, because a proxy or the machine itself can reach a container by its
//! address in a Docker network. The firewall has to block those connections, but not the project's internal ones, nor
//! those to other containers in a shared network. [`Addresses`] tells these apart.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use serde::Deserialize;

use crate::compose::Project;
use crate::compose::config::Config;
use litefs_py_mesh::http::percent_encode_path;

/// Who has which addresses in the project's networks. Each is an address or a subnet, as nftables reads it.
///
/// A container gets its address only as it starts. So every address of these networks counts as a possible one of the
/// project's, unless it is known to be another container's.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    /// The subnets of all the project's networks.
    pub subnets: BTreeSet<String>,
    /// The gateways, and the containers of other projects.
    pub others: BTreeSet<String>,
    /// The project's containers, and the subnets that it has for itself.
    pub own: BTreeSet<String>,
    /// Containers of other projects can be in one of these networks.
    pub is_shared: bool,
    /// One of the networks does not exist yet.
    pub lacks_network: bool,
}

/// A network, as the engine describes it (`GET /networks/{id}` of its API).
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Network {
    driver: String,
    #[serde(rename = "IPAM")]
    ipam: Ipam,
    /// The attached containers, by their ids.
    containers: Option<BTreeMap<String, Member>>,
}

/// The address management of a network.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Ipam {
    config: Option<Vec<Pool>>,
}

/// One subnet of a network.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Pool {
    subnet: String,
    gateway: String,
}

/// The addresses of an attached container, each with its prefix length, or empty.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Member {
    #[serde(rename = "IPv4Address")]
    ipv4: String,
    #[serde(rename = "IPv6Address")]
    ipv6: String,
}

const NO_BRIDGE: &str = "it is in a network whose packets do not pass the machine's firewall";

/// Why a firewall on the machine cannot cover this project. Returns `None` if it can.
pub fn obstacle(config: &Config) -> Option<&'static str> {
    let services = || config.services.values();
    let joins_other = |mode: &String| mode.starts_with("container:");
    if services().flat_map(|service| &service.ports).any(|it| it.port().is_none()) {
        Some("it publishes a range of ports, or a port that Docker chooses")
    } else if services().any(|service| service.network_mode.as_ref().is_some_and(joins_other))
        || config.networks.values().any(|it| it.driver.as_ref().is_some_and(|it| it != "bridge"))
    {
        Some(NO_BRIDGE)
    } else {
        None
    }
}

/// The address in a text such as `172.18.0.2/16`.
fn address_in(text: &str) -> Option<String> {
    Some(text.split('/').next()?.parse::<IpAddr>().ok()?.to_string())
}

impl Addresses {
    /// Asks Docker about the project's networks and containers. Fails for a network that is no bridge.
    pub async fn for_project(project: &Project, config: &Config) -> io::Result<Self> {
        let mut names: BTreeMap<_, _> =
            config.named_networks().map(|(name, it)| (name.as_str(), it.external)).collect();
        if config.services.values().any(|it| it.network_mode.as_deref() == Some("bridge")) {
            names.insert("bridge", true);
        }
        let mut all = Self::default();
        let mut networks = Vec::new();
        for (name, is_external) in names {
            let path = format!("/networks/{}", percent_encode_path(name));
            let found = project.docker.get::<Network>(&path).await.map_err(io::Error::other)?;
            all.lacks_network |= found.is_none();
            networks.extend(found.map(|network| (network, is_external)));
        }
        // The containers are listed after the networks, so that each one of the project that a network names is known.
        let started = project.started().await.map_err(io::Error::other)?;
        let is_own = |id: &String| started.0.iter().any(|container| container.id == *id);
        for (network, is_external) in networks {
            if network.driver != "bridge" {
                return Err(io::Error::other(NO_BRIDGE));
            }
            let members = network.containers.unwrap_or_default();
            let is_shared = is_external || !members.keys().all(is_own);
            all.is_shared |= is_shared;
            for Pool { subnet, gateway } in network.ipam.config.unwrap_or_default() {
                all.others.extend(address_in(&gateway));
                if !is_shared {
                    all.own.insert(subnet.clone());
                }
                all.subnets.insert(subnet);
            }
            if !is_shared {
                continue;
            }
            for (id, Member { ipv4, ipv6 }) in &members {
                let set = if is_own(id) { &mut all.own } else { &mut all.others };
                set.extend([ipv4, ipv6].into_iter().filter_map(|it| address_in(it)));
            }
        }
        Ok(all)
    }
}
