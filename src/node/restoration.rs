//! Founds a cluster of one node with databases from a backup (`litefs-py init --restore`). As after a
//! [conversion](super::conversion), they are in the state that its log begins with, at the positions that they had.

use std::fs;
use std::path::PathBuf;

use super::conversion::{
    ConvertError, GroupRole, InitialDatabase, configured_members, initial_state, io_error,
};
use super::data_directory::DataDirectory;
use litefs_py_base::{DatabaseName, NodeId, Position, approvals};
use litefs_py_config::Config;
use litefs_py_logic::cluster::{BackupClaims, Imported};
use litefs_py_raft::create_group;
use litefs_py_store::move_into_slot;

/// A restored database with which the new cluster begins.
pub struct FirstDatabase {
    pub name: DatabaseName,
    pub position: Position,
    pub page_size: u32,
    pub pages: u32,
    /// The restored SQLite file, which is moved into the store.
    pub file: PathBuf,
}

/// Fills an empty data directory with the databases and a new Raft log. `claims` are the random numbers by which the
/// new cluster recognises the old one's backup. If this is interrupted, `init --replace` sets aside what it left.
pub fn found_cluster_with(
    config: &Config,
    databases: &[FirstDatabase],
    claims: BackupClaims,
) -> Result<(), ConvertError> {
    let me = NodeId(config.node.id);
    for part in ["dbs", "raft"] {
        if fs::read_dir(config.data_dir.join(part)).is_ok_and(|mut files| files.next().is_some()) {
            return Err(ConvertError::NotEmpty {
                path: config.data_dir.clone(),
                what: part.into(),
            });
        }
    }
    let directory = DataDirectory::open(&config.data_dir, &config.cluster, me.0)?;
    let shapes = databases.iter().map(|one| InitialDatabase {
        name: &one.name,
        position: one.position,
        page_size: one.page_size,
        pages: one.pages,
    });
    let (mut state, records) = initial_state(GroupRole::Founder, me, shapes)?;
    // The backup has no approvals, which allow applications to run as root. A machine of the old cluster keeps its own.
    let approvals = approvals::read(directory.path())
        .map_err(io_error("read the approvals in", directory.path()))?;
    state.import(Imported { claims, approvals, ..Imported::default() });
    for (slot, (database, record)) in (1_u64..).zip(databases.iter().zip(&records)) {
        let slot = directory.part("dbs").join(slot.to_string());
        move_into_slot(&database.file, &slot, record).map_err(io_error("fill", &slot))?;
    }
    Ok(create_group(
        &directory.part("raft"),
        me,
        &configured_members(config),
        &[me].into(),
        &state,
    )?)
}
