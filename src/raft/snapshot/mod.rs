//! Raft snapshots, and the other bulk transfers between nodes.
//!
//! A snapshot ([`SnapshotData`]) is the replicated state, which is the cluster's metadata as of one log entry, and every
//! database as of that entry or a later one. The leader sends it to a node whose next entries are no longer in the log
//! ([`send_snapshot`]): the state first, and then the databases. The receiver writes everything to files, and installs the
//! snapshot only once it is complete ([`receive_snapshot`]). One of the databases is the *tree*, which stores the ordinary
//! files of the mount.
//!
//! Each transfer has a stream of its own, with the [`messages`] that [`transfer`] sends and receives. Databases go page by
//! page, so that only missing pages are sent ([`pages`]). Two smaller transfers use the same messages: a single
//! [`database`] for a node whose copy is damaged, and the [`staged`] file of a transaction that is too large for an entry.

pub mod data;
pub mod database;
pub mod header;
pub mod messages;
pub mod offer;
pub mod pages;
pub mod receive;
pub mod send;
pub mod staged;
pub mod transfer;
