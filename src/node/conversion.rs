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
//! apply the same one (one-history). For LiteFS, the new log begins without databases. For the embedded engine:
//!
//! - The *founder*, whose configuration says `bootstrap: true`, has its databases in the state that its log begins with
//!   ([`found`]). The first term and entry are computed from the time. They are higher than those of any earlier group
//!   of these members, so that a node which still belongs to one follows, and does not lead.
//! - All others are *newcomers*. The log identifies a database by its *incarnation*, the index of the entry that
//!   created it, and their files have none yet ([`Incarnation::UNNAMED`]). They keep the pages that are the same as the
//!   founder's, and get the rest from it.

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

/// LiteFS's `dbs` directory until it is complete.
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
    /// Whether SQLite checks each database.
    pub check: bool,
}

/// The result of a conversion, as the command reports it.
#[derive(Debug, Clone, Serialize)]
pub struct Converted {
    pub from: PathBuf,
    pub into: PathBuf,
    /// This is set only if the new engine is the embedded one.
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
    check_apart(&from, into)?;
    must_be_free(into, &["lock", NEWCOMER])?;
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
    durable::make_directory(into).map_err(io("make", into))?;
    let mut unfinished = Unfinished { path: into.join(CONVERTING), kept: false };
    let part = if config.bootstrap { GroupRole::Founder } else { GroupRole::Newcomer };
    let shapes = sources.iter().map(|one| InitialDatabase {
        name: &one.name,
        position: one.position,
        page_size: one.opened.page_size(),
        pages: one.opened.pages(),
    });
    let (state, records) = initial_state(part, NodeId(config.node.id), shapes)?;
    let mut done = Vec::new();
    for (slot, (source, record)) in (1_u64..).zip(sources.iter().zip(&records)) {
        let directory = unfinished.path.join("dbs").join(slot.to_string());
        let sum = make_slot(&source.opened, &directory, record, conversion.check)?;
        done.push(source.done(sum));
    }
    let dbs = unfinished.path.join("dbs");
    durable::sync_directory(&dbs).map_err(io("sync", &dbs))?;
    if part == GroupRole::Founder {
        create_group(config, &unfinished.path.join("raft"), &state)?;
    }
    unchanged(&from, &sources)?;
    // If it is interrupted from here on, the same command finishes it.
    unfinished.kept = true;
    if part == GroupRole::Newcomer && !into.join(NEWCOMER).exists() {
        DataDirectory::prepare(into, &config.cluster, config.node.id)?;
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
    Ok(Converted { from, into: into.clone(), part: Some(part), databases: done })
}

/// Writes each of a node's databases in LiteFS's layout. If the node is already configured for LiteFS, this also
/// prepares its own data directory for the new Raft group.
fn to_litefs(conversion: &Conversion<'_>) -> Result<Converted, ConvertError> {
    let Conversion { from, into, config, .. } = conversion;
    check_apart(from, into)?;
    must_be_free(into, &["lock"])?;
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
    durable::make_directory(into).map_err(io("make", into))?;
    let mut unfinished = Unfinished { path: into.join(DBS_CONVERTING), kept: false };
    durable::make_directory(&unfinished.path).map_err(io("make", &unfinished.path))?;
    let sources = embedded_sources(from, &unfinished.path.join("log of the node"))?;
    if let Some(source) = sources.iter().find(|source| !source.name.is_flat()) {
        return Err(ConvertError::NotFlat(source.name.clone()));
    }
    let now = signed_unix_ms();
    let mut done = Vec::new();
    for source in &sources {
        let directory = unfinished.path.join(source.name.as_str());
        let sum =
            make_for_litefs(&source.opened, &directory, source.position, now, conversion.check)?;
        done.push(source.done(sum));
    }
    durable::sync_directory(&unfinished.path).map_err(io("sync", &unfinished.path))?;
    let raft = config.data_dir.join("raft");
    let begins = config.engine == EngineKind::Litefs && config.bootstrap;
    let mut group = Unfinished { path: config.data_dir.join(CONVERTING), kept: false };
    if begins {
        // The group that LiteFS's lease needs. It holds no databases.
        if group.path.exists() {
            fs::remove_dir_all(&group.path).map_err(io("remove", &group.path))?;
        }
        let (state, _) = initial_state(GroupRole::Founder, NodeId(config.node.id), [])?;
        create_group(config, &group.path, &state)?;
    }
    let place = into.join("dbs");
    fs::rename(&unfinished.path, &place).map_err(io("put in place", &place))?;
    unfinished.kept = true;
    durable::sync_directory(into).map_err(io("sync", into))?;
    if begins {
        fs::rename(&group.path, &raft).map_err(io("put in place", &raft))?;
        durable::sync_directory(&config.data_dir).map_err(io("sync", &config.data_dir))?;
    } else if config.engine == EngineKind::Litefs && !config.data_dir.join(NEWCOMER).exists() {
        DataDirectory::prepare(&config.data_dir, &config.cluster, config.node.id)?;
    }
    group.kept = true;
    Ok(Converted { from: from.clone(), into: into.clone(), part: None, databases: done })
}

/// Opens the databases of a stopped node. Each must be at the position that the log says. The internal database of the
/// ordinary files is left out.
fn embedded_sources(from: &Path, scratch: &Path) -> Result<Vec<Source>, ConvertError> {
    // Reading the log may repair it, so a temporary copy is read.
    let copied = copy_log(&from.join("raft"), scratch).map_err(io("copy", from));
    let held = copied.and_then(|()| Ok(inspect_survivor(scratch, Arc::new(NoStagedFiles))?));
    if scratch.exists() {
        fs::remove_dir_all(scratch).map_err(io("remove", scratch))?;
    }
    let mut files: BTreeMap<_, _> = StoppedDatabase::list(&from.join("dbs"))?
        .into_iter()
        .map(|stopped| (stopped.metadata.name.clone(), stopped))
        .collect();
    let mut sources = Vec::new();
    for (name, at) in held?.databases {
        if name.is_tree() {
            continue;
        }
        let behind =
            |file: String| ConvertError::Behind { name: name.clone(), log: at.position, file };
        let stopped = files.remove(&name).ok_or_else(|| behind("no position at all".into()))?;
        let record = &stopped.metadata;
        if record.incarnation != Some(at.incarnation) || record.position != at.position {
            return Err(behind(record.position.to_string()));
        }
        let opened = stopped.open()?;
        sources.push(Source { name, position: at.position, opened });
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
    part: GroupRole,
    me: NodeId,
    shapes: impl IntoIterator<Item = InitialDatabase<'a>>,
) -> Result<(State, Vec<DatabaseMetadata>), ConvertError> {
    let term = unix_seconds();
    // Groups that two nodes found in the same second still get different numbers.
    let begin = term * 1024 + me.0 % 1024;
    let mut databases = BTreeMap::new();
    let mut records = Vec::new();
    for (index, InitialDatabase { name, position, page_size, pages }) in (begin + 1..).zip(shapes) {
        let incarnation = Incarnation(index);
        databases
            .insert(name.clone(), DatabaseState { incarnation, position, page_size, pages, index });
        let (incarnation, applied) = match part {
            GroupRole::Founder => (incarnation, EntryId { term, index }),
            GroupRole::Newcomer => (Incarnation::UNNAMED, EntryId::default()),
        };
        let name = name.clone();
        let incarnation = Some(incarnation);
        records.push(DatabaseMetadata {
            name,
            incarnation,
            applied,
            position,
            page_size,
            pages,
            pinned: None,
        });
    }
    let last = EntryId { term, index: begin + records.len() as u64 };
    let state = State::with_databases(last, databases).ok_or(ConvertError::Impossible)?;
    Ok((state, records))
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
    fn done(&self, after: Checksum) -> ConvertedDatabase {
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
    let no = |why| ConvertError::NoSource { path: from.to_owned(), of: "LiteFS", why };
    match (within.join("dbs").is_dir(), from.join("dbs").is_dir()) {
        (true, _) => Ok(within),
        (false, true) if from.join("raft").exists() => {
            Err(no("it belongs to a node with engine: embedded"))
        }
        (false, true) => Ok(from.to_owned()),
        (false, false) => Err(no("it has no dbs directory")),
    }
}

/// Checks that nothing wrote to the databases while they were read, because a standalone LiteFS holds no lock.
fn unchanged(from: &Path, sources: &[Source]) -> Result<(), ConvertError> {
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
    let whole = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let a = whole(from);
    let b = whole(into);
    if a.starts_with(&b) || b.starts_with(&a) {
        return Err(ConvertError::Nested { from: from.to_owned(), into: into.to_owned() });
    }
    Ok(())
}

/// Checks that the directory is empty, apart from `allowed`. What an earlier try left behind is removed.
fn must_be_free(into: &Path, allowed: &[&str]) -> Result<(), ConvertError> {
    let failed = io("look into", into);
    let listing = match fs::read_dir(into) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        listing => listing.map_err(failed)?,
    };
    // With this directory, `dbs` and `raft` are also from an interrupted try.
    let unfinished = into.join(CONVERTING).exists();
    for entry in listing {
        let path = entry.map_err(io("look into", into))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let is_ours = name == DBS_CONVERTING || (unfinished && (name == "dbs" || name == "raft"));
        let is_empty = || fs::read_dir(&path).is_ok_and(|mut within| within.next().is_none());
        if is_ours || (name == "dbs" && is_empty()) {
            fs::remove_dir_all(&path).map_err(io("remove", &path))?;
        } else if name != CONVERTING && name != "lost+found" && !allowed.contains(&name.as_str()) {
            return Err(ConvertError::NotEmpty { path: into.to_owned(), what: name });
        }
    }
    if unfinished {
        let mark = into.join(CONVERTING);
        fs::remove_dir_all(&mark).map_err(io("remove", &mark))?;
    }
    Ok(())
}

/// Locks the directories, which keeps daemons out of them until the returned files are dropped.
fn lock_directories(directories: &[&Path]) -> Result<Vec<File>, ConvertError> {
    let mut locks = Vec::new();
    let mut known = Vec::new();
    for directory in directories {
        let path = directory.join("lock");
        let Ok(whole) = fs::canonicalize(&path) else { continue };
        if known.contains(&whole) {
            continue;
        }
        let file = File::open(&path).map_err(io("lock", &path))?;
        flock(&file, FlockOperation::NonBlockingLockExclusive)
            .map_err(|_| ConvertError::InUse((*directory).to_owned()))?;
        known.push(whole);
        locks.push(file);
    }
    Ok(locks)
}

/// Returns a function for `map_err` that says what failed on which path.
pub(super) fn io(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> ConvertError {
    let path = path.to_owned();
    move |source| ConvertError::Io { what, path, source }
}
