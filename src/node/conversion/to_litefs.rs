//! Converts the data directory of a stopped node from the *embedded engine*, which replicates databases through the Raft
//! log, into a data directory of LiteFS. `from` and `into` are those two directories.
//!
//! ```text
//! from/dbs/NUMBER/   ->   into/dbs/NAME/   one for each database; built in into/dbs.converting
//! from/raft/              (only read, to check that each database has applied the whole log)
//! ```
//!
//! With LiteFS, a node needs Raft only for the lease of LiteFS's primary, in a new *lease group* without databases. If
//! the node's `config` already names LiteFS, [`convert`] prepares a third directory for that group, `config.data_dir`:
//!
//! - The *founder*, the node with `bootstrap` in its configuration, gets the group's first log in `data_dir/raft`.
//! - Each other node is a *newcomer*. It gets only a marker file, which its first start removes.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use super::directories::{
    DBS_CONVERTING, WorkDirectory, check_apart, lock_directories, make_room_in,
};
use super::new_group::{create_log, initial_state};
use super::{Conversion, ConvertError, Converted, GroupRole, SourceDatabase, io_error};
use crate::data_directory::{CONVERTING, DataDirectory, NEWCOMER};
use litefs_py_base::clock::signed_unix_ms;
use litefs_py_base::{NodeId, durable};
use litefs_py_config::{Config, EngineKind};
use litefs_py_litefs::make_for_litefs;
use litefs_py_raft::{NoStagedFiles, inspect_survivor};
use litefs_py_store::StoppedDatabase;

/// Checks that the conversion can begin.
fn check_directories(conversion: &Conversion<'_>) -> Result<(), ConvertError> {
    let Conversion { from, into, config, .. } = conversion;
    check_apart(from, into)?;
    // Apart from a file `lock`, `into` must be empty. What an interrupted conversion has left there is removed.
    make_room_in(into, &["lock"])?;
    if config.engine == EngineKind::Litefs && config.data_dir.join("raft").exists() {
        // The node would refuse to start, because its log is that of the embedded engine.
        let path = config.data_dir.clone();
        let what = "a node's log".to_owned();
        return Err(ConvertError::NotEmpty { path, what });
    }
    if !from.join("raft").is_dir() {
        let path = from.clone();
        let why = "it has no raft directory";
        return Err(ConvertError::NoSource { path, of: "litefs-py", why });
    }
    Ok(())
}

pub(super) fn convert(conversion: &Conversion<'_>) -> Result<Converted, ConvertError> {
    let Conversion { from, into, config, .. } = conversion;
    check_directories(conversion)?;
    let _locks = lock_directories(&[from])?;

    // Write the databases into a temporary directory. A `WorkDirectory` is removed when it is dropped, unless it is kept.
    durable::make_directory(into).map_err(io_error("make", into))?;
    let mut work = WorkDirectory::new(into.join(DBS_CONVERTING));
    durable::make_directory(&work.path).map_err(io_error("make", &work.path))?;
    let sources = embedded_sources(from, &work.path.join("log of the node"))?;
    // LiteFS has no subdirectories.
    if let Some(source) = sources.iter().find(|source| !source.name.is_flat()) {
        return Err(ConvertError::NotFlat(source.name.clone()));
    }
    let now = signed_unix_ms();
    let mut converted = Vec::new();
    for source in &sources {
        let directory = work.path.join(source.name.as_str());
        let checksum =
            make_for_litefs(&source.opened, &directory, source.position, now, conversion.check)?;
        converted.push(source.describe(checksum));
    }
    durable::sync_directory(&work.path).map_err(io_error("sync", &work.path))?;

    // Build the new log, and then move the databases and the log into place.
    let mut new_log = WorkDirectory::new(config.data_dir.join(CONVERTING));
    let role = role_in_lease_group(config);
    if role == Some(GroupRole::Founder) {
        build_empty_log(config, &new_log.path)?;
    }
    let place = into.join("dbs");
    fs::rename(&work.path, &place).map_err(io_error("put in place", &place))?;
    work.keep();
    durable::sync_directory(into).map_err(io_error("sync", into))?;
    if let Some(role) = role {
        enter_lease_group(config, role, &new_log.path)?;
    }
    new_log.keep();
    Ok(Converted { from: from.clone(), into: into.clone(), role: None, databases: converted })
}

