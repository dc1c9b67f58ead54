//! The formats and decisions of the engine as pure code: no I/O, no clock and no tokio. A test can therefore drive a
//! million steps in a second, and the model checker in `tests/model` runs this same code.

// The tests compare this code with real files of SQLite, one of which they map.
#![cfg_attr(not(test), forbid(unsafe_code))]
#![cfg_attr(test, allow(clippy::disallowed_types, clippy::disallowed_methods))]

pub mod capture;
pub mod cluster;
pub mod gate;
pub mod group;
pub mod life_cycle;
pub mod locks;
pub mod ltx;
pub mod pending;
pub mod sqlite;
