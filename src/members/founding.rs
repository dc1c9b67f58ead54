//! Makes sure that a cluster is founded only once. A second founding would begin an empty Raft log beside the real one.
//!
//! What a node finds at its start decides whether it may found a cluster ([`first_step`]):
//!
//! | Has a Raft log | `bootstrap` is set | Has a founding file | Knows other voters | What the node does |
//! |---|---|---|---|---|
//! | yes | any | any | any | Continues |
//! | no | any | yes | yes | Gets the data from the others |
//! | no | any | yes | no | Does not start: only an operator knows where its data is |
//! | no | yes | no | any | Founds the cluster. If others are configured, they first have to say that they are new too. |
//! | no | no | no | any | Waits for the others |
//!
//! The *founding file* lies beside the node's certificate, and says that the cluster exists ([`remember`] writes it,
//! and [`remembered`] reads it). So a node with these certificates never founds another cluster, even without its data
//! directory. The file also lists the members, for a node that has lost its data and has to find them.
//!
//! A machine that was restored from a backup, with all its files, passes this check. `stale_copy.rs` deals with that.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::roster::{MEMBERS_FILE, MemberList, Roster};
use litefs_py_base::durable;
use litefs_py_config::Config;
use litefs_py_store::off_worker;

/// The content of the founding file, which is beside the node's certificate.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct FoundingFile {
    cluster: String,
    node: u64,
    /// The members as this node knew them last.
    known: MemberList,
}

/// The path of the founding file that belongs to this certificate.
#[must_use]
pub fn founding_file_path(certificate: &Path) -> PathBuf {
    certificate.with_extension("cluster")
}

/// Reads the members from the founding file. Returns `None` if there is no intact file for this cluster and node.
pub fn remembered(config: &Config) -> Option<MemberList> {
    let path = founding_file_path(&config.mesh.tls.cert);
    let bytes = std::fs::read(&path).ok()?;
    match serde_json::from_slice::<FoundingFile>(&bytes) {
        Ok(founded) if founded.cluster == config.cluster && founded.node == config.node.id => {
            Some(founded.known)
        }
        // The file belongs to another cluster or another node.
        Ok(_) => None,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "cannot read which cluster this node belongs to");
            None
        }
    }
}

/// Whether a founding file exists that cannot be read or understood. It may be this cluster's, so the node has to assume
/// that the cluster was founded.
pub fn has_damaged_founding_file(config: &Config) -> bool {
    match std::fs::read(founding_file_path(&config.mesh.tls.cert)) {
        Ok(bytes) => serde_json::from_slice::<FoundingFile>(&bytes).is_err(),
        Err(error) => error.kind() != std::io::ErrorKind::NotFound,
    }
}

/// Writes the founding file with these members, unless it says the same already. A failure is only logged.
pub fn save_founding_file(config: &Config, known: &MemberList) {
    let path = founding_file_path(&config.mesh.tls.cert);
    let cluster = config.cluster.clone();
    let node = config.node.id;
    let founded = FoundingFile { cluster, node, known: known.clone() };
    let written = serde_json::to_vec_pretty(&founded).map_err(std::io::Error::from);
    let written = written.and_then(|bytes| {
        off_worker(|| match std::fs::read(&path) {
            Ok(stored) if stored == bytes => Ok(()),
            _ => durable::write(&path, &bytes),
        })
    });
    if let Err(error) = written {
        // The certificates may be in a directory that is read-only.
        tracing::warn!(
            path = %path.display(), %error,
            "cannot remember the members: keep bootstrap: true out of the configuration from now on"
        );
    }
}

/// What a node finds at its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StartupState {
    pub has_log: bool,
    /// Whether the configuration says `bootstrap: true`.
    pub may_bootstrap: bool,
    /// Whether the founding file exists.
    pub was_founded: bool,
    /// How many other voters this node knows.
    pub others: usize,
}

/// What the node does at its start.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FirstStep {
    /// Continues with its log.
    Continue,
    /// Founds a new cluster, unless another node does.
    FoundCluster,
    /// Waits for the other members.
    Wait,
    /// Gets the data from the other members.
    Fetch,
    /// Does not start, because an operator has to decide.
    Stop,
}

/// Names and addresses of the members, for commands that run while the node is stopped.
#[must_use]
pub fn known_members(config: &Config) -> Vec<(String, String)> {
    // The roster is the stored list of members. Without one, it uses the founding file, and then the configuration.
    let roster = Roster::open(config, config.data_dir.join(MEMBERS_FILE), remembered(config));
    let known = roster.current();
    known.members.values().map(|member| (member.name.clone(), member.address.clone())).collect()
}

/// Decides what a starting node does, by the table at the top of this file.
#[must_use]
pub fn first_step(state: StartupState) -> FirstStep {
    match state {
        StartupState { has_log: true, .. } => FirstStep::Continue,
        StartupState { was_founded: true, others: 1.., .. } => FirstStep::Fetch,
        StartupState { was_founded: true, .. } => FirstStep::Stop,
        StartupState { may_bootstrap: true, .. } => FirstStep::FoundCluster,
        StartupState { .. } => FirstStep::Wait,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_config::example;

    const CONFIGURED: bool = true;
    const FOUNDED: bool = true;
    const NOT_CONFIGURED: bool = false;
    const NOT_FOUNDED: bool = false;
    const NO_LOG: bool = false;

    /// No combination of lost data, restored data and restarts founds a second cluster.
    #[test]
    fn a_cluster_is_founded_once() {
        let all = |has_log, is_configured, was_founded, others| {
            first_step(StartupState { has_log, may_bootstrap: is_configured, was_founded, others })
        };
        for bits in 0..16_u8 {
            let bit = |n: u8| bits & (1 << n) != 0;
            let step = all(bit(0), bit(1), bit(2), usize::from(bit(3)));
            let may_found = !bit(0) && bit(1) && !bit(2);
            assert_eq!(step == FirstStep::FoundCluster, may_found, "{bits:04b}");
            assert_eq!(step == FirstStep::Continue, bit(0), "{bits:04b}");
        }
        assert_eq!(all(NO_LOG, CONFIGURED, FOUNDED, 2), FirstStep::Fetch, "a disk was wiped");
        assert_eq!(all(NO_LOG, CONFIGURED, FOUNDED, 0), FirstStep::Stop, "it was the only one");
        assert_eq!(all(NO_LOG, NOT_CONFIGURED, NOT_FOUNDED, 2), FirstStep::Wait, "a new member");
    }

    #[test]
    fn the_founding_file_of_another_node_is_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let mut config = example();
        config.mesh.tls.cert = directory.path().join("node.crt");
        assert_eq!(remembered(&config), None);
        let known = MemberList { index: Some(7), ..MemberList::default() };
        save_founding_file(&config, &known);
        assert_eq!(remembered(&config), Some(known));
        config.node.id += 1;
        assert_eq!(remembered(&config), None);
        assert!(!has_damaged_founding_file(&config));
        std::fs::write(founding_file_path(&config.mesh.tls.cert), "{").unwrap();
        assert_eq!(remembered(&config), None);
        assert!(has_damaged_founding_file(&config));
    }
}
