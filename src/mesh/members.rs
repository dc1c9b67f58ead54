//! The members of the cluster, as far as the mesh needs to know them.

use std::collections::BTreeMap;

use super::MeshError;
use super::identity::names;
use litefs_py_base::NodeId;

/// One node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Peer {
    pub id: NodeId,
    /// One DNS label. The DNS name in the certificate begins with it.
    pub name: String,
    /// `host:port`. The host may be a name; the certificate is checked by the name of the node
    /// only.
    pub address: String,
}

/// The other members. Their names differ in more than case.
#[derive(Debug, Default)]
pub struct Members {
    by_id: BTreeMap<NodeId, Peer>,
}

impl Members {
    /// Ignores `me` in `peers`.
    pub fn new(me: &Peer, peers: Vec<Peer>) -> Result<Members, MeshError> {
        names::check(&me.name)?;
        let mut by_id = BTreeMap::new();
        for peer in peers.into_iter().filter(|peer| peer.id != me.id) {
            names::check(&peer.name)?;
            let same_name = |other: &Peer| other.name.eq_ignore_ascii_case(&peer.name);
            if same_name(me) || by_id.values().any(same_name) || by_id.contains_key(&peer.id) {
                return Err(MeshError::Duplicate { id: peer.id, name: peer.name });
            }
            by_id.insert(peer.id, peer);
        }
        Ok(Members { by_id })
    }

    pub fn get(&self, id: NodeId) -> Option<&Peer> {
        self.by_id.get(&id)
    }

    pub fn by_name(&self, name: &str) -> Option<&Peer> {
        self.by_id.values().find(|peer| peer.name.eq_ignore_ascii_case(name))
    }

    pub fn iter(&self) -> impl Iterator<Item = &Peer> {
        self.by_id.values()
    }
}
