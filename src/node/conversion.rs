//! Converts a stopped node's data from one engine to the other, for `litefs-py convert`.
//!
//! An *engine* replicates the databases. The embedded one sends transactions through the node's Raft log. The other one
//! is LiteFS, which keeps them as LTX files, and needs Raft only for the lease of its primary.
//!
//! [`convert`] reads one directory without changing it, and fills another, which must be empty. New files get their
//! final names only when all are complete. The bytes and the *position* (transaction number and checksum) of each
//! database stay the same, because both engines use the same checksum.
//!
//! In LiteFS's directory, each database must match its last LTX file. In a node's own directory, it must match the log.
//! If it does not, the node was not stopped cleanly and has to be started once more.
//!
//! A change of the engine begins a new Raft group, because the two engines have no log in common, and all nodes must
//! apply the same log. For LiteFS, the new log begins without databases. The embedded engine's log identifies a
//! database by its *incarnation*, the index of the entry that created it, and a node has one of two roles:
//!
//! - The *founder* is the node whose configuration says `bootstrap: true`. Its new log begins with a state that already
//!   lists its databases ([`initial_state`]). The first term and index are computed from the time, which makes them
//!   higher than those of any earlier group of these members. So a node that still has an old log cannot be elected.
//! - All others are *newcomers*, which begin without a log. Their files get the placeholder [`Incarnation::UNNAMED`].
//!   When they join, they keep the pages that are the same as the founder's, and get the rest from the founder.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{FlockOperation, flock};
use serde::Serialize;

use super::data_directory::{CONVERTING, DataDirectory, DataDirectoryError, NEWCOMER};
use litefs_py_base::clock::{signed_unix_ms, unix_seconds};
use litefs_py_base::{Checksum, DatabaseName, EntryId, Incarnation, NodeId, Position, durable};
use litefs_py_config::{Config, EngineKind};
use litefs_py_litefs::{LitefsDatabase, make_for_litefs};
use litefs_py_logic::cluster::{DatabaseState, State};
use litefs_py_members::remembered;
use litefs_py_raft::{Member, Members, NoStagedFiles, RaftError, found_group, inspect_survivor};
use litefs_py_store::{
    DatabaseMetadata, SqliteFile, SqliteFileError, StoppedDatabase, StoreError, make_slot,
};

/// The temporary name of LiteFS's `dbs` directory while it is being filled.
const DBS_CONVERTING: &str = "dbs.converting";

/// The arguments of [`convert`].
#[derive(Debug)]
pub struct Conversion<'a> {
    /// The engine to convert to.
    pub to: EngineKind,
    /// The source: a data directory of LiteFS or of a node.
    pub from: PathBuf,
    /// The destination: a data directory of a node or of LiteFS.
    pub into: PathBuf,
    /// The node's configuration, with either engine.
    pub config: &'a Config,
    /// Whether each new file is checked for corruption by SQLite.
    pub check: bool,
}

/// The result of a conversion, as the command reports it.
#[derive(Debug, Clone, Serialize)]
pub struct Converted {
    pub from: PathBuf,
    pub into: PathBuf,
    /// The node's role in the new group. It is set only if the new engine is the embedded one.
    pub part: Option<GroupRole>,
    pub databases: Vec<ConvertedDatabase>,
}

/// The node's role in its new Raft group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupRole {
    /// The group starts with its databases.
    Founder,
    /// It gets the founder's databases, and keeps those of its own pages that are the same.
    Newcomer,
}

/// One converted database. Its checksum was computed again from the new file.
#[derive(Debug, Clone, Serialize)]
pub struct ConvertedDatabase {
    pub name: DatabaseName,
    pub position: String,
    pub pages: u32,
    pub bytes: u64,
    pub checksum_before: String,
    pub checksum_after: String,
    /// Whether the last transaction in the WAL was left out, because it has no LTX file. That happens if LiteFS was
    /// stopped while an application was writing.
    pub cut: bool,
}

