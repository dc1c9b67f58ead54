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
/// A container gets its address only as it starts. So an address that is in `subnets`, but in neither of the other two
/// sets, may be about to become the project's.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Addresses {
    /// The subnets of all the project's networks.
    pub subnets: BTreeSet<String>,
    /// The gateways, and the containers of other projects.
    pub of_others: BTreeSet<String>,
    /// The whole subnets of the networks that the project has for itself, and its containers in the shared networks.
    pub of_project: BTreeSet<String>,
    /// One of the networks is *shared*: it is external, or has a container of another project.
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
    let joins_container = |mode: &String| mode.starts_with("container:");
    let is_no_bridge = |driver: &String| driver != "bridge";
    if services().flat_map(|service| &service.ports).any(|published| published.port().is_none()) {
        Some("it publishes a range of ports, or a port that Docker chooses")
    } else if services().any(|service| service.network_mode.as_ref().is_some_and(joins_container))
        || config.networks.values().any(|network| network.driver.as_ref().is_some_and(is_no_bridge))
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
        let mut is_external_by_name: BTreeMap<_, _> = config
            .named_networks()
            .map(|(name, network)| (name.as_str(), network.external))
            .collect();
        // Docker's default network, `bridge`, is open to all containers, so it counts as external.
        if config.services.values().any(|service| service.network_mode.as_deref() == Some("bridge"))
        {
            is_external_by_name.insert("bridge", true);
        }
        let mut addresses = Self::default();
        let mut networks = Vec::new();
        for (name, is_external) in is_external_by_name {
            let path = format!("/networks/{}", percent_encode_path(name));
            match project.docker.get::<Network>(&path).await.map_err(io::Error::other)? {
                Some(network) => networks.push((network, is_external)),
                None => addresses.lacks_network = true,
            }
        }

        // The project's containers are listed after the networks. In the other order, one that starts in between would
        // be a member of a network, and would be taken for another project's.
        let containers = project.all_containers().await.map_err(io::Error::other)?;
        let is_of_project = |id: &String| containers.0.iter().any(|container| container.id == *id);
        for (network, is_external) in networks {
            if network.driver != "bridge" {
                return Err(io::Error::other(NO_BRIDGE));
            }
            let members = network.containers.unwrap_or_default();
            let is_shared = is_external || !members.keys().all(is_of_project);
            addresses.is_shared |= is_shared;
            for Pool { subnet, gateway } in network.ipam.config.unwrap_or_default() {
                addresses.of_others.extend(address_in(&gateway));
                if !is_shared {
                    addresses.of_project.insert(subnet.clone());
                }
                addresses.subnets.insert(subnet);
            }
            // In a shared network, each container's addresses have to be listed.
            if is_shared {
                for (id, Member { ipv4, ipv6 }) in &members {
                    let set = if is_of_project(id) {
                        &mut addresses.of_project
                    } else {
                        &mut addresses.of_others
                    };
                    set.extend([ipv4, ipv6].into_iter().filter_map(|text| address_in(text)));
                }
            }
        }
        Ok(addresses)
    }
}
