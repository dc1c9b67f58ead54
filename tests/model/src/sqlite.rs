//! The part of the program's `sqlite` room that the gate uses, compiled unchanged.

#[path = "../../../src/sqlite/locks.rs"]
pub mod locks;
