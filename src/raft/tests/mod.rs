//! Tests that need private parts of the crate.

mod elections;
mod forks;
mod network;
mod reversion;
mod simulation;
mod start;
mod suite;
mod witness;
mod witness_cluster;
mod witness_copies;

use super::*;

/// A thread that prepares files would outlive its node, and disturb the next one in the same directory.
const SMALL_LOG: LogConfig =
    LogConfig { segment: 1 << 14, cache: 2_000, read: 1 << 20, background: false };
