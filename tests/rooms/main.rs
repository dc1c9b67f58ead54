//! Checks the structure of the code: which room may import which, which room may use which crate, where `unsafe` is
//! allowed, and what pure rooms must not use. It also checks that each rule and promise of the engine is named by the
//! code that keeps it and by a test.
//!
//! It reads the source as tokens, and finds the paths and comments in them. Code under `#[cfg(test)]` may import
//! anything.

#![allow(clippy::unwrap_used, clippy::panic)]

mod arrows;
mod floors;
mod names;
mod source;
mod tokens;
mod walls;
