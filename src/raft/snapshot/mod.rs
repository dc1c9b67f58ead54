//! Snapshots, single databases and staged files on their way between nodes.
//!
//! A snapshot is the replicated state as of one log entry, and every database as of that entry or a
//! later one ([`data`]). The leader sends it to a node whose next entries are no longer in the log
//! ([`send`]), which installs it once it has arrived completely ([`receive`]). A node with a
//! damaged database fetches a single one ([`database`]). Databases go page by page, so that only
//! missing pages are sent ([`pages`]). Each transfer has a
//! `bulk` stream of its own ([`messages`], [`transfer`]).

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
