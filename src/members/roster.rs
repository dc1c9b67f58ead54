//! The *roster*, which is this node's list of the cluster's members: first from the configuration, then from the Raft
//! log. The node connects to the members on it, and refuses all other nodes.
//!
//! The log's list is kept in the data directory, so that a node that was away finds the others at its next start,
//! whatever its configuration still says. Names and addresses in the log count; the configuration's addresses are
//! only for the first contact.
//!
//! While a node replays its log, or fetches it for the first time, it meets lists that are long out of date. If it
//! followed them, it would refuse the present leader's connections and never catch up. So until it has applied
//! everything that a leader has committed, it ignores lists that are older than its own. If its own is still that of
//! the configuration, it cannot tell which is older, and uses the union of both.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use litefs_py_base::durable;
use litefs_py_base::{NodeId, QuorumSet};
use litefs_py_config::Config;
use litefs_py_mesh::Peer;
use litefs_py_raft::{Member, Members, Membership};
use litefs_py_store::off_worker;

/// The file of the list, in the data directory.
pub const MEMBERS_FILE: &str = "members";

/// The members at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberList {
    pub members: BTreeMap<NodeId, RosterEntry>,
    pub voters: BTreeSet<NodeId>,
    /// The index of the log entry that the list is from, or `None` if it is wholly or partly from the configuration.
    pub index: Option<u64>,
    /// Former members, with the names that they had.
    #[serde(default)]
    pub removed: BTreeMap<NodeId, String>,
}

/// The name and address of one member.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RosterEntry {
    pub name: String,
    pub address: String,
}

impl MemberList {
    /// Finds a member by its name, ignoring case.
    pub fn by_name(&self, name: &str) -> Option<NodeId> {
        let same = |(_, member): &(_, &RosterEntry)| member.name.eq_ignore_ascii_case(name);
        self.members.iter().find(same).map(|(id, _)| *id)
    }

    /// The name of a member, or its number if it is not on the list.
    pub fn name_of(&self, id: NodeId) -> String {
        self.members.get(&id).map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    pub fn quorum_set(&self) -> QuorumSet {
        QuorumSet::from_voters(self.voters.iter().copied())
    }

    pub fn peers(&self) -> Vec<Peer> {
        let peer = |(id, member): (&NodeId, &RosterEntry)| Peer {
            id: *id,
            name: member.name.clone(),
            address: member.address.clone(),
        };
        self.members.iter().map(peer).collect()
    }

    /// Adds the members and voters of `earlier`. For an id that is in both lists, this list's entry wins.
    fn unite_with(&mut self, earlier: &Self) {
        // A node that was removed and joined again has had two ids, but names must be unique. So a member of this list is
        // left out if the other has its name under another id.
        self.members.retain(|id, member| {
            earlier.members.contains_key(id) || earlier.by_name(&member.name).is_none()
        });
        self.voters.retain(|id| self.members.contains_key(id));
        for (id, member) in &earlier.members {
            self.members.entry(*id).or_insert_with(|| member.clone());
        }
        self.voters.extend(&earlier.voters);
        self.index = None;
    }

    /// Converts the list into Raft's initial members.
    pub fn as_members(&self) -> Members {
        let member = |named: &RosterEntry| Member {
            name: named.name.clone(),
            address: named.address.clone(),
        };
        self.members.iter().map(|(id, named)| (*id, member(named))).collect()
    }
}

/// The present [`MemberList`] of this node, and the file in which it is stored.
pub struct Roster {
    path: PathBuf,
    /// The members that the configuration lists.
    configured: BTreeMap<NodeId, RosterEntry>,
    list: watch::Sender<Arc<MemberList>>,
}

impl Roster {
    /// Reads the list from `path`. If there is none, it uses `remembered`, which is the copy that is kept beside the
    /// certificate for a node that has lost its data directory, and otherwise the configuration.
    pub fn open(config: &Config, path: PathBuf, remembered: Option<MemberList>) -> Self {
        let configured: BTreeMap<NodeId, RosterEntry> = config
            .members
            .iter()
            .map(|member| {
                let name = member.name.clone();
                let address = member.address.clone();
                (NodeId(member.id), RosterEntry { name, address })
            })
            .collect();
        let list = read_file(&path).or(remembered).unwrap_or_else(|| MemberList {
            voters: configured.keys().copied().collect(),
            members: configured.clone(),
            index: None,
            removed: BTreeMap::new(),
        });
        Self { path, configured, list: watch::Sender::new(Arc::new(list)) }
    }

    /// The addresses in the configuration.
    pub fn first_contacts(&self) -> BTreeMap<NodeId, String> {
        self.configured.iter().map(|(id, member)| (*id, member.address.clone())).collect()
    }

    /// The present list.
    pub fn current(&self) -> Arc<MemberList> {
        Arc::clone(&self.list.borrow())
    }

    /// Receives each new list.
    pub fn changes(&self) -> watch::Receiver<Arc<MemberList>> {
        self.list.subscribe()
    }

    /// All members except the given one.
    pub fn others(&self, own_id: NodeId) -> Vec<NodeId> {
        self.list.borrow().members.keys().copied().filter(|id| *id != own_id).collect()
    }

    /// All voters except the given one.
    pub fn other_voters(&self, own_id: NodeId) -> Vec<NodeId> {
        self.list.borrow().voters.iter().copied().filter(|id| *id != own_id).collect()
    }

