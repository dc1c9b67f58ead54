//! LiteFS's data directory: reading it, finishing what a killed LiteFS left, and writing one.
//!
//! ```text
//! clusterid
//! dbs/<name>/database, journal, wal, shm, ltx/<min TXID>-<max TXID>.ltx
//! ```
//! LiteFS writes one LTX file for each transaction. The last one says at which position the
//! database is and what its checksum must be. LiteFS compares the two when it starts, and so does
//! this module.
//!
//! Everything here blocks while it reads or writes files.

mod cluster_id;
mod database;
mod inspect;
mod ltx_files;
mod set_aside;
mod unfinished_commits;
mod writer;

pub use cluster_id::{litefs_cluster_id, write_litefs_cluster_id};
pub use database::LitefsDatabase;
pub use inspect::{LitefsShape, litefs_checksum_at, litefs_positions, litefs_shape};
pub use set_aside::set_litefs_aside;
pub use unfinished_commits::finish_litefs_commits;
pub use writer::make_for_litefs;

/// A data directory that LiteFS 0.5 wrote.
#[cfg(test)]
fn fixture() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/litefs-data")
}
