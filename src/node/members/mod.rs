//! Who belongs to the cluster, who leads it, and how both change.
//!
//! [`Roster`] is the list of members as this node knows it, [`Leaders`] follows who leads. [`Membership`] holds
//! both beside Raft and the mesh; the other files add to it what operators ask for, how new nodes are let in,
//! how certificates are renewed, and what a node checks by itself as long as it runs.

mod address;
mod administration;
mod admission;
mod blocks;
mod caretaker;
mod certificates;
mod commit_pause;
pub mod founding;
mod group;
mod leader_history;
mod leaders;
mod membership;
mod mesh;
mod peer_watch;
mod resizing;
mod roster;
mod rotation;
mod stale_copy;
mod steps;
mod switchover;

pub use caretaker::{follow_members, listen_for_removal, take_care, tell_mesh};
pub use certificates::Certificates;
pub use founding::{FirstStep, Found, file_of, first_step, known_members, remember, remembered};
pub use group::NodeGroup;
pub use leader_history::LeaderHistory;
pub use leaders::Leaders;
pub use membership::Membership;
pub use mesh::make_mesh;
pub use peer_watch::watch_peers;
pub use roster::{Known, MEMBERS_FILE, Named, Roster};
