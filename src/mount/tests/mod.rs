//! The real mount, driven by stock SQLite, over plain local files: no replication.
//!
//! These tests need `/dev/fuse` and the permission to mount.

mod cost;
mod fixture;
mod folder;
mod local;
mod locks;
mod session;
mod sqlite;
