//! The members of the cluster: who belongs to it, who leads it, and how both change.
//!
//! - [`Roster`] is this node's list of the members. [`make_mesh`] connects to them over TLS, with the [`Certificates`].
//! - [`Peers`] is how the rest of the node reaches the members, and proposes changes of the replicated state.
//! - [`NodeGroup`] presents the members, the leader and Raft to the code that commits transactions.
//! - [`LeaderTracker`] notes in the [`History`] who leads, and why the leader has changed.
//! - [`MembershipManager`] changes the members. It carries out operators' requests, admits new nodes and renews
//!   certificates.
//!
//! A cluster is founded only once, and a node that is a stale copy stops, so there is only one history of the data. The
//! leader refuses a change that would cost the cluster its quorum. A change that has to wait holds up no other.
#![forbid(unsafe_code)]

mod address;
mod administration;
mod admission;
mod blocks;
mod caretaker;
mod certificates;
mod commit_pause;
mod contact;
mod endpoints;
mod engine;
mod founding;
mod group;
mod history;
mod lag;
mod leaders;
mod membership;
mod mesh;
mod own_address;
mod page_size;
mod peer_watch;
mod peers;
mod raft_port;
mod reconciling;
mod renewal;
mod returning;
mod roster;
mod rotation;
mod stale_copy;
mod steps;
mod switchover;
mod witness;

pub use caretaker::{follow_members, listen_for_removal, maintain_membership, tell_mesh};
pub use certificates::Certificates;
pub use certificates::TlsFileError;
pub use engine::OtherEngine;
pub use founding::{
    FirstStep, StartupState, first_step, founding_file_path, has_damaged_founding_file,
    known_members, remembered, save_founding_file,
};
pub use group::NodeGroup;
pub use history::History;
pub use leaders::LeaderTracker;
pub use membership::{FilesCell, MembershipManager};
pub use mesh::make_mesh;
pub use peer_watch::watch_peers;
pub use peers::ChangeFailure;
pub use peers::Peers;
pub use raft_port::{RaftPort, leadership_of};
pub use renewal::keep_certificate;
pub use roster::{MEMBERS_FILE, MemberList, Roster, RosterEntry};
pub use stale_copy::DuplicateNode;