/// Why nothing was converted. The target directory is unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    #[error("{0} is in use by a litefs-py node; stop it first")]
    InUse(PathBuf),
    #[error("{0} was written to meanwhile: LiteFS runs; stop it first")]
    Changed(PathBuf),
    #[error("{path} already holds {what}, which is not overwritten: choose another directory")]
    NotEmpty { path: PathBuf, what: String },
    #[error("{} and {} lie within each other; choose another directory", from.display(), into.display())]
    Nested { from: PathBuf, into: PathBuf },
    #[error("{path} is not a data directory of {of}: {why}")]
    NoSource { path: PathBuf, of: &'static str, why: &'static str },
    #[error("{0} holds no database; there is nothing to convert")]
    Nothing(PathBuf),
    #[error(
        "LiteFS has no directories and no ordinary files, so it cannot take {0}; export the databases instead"
    )]
    NotFlat(DatabaseName),
    #[error(
        "{name}: the log says {log}, and its file is at {file}: the node was not stopped cleanly; start \
         it, and stop it in order"
    )]
    Behind { name: DatabaseName, log: Position, file: String },
    #[error("cannot {what} {path}: {source}")]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error(transparent)]
    Database(#[from] SqliteFileError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error(transparent)]
    DataDirectory(#[from] DataDirectoryError),
    #[error("the databases do not form a valid state for a new log")]
    Impossible,
}

/// The name, position and size of a database with which a new Raft log begins.
pub(super) struct InitialDatabase<'a> {
    pub name: &'a DatabaseName,
    pub position: Position,
    pub page_size: u32,
    pub pages: u32,
}

/// A database that is to be converted.
struct Source {
    name: DatabaseName,
    position: Position,
    opened: SqliteFile,
}

/// A directory that is being filled. Dropping this removes the directory, unless `kept` is set.
struct Unfinished {
    path: PathBuf,
    kept: bool,
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if !self.kept && self.path.exists() {
            // Best effort: the next try removes it, and a node refuses to start with it.
            let _ = fs::remove_dir_all(&self.path);
        }
    }
}

/// Converts the data. Blocks until it is done.
///
/// # Errors
/// [`ConvertError`] says why nothing was converted.
pub fn convert(conversion: &Conversion<'_>) -> Result<Converted, ConvertError> {
    match conversion.to {
        EngineKind::Embedded => to_embedded(conversion),
        EngineKind::Litefs => to_litefs(conversion),
    }
}

/// Copies each of LiteFS's databases into a numbered directory of the node's store, which is called a slot.
fn to_embedded(conversion: &Conversion<'_>) -> Result<Converted, ConvertError> {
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
        Ok(Source { name, position, opened: listed.open()? })
    });
    let sources = sources.collect::<Result<Vec<_>, SqliteFileError>>()?;
    if sources.is_empty() {
        return Err(ConvertError::Nothing(from));
    }
    // Build the store, and on the founder the Raft log, in the temporary directory `into/converting`.
    durable::make_directory(into).map_err(io("make", into))?;
    let mut unfinished = Unfinished { path: into.join(CONVERTING), kept: false };
    let part = if config.bootstrap { GroupRole::Founder } else { GroupRole::Newcomer };
    let initial_databases = sources.iter().map(|source| InitialDatabase {
        name: &source.name,
        position: source.position,
        page_size: source.opened.page_size(),
        pages: source.opened.pages(),
    });
    let (state, records) = initial_state(part, NodeId(config.node.id), initial_databases)?;
    let mut converted = Vec::new();
    for (slot, (source, record)) in (1_u64..).zip(sources.iter().zip(&records)) {
        let directory = unfinished.path.join("dbs").join(slot.to_string());
        let checksum = make_slot(&source.opened, &directory, record, conversion.check)?;
        converted.push(source.describe(checksum));
    }
    let dbs = unfinished.path.join("dbs");
    durable::sync_directory(&dbs).map_err(io("sync", &dbs))?;
    if part == GroupRole::Founder {
        create_group(config, &unfinished.path.join("raft"), &state)?;
    }
    check_unchanged(&from, &sources)?;
    // Move the results into place. While `converting` exists, the node refuses to start, and running the command again
    // removes what was moved. So from here on the directory has to stay, even after an error.
    unfinished.kept = true;
    if part == GroupRole::Newcomer && !into.join(NEWCOMER).exists() {
        DataDirectory::mark_as_newcomer(into, &config.cluster, config.node.id)?;
    }
    for name in ["dbs", "raft"] {
        let made = unfinished.path.join(name);
        let place = into.join(name);
        if made.exists() {
            fs::rename(&made, &place).map_err(io("put in place", &place))?;
        }
    }
    durable::sync_directory(into).map_err(io("sync", into))?;
    fs::remove_dir(&unfinished.path).map_err(io("end", &unfinished.path))?;
    durable::sync_directory(into).map_err(io("sync", into))?;
    Ok(Converted { from, into: into.clone(), part: Some(part), databases: converted })
}

