//! The real mount, driven by stock SQLite, on one node with the real write path.
//!
//! These tests need `/dev/fuse` and the permission to mount.

mod cost;
mod directory;
mod fixture;
mod locks;
mod session;
mod spy;
mod sqlite;
mod syncs;
