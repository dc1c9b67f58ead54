//! litefs-py: SQLite on more than one machine.
//!
//! Each top-level module is a *room*. A room depends only on the rooms below it; docs/architecture.md has the order.
#![deny(unsafe_code)]

pub mod api;
pub mod backup;
pub mod blocks;
pub mod capture;
pub mod cli;
pub mod cluster;
pub mod commit;
pub mod core;
pub mod durable;
pub mod events;
pub mod files;
pub mod fuse;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod guard;
pub mod litefs;
pub mod locks;
pub mod ltx;
pub mod members;
pub mod mesh;
pub mod mount;
pub mod node;
pub mod raft;
pub mod restore;
pub mod sqlite;
pub mod store;