/// Returns `None` if the node is not configured for LiteFS, and so belongs to no lease group.
fn role_in_lease_group(config: &Config) -> Option<GroupRole> {
    match config.engine {
        EngineKind::Litefs if config.bootstrap => Some(GroupRole::Founder),
        EngineKind::Litefs => Some(GroupRole::Newcomer),
        EngineKind::Embedded => None,
    }
}

/// Creates a Raft log without databases in `directory`, in place of whatever an earlier attempt has left there.
fn build_empty_log(config: &Config, directory: &Path) -> Result<(), ConvertError> {
    if directory.exists() {
        fs::remove_dir_all(directory).map_err(io_error("remove", directory))?;
    }
    let (state, _) = initial_state(GroupRole::Founder, NodeId(config.node.id), [])?;
    create_log(config, directory, &state)
}

/// Moves the founder's `new_log` into the node's data directory, or marks that directory as a newcomer's.
fn enter_lease_group(config: &Config, role: GroupRole, new_log: &Path) -> Result<(), ConvertError> {
    if role == GroupRole::Founder {
        let raft = config.data_dir.join("raft");
        fs::rename(new_log, &raft).map_err(io_error("put in place", &raft))?;
        durable::sync_directory(&config.data_dir).map_err(io_error("sync", &config.data_dir))?;
    } else if !config.data_dir.join(NEWCOMER).exists() {
        DataDirectory::mark_as_newcomer(&config.data_dir, &config.cluster, config.node.id)?;
    }
    Ok(())
}

/// Opens the databases of a stopped node. Each must be at the position that the log says. The internal database of the
/// ordinary files is left out.
fn embedded_sources(from: &Path, scratch: &Path) -> Result<Vec<SourceDatabase>, ConvertError> {
    // `inspect_survivor` reads a stopped node's log, and returns the position (transaction number and checksum) of each
    // database. Reading may repair the log, and `from` must not change, so it reads a temporary copy in `scratch`.
    let copied = copy_log(&from.join("raft"), scratch).map_err(io_error("copy", from));
    let log_content = copied.and_then(|()| Ok(inspect_survivor(scratch, Arc::new(NoStagedFiles))?));
    // The copy is removed before an error in `log_content` is returned.
    if scratch.exists() {
        fs::remove_dir_all(scratch).map_err(io_error("remove", scratch))?;
    }
    let mut files: BTreeMap<_, _> = StoppedDatabase::list(&from.join("dbs"))?
        .into_iter()
        .map(|stopped| (stopped.metadata.name.clone(), stopped))
        .collect();
    let mut sources = Vec::new();
    for (name, in_log) in log_content?.databases {
        // The tree is the internal database of the ordinary files.
        if name.is_tree() {
            continue;
        }
        let behind =
            |file: String| ConvertError::Behind { name: name.clone(), log: in_log.position, file };
        let stopped = files.remove(&name).ok_or_else(|| behind("no position at all".into()))?;
        let metadata = &stopped.metadata;
        // The incarnation tells apart databases that had the same name at different times.
        if metadata.incarnation != Some(in_log.incarnation) || metadata.position != in_log.position
        {
            return Err(behind(metadata.position.to_string()));
        }
        let opened = stopped.open()?;
        sources.push(SourceDatabase { name, position: in_log.position, opened });
    }
    if sources.is_empty() {
        return Err(ConvertError::Nothing(from.to_owned()));
    }
    Ok(sources)
}

/// Copies Raft's state file and its log.
fn copy_log(raft: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir_all(to.join("log"))?;
    if raft.join("state").exists() {
        fs::copy(raft.join("state"), to.join("state"))?;
    }
    for entry in fs::read_dir(raft.join("log"))? {
        let entry = entry?;
        fs::copy(entry.path(), to.join("log").join(entry.file_name()))?;
    }
    Ok(())
}