/// Writes each of a node's databases in LiteFS's layout. If the node is already configured for LiteFS, this also
/// prepares its own data directory for the new Raft group.
fn to_litefs(conversion: &Conversion<'_>) -> Result<Converted, ConvertError> {
    let Conversion { from, into, config, .. } = conversion;
    check_apart(from, into)?;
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
    let _locks = lock_directories(&[from])?;
    // Write the databases into a temporary directory.
    durable::make_directory(into).map_err(io("make", into))?;
    let mut unfinished = Unfinished { path: into.join(DBS_CONVERTING), kept: false };
    durable::make_directory(&unfinished.path).map_err(io("make", &unfinished.path))?;
    let sources = embedded_sources(from, &unfinished.path.join("log of the node"))?;
    if let Some(source) = sources.iter().find(|source| !source.name.is_flat()) {
        return Err(ConvertError::NotFlat(source.name.clone()));
    }
    let now = signed_unix_ms();
    let mut converted = Vec::new();
    for source in &sources {
        let directory = unfinished.path.join(source.name.as_str());
        let checksum =
            make_for_litefs(&source.opened, &directory, source.position, now, conversion.check)?;
        converted.push(source.describe(checksum));
    }
    durable::sync_directory(&unfinished.path).map_err(io("sync", &unfinished.path))?;
    let raft = config.data_dir.join("raft");
    let founds_group = config.engine == EngineKind::Litefs && config.bootstrap;
    let mut new_group = Unfinished { path: config.data_dir.join(CONVERTING), kept: false };
    if founds_group {
        // The group that LiteFS's lease needs. It holds no databases.
        if new_group.path.exists() {
            fs::remove_dir_all(&new_group.path).map_err(io("remove", &new_group.path))?;
        }
        let (state, _) = initial_state(GroupRole::Founder, NodeId(config.node.id), [])?;
        create_group(config, &new_group.path, &state)?;
    }
    // Move the databases into place, and then the new log. A node that founds no group is marked as a newcomer.
    let place = into.join("dbs");
    fs::rename(&unfinished.path, &place).map_err(io("put in place", &place))?;
    unfinished.kept = true;
    durable::sync_directory(into).map_err(io("sync", into))?;
    if founds_group {
        fs::rename(&new_group.path, &raft).map_err(io("put in place", &raft))?;
        durable::sync_directory(&config.data_dir).map_err(io("sync", &config.data_dir))?;
    } else if config.engine == EngineKind::Litefs && !config.data_dir.join(NEWCOMER).exists() {
        DataDirectory::mark_as_newcomer(&config.data_dir, &config.cluster, config.node.id)?;
    }
    new_group.kept = true;
    Ok(Converted { from: from.clone(), into: into.clone(), part: None, databases: converted })
}

