//! Converts LiteFS's data directory into that of a node with the embedded engine.
//!
//! ```text
//! from/dbs/NAME/   ->   into/dbs/NUMBER/   one for each database, called its slot
//!                       into/raft/         the new Raft log, only on the node that founds the group
//! ```
//!
//! Each database must match its last LTX file. The results are built in `into/converting`, and then moved up.

use std::fs;
use std::path::{Path, PathBuf};

use super::directories::{WorkDirectory, check_apart, lock_directories, make_room_in};
use super::new_group::{InitialDatabase, create_log, initial_state};
use super::{Conversion, ConvertError, Converted, GroupRole, SourceDatabase, io_error};
use crate::data_directory::{CONVERTING, DataDirectory, NEWCOMER};
use litefs_py_base::{NodeId, durable};
use litefs_py_litefs::LitefsDatabase;
use litefs_py_store::{SqliteFileError, make_slot};

pub(super) fn convert(conversion: &Conversion<'_>) -> Result<Converted, ConvertError> {
    let Conversion { into, config, .. } = conversion;
    let from = litefs_directory(&conversion.from)?;
    // Check and lock the directories, and open the source databases. A node with LiteFS has its lock file in the
    // directory above LiteFS's own.
    check_apart(&from, into)?;
    make_room_in(into, &["lock", NEWCOMER])?;
    let _locks = lock_directories(&[&from, &from.join(".."), &config.data_dir])?;
    let listed = LitefsDatabase::list(&from)?;
    let sources = listed.iter().map(|listed| {
        let name = listed.name.clone();
        let position = listed.position;
        Ok(SourceDatabase { name, position, opened: listed.open()? })
    });
    let sources = sources.collect::<Result<Vec<_>, SqliteFileError>>()?;
    if sources.is_empty() {
        return Err(ConvertError::Nothing(from));
    }
    // Build the store, and on the founder the Raft log, in the temporary directory `into/converting`.
    durable::make_directory(into).map_err(io_error("make", into))?;
    let mut work = WorkDirectory::new(into.join(CONVERTING));
    let role = if config.bootstrap { GroupRole::Founder } else { GroupRole::Newcomer };
    let initial_databases = sources.iter().map(|source| InitialDatabase {
        name: &source.name,
        position: source.position,
        page_size: source.opened.page_size(),
        pages: source.opened.pages(),
    });
    let (state, all_metadata) = initial_state(role, NodeId(config.node.id), initial_databases)?;
    let mut converted = Vec::new();
    for (slot, (source, metadata)) in (1_u64..).zip(sources.iter().zip(&all_metadata)) {
        let directory = work.path.join("dbs").join(slot.to_string());
        let checksum = make_slot(&source.opened, &directory, metadata, conversion.check)?;
        converted.push(source.describe(checksum));
    }
    let dbs = work.path.join("dbs");
    durable::sync_directory(&dbs).map_err(io_error("sync", &dbs))?;
    if role == GroupRole::Founder {
        create_log(config, &work.path.join("raft"), &state)?;
    }
    check_unchanged(&from, &sources)?;
    // Move the results into place. While `converting` exists, the node refuses to start, and running the command again
    // removes what was moved. So from here on the directory has to stay, even after an error.
    work.keep();
    if role == GroupRole::Newcomer && !into.join(NEWCOMER).exists() {
        DataDirectory::mark_as_newcomer(into, &config.cluster, config.node.id)?;
    }
    for name in ["dbs", "raft"] {
        let made = work.path.join(name);
        let place = into.join(name);
        if made.exists() {
            fs::rename(&made, &place).map_err(io_error("put in place", &place))?;
        }
    }
    durable::sync_directory(into).map_err(io_error("sync", into))?;
    fs::remove_dir(&work.path).map_err(io_error("end", &work.path))?;
    durable::sync_directory(into).map_err(io_error("sync", into))?;
    Ok(Converted { from, into: into.clone(), role: Some(role), databases: converted })
}

/// Finds LiteFS's directory: `from` itself, or the one inside the data directory of a node with that engine.
fn litefs_directory(from: &Path) -> Result<PathBuf, ConvertError> {
    let within = from.join("litefs");
    let not_a_source = |why| ConvertError::NoSource { path: from.to_owned(), of: "LiteFS", why };
    match (within.join("dbs").is_dir(), from.join("dbs").is_dir()) {
        (true, _) => Ok(within),
        (false, true) if from.join("raft").exists() => {
            Err(not_a_source("it belongs to a node with engine: embedded"))
        }
        (false, true) => Ok(from.to_owned()),
        (false, false) => Err(not_a_source("it has no dbs directory")),
    }
}

/// Checks that nothing wrote to the databases while they were read, because a standalone LiteFS holds no lock.
fn check_unchanged(from: &Path, sources: &[SourceDatabase]) -> Result<(), ConvertError> {
    let changed = || ConvertError::Changed(from.to_owned());
    let now = LitefsDatabase::list(from)?;
    let same = now.len() == sources.len()
        && now.iter().zip(sources).all(|(now, source)| now.position == source.position);
    for source in sources {
        if !same || !source.opened.is_unchanged()? {
            return Err(changed());
        }
    }
    Ok(())
}
