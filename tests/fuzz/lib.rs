//! The fuzzing targets: every parser of bytes that come from a disk or from the network.
//!
//! Each crate has its checks beside its parsers. Bytes are refused or understood without a panic, and what was understood
//! comes back when it is encoded and read again. The fuzzer's own limits bound the memory.
//!
//! `tests/scripts/fuzz.py` runs the targets. `tests/fuzz_corpus.rs` checks the corpus, which has every input that once failed.

use litefs_py_config as config;
use litefs_py_logic::{capture, cluster, ltx, sqlite};
use {
    litefs_py_commit as commit, litefs_py_mesh as mesh, litefs_py_raft as raft,
    litefs_py_store as store,
};

/// One target.
pub struct Target {
    pub name: &'static str,
    pub check: fn(&[u8]),
    /// What the fuzzer begins with: made by the encoders.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

const fn target(name: &'static str, check: fn(&[u8]), seeds: fn() -> Vec<Vec<u8>>) -> Target {
    Target { name, check, seeds }
}

pub const TARGETS: [Target; 19] = [
    target("ltx", ltx::fuzzing::file, ltx::fuzzing::files),
    target("sqlite_wal", sqlite::fuzzing::wal, sqlite::fuzzing::wal_seeds),
    target("sqlite_journal", sqlite::fuzzing::journal, sqlite::fuzzing::journal_seeds),
    target("sqlite_header", sqlite::fuzzing::header, sqlite::fuzzing::header_seeds),
    target("sqlite_index", sqlite::fuzzing::index, sqlite::fuzzing::index_seeds),
    target("capture_wal", capture::fuzzing::wal, capture::fuzzing::wal_seeds),
    target("capture_journal", capture::fuzzing::journal, capture::fuzzing::journal_seeds),
    target("mesh_frame", mesh::fuzzing::frame, mesh::fuzzing::frames),
    target("mesh_message", mesh::fuzzing::message, mesh::fuzzing::messages),
    target("mesh_join", mesh::fuzzing::joining, mesh::fuzzing::joinings),
    target("commit_rpc", commit::fuzzing::rpc, commit::fuzzing::rpcs),
    target("raft_wire", raft::fuzzing::wire, raft::fuzzing::wires),
    target("raft_snapshot", raft::fuzzing::snapshot, raft::fuzzing::snapshots),
    target("raft_record", raft::fuzzing::record, raft::fuzzing::records),
    target("raft_log", raft::fuzzing::log, raft::fuzzing::logs),
    target("raft_state", raft::fuzzing::state, raft::fuzzing::states),
    target("cluster_state", cluster::fuzzing::state, cluster::fuzzing::states),
    target("store_record", store::fuzzing::record, store::fuzzing::records),
    target("config", config::fuzzing::text, config::fuzzing::texts),
];