/// Opens the databases of a stopped node. Each must be at the position that the log says. The internal database of the
/// ordinary files is left out.
fn embedded_sources(from: &Path, scratch: &Path) -> Result<Vec<Source>, ConvertError> {
    // Reading the log may repair it, so a temporary copy is read.
    let copied = copy_log(&from.join("raft"), scratch).map_err(io("copy", from));
    let log_content = copied.and_then(|()| Ok(inspect_survivor(scratch, Arc::new(NoStagedFiles))?));
    // The copy is removed before an error in `log_content` is returned.
    if scratch.exists() {
        fs::remove_dir_all(scratch).map_err(io("remove", scratch))?;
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
        let record = &stopped.metadata;
        if record.incarnation != Some(in_log.incarnation) || record.position != in_log.position {
            return Err(behind(record.position.to_string()));
        }
        let opened = stopped.open()?;
        sources.push(Source { name, position: in_log.position, opened });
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

/// Returns the replicated state that the new log begins with, and the store's metadata for each database.
pub(super) fn initial_state<'a>(
    role: GroupRole,
    own_id: NodeId,
    initial_databases: impl IntoIterator<Item = InitialDatabase<'a>>,
) -> Result<(State, Vec<DatabaseMetadata>), ConvertError> {
    let term = unix_seconds();
    // The time gives the first index, too. Its last ten bits are from the node's id, so that groups which two nodes
    // found in the same second still get different indexes.
    let base_index = term * 1024 + own_id.0 % 1024;
    let mut databases = BTreeMap::new();
    let mut metadata = Vec::new();
    // Each database counts as created by an entry of its own after `base_index`.
    for (index, InitialDatabase { name, position, page_size, pages }) in
        (base_index + 1..).zip(initial_databases)
    {
        let incarnation = Incarnation(index);
        databases
            .insert(name.clone(), DatabaseState { incarnation, position, page_size, pages, index });
        let (incarnation, applied) = match role {
            GroupRole::Founder => (incarnation, EntryId { term, index }),
            GroupRole::Newcomer => (Incarnation::UNNAMED, EntryId::default()),
        };
        let name = name.clone();
        let incarnation = Some(incarnation);
        metadata.push(DatabaseMetadata {
            name,
            incarnation,
            applied,
            position,
            page_size,
            pages,
            pinned: None,
        });
    }
    let last = EntryId { term, index: base_index + metadata.len() as u64 };
    let state = State::with_databases(last, databases).ok_or(ConvertError::Impossible)?;
    Ok((state, metadata))
}

/// Begins a group with the members that the cluster had last, or else with those of the configuration.
fn create_group(config: &Config, directory: &Path, state: &State) -> Result<(), ConvertError> {
    let (members, voters): (Members, BTreeSet<NodeId>) = if let Some(known) = remembered(config) {
        (known.as_members(), known.voters)
    } else {
        let members = configured_members(config);
        let voters = members.keys().copied().collect();
        (members, voters)
    };
    Ok(found_group(directory, NodeId(config.node.id), &members, &voters, state)?)
}

pub(super) fn configured_members(config: &Config) -> Members {
    let member = |member: &litefs_py_config::Member| {
        let name = member.name.clone();
        let address = member.address.clone();
        (NodeId(member.id), Member { name, address })
    };
    config.members.iter().map(member).collect()
}

impl Source {
    /// Describes the converted database. `after` is the checksum of its new file.
    fn describe(&self, after: Checksum) -> ConvertedDatabase {
        ConvertedDatabase {
            name: self.name.clone(),
            position: self.position.to_string(),
            pages: self.opened.pages(),
            bytes: self.opened.bytes(),
            checksum_before: format!("{:016x}", self.position.checksum.0),
            checksum_after: format!("{:016x}", after.0),
            cut: self.opened.has_wal_limit(),
        }
    }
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
fn check_unchanged(from: &Path, sources: &[Source]) -> Result<(), ConvertError> {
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

/// Checks that neither directory lies within the other.
fn check_apart(from: &Path, into: &Path) -> Result<(), ConvertError> {
    let canonical = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let source = canonical(from);
    let destination = canonical(into);
    if source.starts_with(&destination) || destination.starts_with(&source) {
        return Err(ConvertError::Nested { from: from.to_owned(), into: into.to_owned() });
    }
    Ok(())
}

/// Removes what an earlier, interrupted conversion has left in the directory. Fails if it has anything else, apart from
/// the `allowed` names.
fn make_room_in(into: &Path, allowed: &[&str]) -> Result<(), ConvertError> {
    let failed = io("look into", into);
    let listing = match fs::read_dir(into) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        listing => listing.map_err(failed)?,
    };
    // While `converting` exists, `dbs` and `raft` are also leftovers of an interrupted conversion.
    let was_interrupted = into.join(CONVERTING).exists();
    for entry in listing {
        let path = entry.map_err(io("look into", into))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_leftover =
            name == DBS_CONVERTING || (was_interrupted && (name == "dbs" || name == "raft"));
        let is_empty = || fs::read_dir(&path).is_ok_and(|mut within| within.next().is_none());
        if is_leftover || (name == "dbs" && is_empty()) {
            fs::remove_dir_all(&path).map_err(io("remove", &path))?;
        } else if name != CONVERTING && name != "lost+found" && !allowed.contains(&name.as_str()) {
            return Err(ConvertError::NotEmpty { path: into.to_owned(), what: name });
        }
    }
    if was_interrupted {
        let mark = into.join(CONVERTING);
        fs::remove_dir_all(&mark).map_err(io("remove", &mark))?;
    }
    Ok(())
}

/// Locks the directories, which keeps daemons out of them until the returned files are dropped.
fn lock_directories(directories: &[&Path]) -> Result<Vec<File>, ConvertError> {
    let mut locks = Vec::new();
    let mut locked_paths = Vec::new();
    for directory in directories {
        let path = directory.join("lock");
        // A directory without a lock file was never used by a daemon. Two paths may also lead to the same file, and a
        // second `flock` of it would fail.
        let Ok(canonical) = fs::canonicalize(&path) else { continue };
        if locked_paths.contains(&canonical) {
            continue;
        }
        let file = File::open(&path).map_err(io("lock", &path))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| ConvertError::InUse((*directory).to_owned()))?;
        locked_paths.push(canonical);
        locks.push(file);
    }
    Ok(locks)
}

/// Returns a function for `map_err` that says what failed on which path.
pub(super) fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ConvertError {
    let path = path.to_owned();
    move |source| ConvertError::Io { what, path, source }
}
