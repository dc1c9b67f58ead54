//! LiteFS's data directory: reading it, finishing what a killed LiteFS left, and writing one.
//!
//! ```text
//! clusterid
//! dbs/<name>/database, journal, wal, shm, ltx/<min TXID>-<max TXID>.ltx
//! ```
//! LiteFS writes one LTX file, with the changed pages, for each transaction. The last one states the database's
//! *position*: its transaction id and the checksum that it must have. LiteFS compares that checksum with the database
//! when it starts, and so does this module.
//!
//! - `inspect` reads positions, sizes and the cluster id, also while LiteFS runs.
//! - [`LitefsDatabase`] and [`make_for_litefs`] read and write whole databases, for `litefs-py convert`.
//! - [`set_database_aside`] saves a copy of a database that LiteFS is about to overwrite.
//! - [`finish_litefs_commits`] recovers the commits that a killed LiteFS left without an LTX file.
//!
//! All functions here do blocking I/O.

mod database;
mod inspect;
mod set_aside;
mod unfinished_commits;

pub use database::{LitefsDatabase, make_for_litefs};
pub use inspect::{
    LitefsShape, litefs_checksum_at, litefs_cluster_id, litefs_positions, litefs_shape,
    write_litefs_cluster_id,
};
pub use set_aside::set_database_aside;
pub use unfinished_commits::finish_litefs_commits;

/// A data directory that LiteFS 0.5 wrote.
#[cfg(test)]
fn fixture() -> std::path::PathBuf {
    std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures/litefs-data")
}
