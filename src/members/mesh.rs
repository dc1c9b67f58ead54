//! Sets up the *mesh*, which is the set of mutual TLS connections between the nodes.

use super::certificates::Certificates;
use super::roster::Roster;
use litefs_py_base::NodeId;
use litefs_py_config::Config;
use litefs_py_mesh::{Mesh, MeshConfig, MeshError, Peer};

/// Creates this node's mesh for the members on its roster. The addresses in the configuration are tried as first
/// contacts.
pub fn make_mesh(
    config: &Config,
    roster: &Roster,
    certificates: &Certificates,
) -> Result<Mesh, MeshError> {
    let me = Peer {
        id: NodeId(config.node.id),
        name: config.node.name.clone(),
        address: config.mesh.listen.to_string(),
    };
    let mesh = Mesh::new(MeshConfig {
        cluster: config.cluster.clone(),
        local: me,
        peers: roster.current().peers(),
        identity: certificates.identity(),
        ca_pem: certificates.ca_pem(),
    })?;
    mesh.set_fallback_addresses(roster.first_contacts());
    Ok(mesh)
}
