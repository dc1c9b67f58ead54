//! The real mount, driven by stock SQLite, over plain local files: no replication.
//!
//! These tests need `/dev/fuse` and the permission to mount.

mod cost;
mod directory;
mod fixture;
mod local;
mod locks;
mod session;
mod sqlite;