    /// Updates the roster from Raft's `membership` and the log's `removed` members, and returns whether anything
    /// changed. `is_caught_up` is true if this node has applied everything that its leader has committed.
    pub fn follow(
        &self,
        membership: &Membership,
        removed: BTreeMap<NodeId, String>,
        is_caught_up: bool,
    ) -> bool {
        let Some(index) = membership.index else { return false };
        let to_entry = |member: &Member| RosterEntry {
            name: member.name.clone(),
            address: member.address.clone(),
        };
        let members = membership.members.iter().map(|(id, member)| (*id, to_entry(member)));
        let old = self.current();
        // The id of a removed member is never used again, so the removed members only accumulate.
        let removed = old.removed.clone().into_iter().chain(removed).collect();
        let mut new = MemberList {
            members: members.collect(),
            voters: membership.voters.clone(),
            index: Some(index),
            removed,
        };
        match old.index {
            Some(old_index) if index < old_index && !is_caught_up => return false,
            None if !is_caught_up => new.unite_with(&old),
            _ => {}
        }
        if *old == new {
            return false;
        }
        self.replace(new);
        true
    }

    /// Adopts the committed list of another member if it is newer, and returns whether it was. This node would
    /// otherwise refuse the members that have joined during its absence.
    pub fn adopt(&self, mut new: MemberList) -> bool {
        let old = self.current();
        if new.index <= old.index {
            return false;
        }
        new.removed.extend(old.removed.clone());
        self.replace(new);
        true
    }

    /// Publishes a new list, and stores it if it is from the log.
    fn replace(&self, list: MemberList) {
        if list.index.is_some()
            && let Err(error) = self.write_file(&list)
        {
            tracing::warn!(path = %self.path.display(), %error, "cannot write the list of members");
        }
        self.list.send_replace(Arc::new(list));
    }

    fn write_file(&self, list: &MemberList) -> std::io::Result<()> {
        off_worker(|| durable::write(&self.path, &serde_json::to_vec_pretty(list)?))
    }
}

/// The list that is stored at `path`, unless it is missing or damaged.
fn read_file(path: &Path) -> Option<MemberList> {
    let bytes = std::fs::read(path).ok()?;
    match serde_json::from_slice(&bytes) {
        Ok(list) => Some(list),
        Err(error) => {
            tracing::warn!(
                path = %path.display(), %error,
                "the list of members cannot be read; using the configuration's"
            );
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BEHIND: bool = false;
    const CURRENT: bool = true;

    fn config() -> Config {
        let member = |id: u64| litefs_py_config::Member {
            id,
            name: format!("n{id}"),
            address: format!("h{id}:1"),
        };
        Config::new("test", 1, vec![member(1), member(2)])
    }

    fn membership(index: u64, ids: &[u64]) -> Membership {
        let member = |id: u64| Member { name: format!("n{id}"), address: format!("log{id}:1") };
        Membership {
            members: ids.iter().map(|id| (NodeId(*id), member(*id))).collect(),
            voters: ids.iter().map(|id| NodeId(*id)).collect(),
            joint: false,
            next_voters: BTreeSet::new(),
            witness: None,
            pair: BTreeSet::new(),
            index: Some(index),
        }
    }

    #[test]
    fn the_list_from_the_log_overrides_the_configuration_and_is_stored() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("members");
        let roster = Roster::open(&config(), path.clone(), None);
        assert_eq!(roster.others(NodeId(1)), [NodeId(2)]);
        assert!(
            !roster.follow(&Membership::default(), BTreeMap::new(), CURRENT),
            "the log says nothing yet"
        );
        assert!(roster.follow(&membership(7, &[2, 3]), BTreeMap::new(), CURRENT));
        assert!(!roster.follow(&membership(7, &[2, 3]), BTreeMap::new(), CURRENT));
        for roster in [roster, Roster::open(&config(), path.clone(), None)] {
            let list = roster.current();
            assert_eq!(list.members[&NodeId(2)].address, "log2:1");
            assert_eq!(roster.first_contacts()[&NodeId(2)], "h2:1");
            assert_eq!(list.members[&NodeId(3)].address, "log3:1");
            assert_eq!((list.by_name("N3"), list.by_name("n1")), (Some(NodeId(3)), None));
        }
        std::fs::write(&path, "{").unwrap();
        assert_eq!(Roster::open(&config(), path, None).others(NodeId(1)), [NodeId(2)]);
    }

    #[test]
    fn an_old_list_does_not_take_a_name_away() {
        let directory = tempfile::tempdir().unwrap();
        let roster = Roster::open(&config(), directory.path().join("members"), None);
        let mut before = membership(3, &[1, 7, 8]);
        if let Some(member) = before.members.get_mut(&NodeId(7)) {
            member.name = "n2".into();
        }
        assert!(roster.follow(&before, BTreeMap::new(), BEHIND));
        assert_eq!(roster.others(NodeId(9)), [1, 2, 8].map(NodeId));
    }

    #[test]
    fn an_old_list_removes_no_member() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("members");
        let roster = Roster::open(&config(), path.clone(), None);
        assert!(roster.follow(&membership(0, &[3]), BTreeMap::new(), BEHIND));
        assert_eq!(
            roster.others(NodeId(9)),
            [1, 2, 3].map(NodeId),
            "the leader may be any of them"
        );
        assert!(!path.exists());
        assert!(roster.follow(&membership(9, &[1, 4]), BTreeMap::new(), CURRENT));
        assert_eq!(roster.others(NodeId(9)), [1, 4].map(NodeId));
        let again = Roster::open(&config(), path, None);
        assert!(
            !again.follow(&membership(0, &[3]), BTreeMap::new(), BEHIND),
            "it is older than what is kept"
        );
        assert!(
            again.follow(&membership(8, &[1, 2]), BTreeMap::new(), CURRENT),
            "what came after it was truncated"
        );
    }
}
