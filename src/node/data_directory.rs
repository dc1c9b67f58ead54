//! Opens a node's data directory, which holds its Raft log, its databases and its files.
//!
//! The daemon opens it at its start, and so do the commands that work on a stopped node. These files at its top are
//! handled here:
//!
//! - `lock` keeps other processes out, and has the holder's process id.
//! - `identity` names the cluster and the node that the data belong to, and the format of the directory.
//! - `boot` has a number that grows with each start.
//! - `newcomer` marks a node that has just joined, and `removed` one that was removed from its cluster.
//!
//! Data that belong to another node or cluster are never overwritten. They are *set aside*, which means moved into
//! `aside/CLUSTER-NODE-SECONDS`. The file `identity` is moved last, so a subdirectory of `aside` without that file is
//! from a move that a power loss has interrupted. The next start finishes or undoes such a move.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, flock};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use litefs_py_base::clock::unix_seconds;
use litefs_py_base::procfs::Stat;
use litefs_py_base::{Boot, ClusterVersion, durable};

/// The version of the directory's layout.
const FORMAT: u32 = 1;
/// The format number that is written once the cluster has switched to the newest cluster version, which is called
/// *raising* it. The layout stays that of [`FORMAT`], but the previous release cannot read the log any more. The higher
/// number makes that release refuse the directory before it touches anything.
///
/// It is 2 for cluster version 5, the first that has raised it, and one more for each later version.
const RAISED_FORMAT: u32 = ClusterVersion::NEWEST.0 - 3;

/// The files and subdirectories that hold one node's state in one cluster. They are set aside together, in reverse
/// order, so `identity` has to stay first in this list.
const NODE_STATE: [&str; 14] = [
    "identity",
    "boot",
    "raft",
    "staged",
    "dbs",
    "files",
    BLOCKS,
    "members",
    "address",
    "history",
    "config-changes.json",
    "cluster-settings.json",
    "mount-files",
    "backup-claims",
];

/// The directory with the content of large files.
pub const BLOCKS: &str = "blocks";
/// The marker file that [`DataDirectory::mark_as_newcomer`] writes, and that the first start removes.
pub const NEWCOMER: &str = "newcomer";
/// The temporary directory that `litefs-py convert` fills. A node does not start while it exists.
pub const CONVERTING: &str = "converting";
/// The file that keeps a removed node from starting. It holds a [`Removal`].
const REMOVED: &str = "removed";

/// Why a data directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum DataDirectoryError {
    #[error("cannot {what} {path}: {source}")]
    Io { what: &'static str, path: PathBuf, source: io::Error },
    #[error("{0} is in use by another litefs-py node; stop it first")]
    InUse(PathBuf),
    // This is the error for each of the directory's JSON files.
    #[error("{path} cannot be read ({reason}); restore it or move the directory away")]
    Identity { path: PathBuf, reason: String },
    #[error(
        "{path} holds nothing of node {node} of the cluster {cluster:?}: look at data_dir, node.id and \
         cluster in the configuration"
    )]
    NotThisNodes { path: PathBuf, cluster: String, node: u64 },
    #[error(
        "{why}. What this node held is kept in {kept}. To come back: litefs-py join --replace, with a new \
         token"
    )]
    Removed { why: String, kept: String },
    #[error("litefs-py convert did not finish {0}; run the same command again")]
    Converting(PathBuf),
    #[error(
        "{path} has format {found}; this version knows format {RAISED_FORMAT}: upgrade the node"
    )]
    Newer { path: PathBuf, found: u32 },
}

/// The node that the directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Identity {
    format: u32,
    cluster: String,
    node: u64,
}

/// Why the node is no longer a member.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct Removal {
    why: String,
    /// Where its data is kept.
    kept: String,
    /// Seconds since 1970.
    at: u64,
}

/// An open data directory. No other process can open it until this is dropped.
pub struct DataDirectory {
    path: PathBuf,
    boot: Boot,
    newcomer: bool,
    identity: Identity,
    _lock: File,
}

impl DataDirectory {
    /// Makes the directory if it is missing, and lets only its owner in.
    pub fn make(path: &Path) -> io::Result<()> {
        durable::make_directory(path)?;
        let mode = path.metadata()?.permissions().mode();
        let private = fs::Permissions::from_mode(mode & !0o077);
        if private.mode() == mode { Ok(()) } else { fs::set_permissions(path, private) }
    }

    /// Opens the directory for a node, and creates what is missing. The data of another cluster or another node is
    /// set aside, never overwritten.
    ///
    /// # Errors
    /// It is in use, unreadable, or of a newer format.
    pub fn open(path: &Path, cluster: &str, node: u64) -> Result<Self, DataDirectoryError> {
        let failed =
            |what| move |source| DataDirectoryError::Io { what, path: path.into(), source };
        durable::make_directory(path).map_err(failed("make"))?;
        let lock = lock_directory(path)?;
        // `holder_is_exiting` reads this process id. Its length is fixed, so one write replaces the previous one.
        let holder = format!("{:010}\n", std::process::id());
        lock.write_all_at(holder.as_bytes(), 0).map_err(failed("lock"))?;
        if path.join(CONVERTING).exists() {
            return Err(DataDirectoryError::Converting(path.into()));
        }
        if let Some(Removal { why, kept, .. }) = read_json(path, REMOVED)? {
            return Err(DataDirectoryError::Removed { why, kept });
        }
        let wanted = Identity { format: FORMAT, cluster: cluster.to_owned(), node };
        let mut newcomer = false;
        // `read_identity` returns each known format, the raised one too, as `FORMAT`. A higher one is unknown here.
        match read_identity(path)? {
            Some(found) if found.format > FORMAT => {
                return Err(DataDirectoryError::Newer { path: path.into(), found: found.format });
            }
            Some(owner) if owner == wanted => {
                undo_interrupted_move(path, &owner).map_err(failed("repair"))?;
            }
            Some(owner) => {
                set_aside(path, &owner).map_err(failed("set aside"))?;
                write_identity(path, &wanted).map_err(failed("write the identity of"))?;
            }
            None => write_identity(path, &wanted).map_err(failed("write the identity of"))?,
        }
        if let Some(joined_as) = read_json::<Identity>(path, NEWCOMER)? {
            // The marker is removed at the first start, because from then on the node has data that it could lose.
            newcomer = joined_as == wanted && !path.join("raft").exists();
            remove(path, NEWCOMER).map_err(failed("begin in"))?;
        }
        for part in ["raft", "staged", "dbs", "aside"] {
            durable::make_directory(&path.join(part))
                .map_err(failed("create a subdirectory of"))?;
        }
        let boot = next_boot(path).map_err(failed("write the boot number in"))?;
        Ok(Self { path: path.into(), boot, newcomer, identity: wanted, _lock: lock })
    }

    /// Opens the directory of a stopped node, to read or repair it. It must exist and belong to this node. As with
    /// [`Self::open`], the boot number rises, and the marker of a newcomer is removed.
    ///
    /// # Errors
    /// It is in use, empty, or belongs to another node.
    pub fn open_stopped(path: &Path, cluster: &str, node: u64) -> Result<Self, DataDirectoryError> {
        let wanted = Identity { format: FORMAT, cluster: cluster.to_owned(), node };
        if read_identity(path)?.as_ref() != Some(&wanted) {
            let path = path.into();
            return Err(DataDirectoryError::NotThisNodes {
                path,
                cluster: cluster.to_owned(),
                node,
            });
        }
        Self::open(path, cluster, node)
    }

    /// Returns the name of the cluster and the id of the node that the data belong to, or `None` if there are no data.
    ///
    /// # Errors
    /// The file `identity` cannot be read.
    pub fn read_owner(path: &Path) -> Result<Option<(String, u64)>, DataDirectoryError> {
        Ok(read_identity(path)?.map(|owner| (owner.cluster, owner.node)))
    }

    /// Sets aside the data of an old cluster before a new one is founded. Otherwise a node with the same name and
    /// id would continue with it. Returns where the data is kept, or `None` if there was none.
    ///
    /// # Errors
    /// The directory is in use, or a file operation failed.
    pub fn set_aside_for_new_cluster(path: &Path) -> Result<Option<PathBuf>, DataDirectoryError> {
        let failed =
            |what| move |source| DataDirectoryError::Io { what, path: path.into(), source };
        let Some(owner) = read_identity(path)? else {
            // The data of a removed node is set aside already.
            if path.join(REMOVED).exists() {
                remove(path, REMOVED).map_err(failed("start over in"))?;
            }
            return Ok(None);
        };
        let _lock = lock_directory(path)?;
        let aside = make_aside_directory(path, &owner).map_err(failed("set aside"))?;
        move_node_state(path, &aside).map_err(failed("set aside"))?;
        for mark in [REMOVED, NEWCOMER] {
            remove(path, mark).map_err(failed("start over in"))?;
        }
        Ok(Some(aside))
    }

    /// Whether the process that uses the directory was killed, and has not exited yet.
    pub fn holder_is_exiting(path: &Path) -> bool {
        let Ok(holder) = fs::read_to_string(path.join("lock")) else { return false };
        let Ok(holder) = holder.trim().parse::<u32>() else { return false };
        Stat::read(holder).is_some_and(|stat| stat.is_exiting())
    }

    /// Marks the directory for a node that has just joined, and got a new id. At its first start the node then knows
    /// that its directory is empty because it is new, and not because data was lost. This also lets a removed node start
    /// again. Its old data stays set aside.
    ///
    /// # Errors
    /// A file operation failed.
    pub fn mark_as_newcomer(
        path: &Path,
        cluster: &str,
        node: u64,
    ) -> Result<(), DataDirectoryError> {
        let failed =
            |what| move |source| DataDirectoryError::Io { what, path: path.into(), source };
        durable::make_directory(path).map_err(failed("make"))?;
        let joined_as = Identity { format: FORMAT, cluster: cluster.to_owned(), node };
        let bytes =
            serde_json::to_vec(&joined_as).map_err(io::Error::from).map_err(failed("prepare"))?;
        durable::write(&path.join(NEWCOMER), &bytes).map_err(failed("prepare"))?;
        remove(path, REMOVED).map_err(failed("prepare"))
    }

    /// Writes [`RAISED_FORMAT`] into the identity. That keeps the previous release, which cannot read the log of the
    /// raised cluster, from starting on this directory.
    pub(crate) fn mark_as_raised(path: &Path) -> Result<(), DataDirectoryError> {
        let found = read_json::<Identity>(path, "identity")?;
        let Some(found) = found.filter(|found| found.format < RAISED_FORMAT) else { return Ok(()) };
        write_identity(path, &Identity { format: RAISED_FORMAT, ..found }).map_err(|source| {
            DataDirectoryError::Io { what: "write the identity of", path: path.into(), source }
        })
    }

    /// Whether this is the first start of a node that has just joined.
    pub fn is_newcomer(&self) -> bool {
        self.newcomer
    }

    /// Sets the data aside because the node was removed from its cluster, and keeps the node from starting again with
    /// an empty directory. Returns where the data is kept.
    ///
    /// # Errors
    /// A file operation failed.
    pub fn leave(self, why: &str) -> Result<PathBuf, DataDirectoryError> {
        let path = &self.path;
        let failed =
            |what| move |source| DataDirectoryError::Io { what, path: path.clone(), source };
        let aside = make_aside_directory(path, &self.identity).map_err(failed("set aside"))?;
        let kept = aside.display().to_string();
        let at = unix_seconds();
        let removal = Removal { why: why.to_owned(), kept, at };
        // This comes first: the node must not start again with half of its data.
        let bytes = serde_json::to_vec(&removal).map_err(io::Error::from);
        let bytes = bytes.map_err(failed("leave"))?;
        durable::write(&path.join(REMOVED), &bytes).map_err(failed("leave"))?;
        move_node_state(path, &aside).map_err(failed("set aside"))?;
        tracing::warn!(kept = %aside.display(), why, "this node's data is set aside");
        Ok(aside)
    }

    /// The number of this start. It is part of each transaction's id and is never used again, so that those ids are
    /// unique.
    pub fn boot(&self) -> Boot {
        self.boot
    }

    /// The path of an entry of the directory.
    pub fn part(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Locks the directory for as long as the returned file is open.
fn lock_directory(path: &Path) -> Result<File, DataDirectoryError> {
    let lock = File::options().create(true).truncate(false).write(true).open(path.join("lock"));
    let lock =
        lock.map_err(|source| DataDirectoryError::Io { what: "lock", path: path.into(), source })?;
    flock(&lock, FlockOperation::NonBlockingLockExclusive)
        .map_err(|_| DataDirectoryError::InUse(path.into()))?;
    Ok(lock)
}

/// Removes a file of the directory durably. A missing file is no error.
fn remove(path: &Path, name: &str) -> io::Result<()> {
    match fs::remove_file(path.join(name)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => durable::sync_directory(path),
    }
}

/// Reads the identity. All formats that this release knows are returned as [`FORMAT`], so that identities compare
/// equal.
fn read_identity(path: &Path) -> Result<Option<Identity>, DataDirectoryError> {
    let owner: Option<Identity> = read_json(path, "identity")?;
    Ok(owner.map(|owner| match owner.format {
        FORMAT..=RAISED_FORMAT => Identity { format: FORMAT, ..owner },
        _ => owner,
    }))
}

/// Reads a JSON file of the directory, or returns `None` if it does not exist.
fn read_json<T: DeserializeOwned>(
    path: &Path,
    name: &str,
) -> Result<Option<T>, DataDirectoryError> {
    let file = path.join(name);
    match fs::read(&file) {
        Ok(bytes) => serde_json::from_slice(&bytes).map(Some).map_err(|error| {
            DataDirectoryError::Identity { path: file, reason: error.to_string() }
        }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(source) => Err(DataDirectoryError::Io { what: "read", path: file, source }),
    }
}

fn write_identity(path: &Path, identity: &Identity) -> io::Result<()> {
    let bytes = serde_json::to_vec(identity)?;
    durable::write(&path.join("identity"), &bytes)
}

/// Finds the directory of an interrupted move of this node's data, which is one that lacks the file `identity`.
fn interrupted_move(path: &Path, owner: &Identity) -> io::Result<Option<PathBuf>> {
    let prefix = format!("{}-{}-", owner.cluster, owner.node);
    let listing = match fs::read_dir(path.join("aside")) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        listing => listing?,
    };
    for entry in listing {
        let aside = entry?;
        let seconds = aside.file_name().to_string_lossy().strip_prefix(&prefix).map(str::to_owned);
        let is_of_owner = seconds.is_some_and(|rest| rest.parse::<u64>().is_ok());
        if is_of_owner && !aside.path().join("identity").exists() {
            return Ok(Some(aside.path()));
        }
    }
    Ok(None)
}

/// Creates a directory to set a node's data aside in, named after the node and the time. That of an interrupted move is
/// used again.
fn make_aside_directory(path: &Path, owner: &Identity) -> io::Result<PathBuf> {
    let place = |seconds: u64| {
        path.join("aside").join(format!("{}-{}-{seconds}", owner.cluster, owner.node))
    };
    let now = unix_seconds();
    // If the name of this second is taken, the next seconds are tried. If 1000 names are taken, the name ends in `-0`.
    let free = (now..now.saturating_add(1000)).map(place).find(|place| !place.exists());
    let aside = interrupted_move(path, owner)?.or(free).unwrap_or_else(|| place(0));
    durable::make_directory(&aside)?;
    Ok(aside)
}

/// Moves the entries of [`NODE_STATE`] from the data directory into `aside`.
fn move_node_state(path: &Path, aside: &Path) -> io::Result<()> {
    // The identity is moved last, and each part is synced before the next. So after a power loss in between, the
    // directory still names the owner of the data.
    NODE_STATE.iter().rev().try_for_each(|part| move_part(part, path, aside))
}

/// Sets another node's data aside.
fn set_aside(path: &Path, owner: &Identity) -> io::Result<()> {
    let aside = make_aside_directory(path, owner)?;
    move_node_state(path, &aside)?;
    tracing::warn!(
        cluster = owner.cluster, node = owner.node, kept = %aside.display(),
        "the data directory holds another node's data; that is set aside, and this node starts without any"
    );
    Ok(())
}

/// Undoes an interrupted [`set_aside`], when the data is this node's after all. With only half of its data, a node
/// would forget transactions that it has acknowledged, and the cluster could lose them.
fn undo_interrupted_move(path: &Path, owner: &Identity) -> io::Result<()> {
    let Some(aside) = interrupted_move(path, owner)? else { return Ok(()) };
    for part in NODE_STATE {
        move_part(part, &aside, path)?;
    }
    tracing::warn!(from = %aside.display(), "this node's own data was half set aside; it is back in place");
    fs::remove_dir(&aside)
}

/// Moves a part of the directory, if it exists, and syncs both directories.
fn move_part(part: &str, from: &Path, to: &Path) -> io::Result<()> {
    if from.join(part).exists() {
        fs::rename(from.join(part), to.join(part))?;
        durable::sync_directory(to)?;
        durable::sync_directory(from)?;
    }
    Ok(())
}

/// Stores and returns the next boot number.
fn next_boot(path: &Path) -> io::Result<Boot> {
    let file = path.join("boot");
    let last = match fs::read_to_string(&file) {
        Ok(text) => text.trim().parse::<u64>().map_err(|error| {
            io::Error::new(io::ErrorKind::InvalidData, format!("boot counter {text:?}: {error}"))
        })?,
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => return Err(error),
    };
    // Node, boot number and sequence identify a transaction, so that none is taken for another one that the log has
    // committed. The time keeps a node that has lost its directory from using an old boot number again, unless its
    // clock is behind. The crate `commit` handles that case when it assigns the ids.
    let now = unix_seconds();
    let boot = (last + 1).max(now);
    durable::write(&file, format!("{boot}\n").as_bytes())?;
    Ok(Boot(boot))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_start_gets_a_new_boot_number() {
        let directory = tempfile::tempdir().unwrap();
        let first = DataDirectory::open(directory.path(), "c", 1).unwrap();
        let Boot(number) = first.boot();
        assert!(number > 1_700_000_000, "not that of an earlier directory of this node");
        assert!(matches!(
            DataDirectory::open(directory.path(), "c", 1),
            Err(DataDirectoryError::InUse(_))
        ));
        assert!(!DataDirectory::holder_is_exiting(directory.path()), "it is this process");
        drop(first);
        assert!(DataDirectory::open(directory.path(), "c", 1).unwrap().boot() > Boot(number));
    }

    #[test]
    fn another_nodes_directory_is_set_aside() {
        let directory = tempfile::tempdir().unwrap();
        drop(DataDirectory::open(directory.path(), "old", 7).unwrap());
        fs::write(directory.path().join("dbs/precious"), b"bytes").unwrap();
        let mine = DataDirectory::open(directory.path(), "new", 1).unwrap();
        assert!(!mine.part("dbs").join("precious").exists());
        let aside = fs::read_dir(mine.part("aside")).unwrap().next().unwrap().unwrap().path();
        assert_eq!(fs::read(aside.join("dbs/precious")).unwrap(), b"bytes");
        assert!(aside.file_name().unwrap().to_str().unwrap().starts_with("old-7-"));
    }

    /// nothing-discarded, no-lost-ack: a move that a power loss interrupted is finished or undone.
    #[test]
    fn an_interrupted_move_aside_is_finished_or_undone() {
        for wanted in ["old", "new"] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path();
            drop(DataDirectory::open(path, "old", 7).unwrap());
            fs::write(path.join("dbs/precious"), b"bytes").unwrap();
            fs::create_dir(path.join("aside/old-7-5")).unwrap();
            fs::rename(path.join("dbs"), path.join("aside/old-7-5/dbs")).unwrap();
            drop(DataDirectory::open(path, wanted, 7).unwrap());
            let aside = path.join("aside/old-7-5");
            let at = if wanted == "old" { path } else { &aside };
            assert_eq!(fs::read(at.join("dbs/precious")).unwrap(), b"bytes");
            assert!(at.join("identity").exists() && at.join("raft").exists());
            assert_eq!(path.join("dbs/precious").exists(), wanted == "old");
        }
    }

    #[test]
    fn a_new_cluster_of_the_same_name_does_not_reuse_the_old_data() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path();
        assert_eq!(DataDirectory::set_aside_for_new_cluster(&path.join("none")).unwrap(), None);
        let open = DataDirectory::open(path, "app", 1).unwrap();
        assert!(matches!(
            DataDirectory::set_aside_for_new_cluster(path),
            Err(DataDirectoryError::InUse(_))
        ));
        fs::write(open.part("dbs").join("precious"), b"bytes").unwrap();
        drop(open);
        assert_eq!(DataDirectory::read_owner(path).unwrap(), Some(("app".to_owned(), 1)));
        let kept = DataDirectory::set_aside_for_new_cluster(path).unwrap().unwrap();
        assert_eq!(fs::read(kept.join("dbs/precious")).unwrap(), b"bytes");
        let open = DataDirectory::open(path, "app", 1).unwrap();
        assert!(!open.part("dbs").join("precious").exists());
        open.leave("x").unwrap();
        assert!(DataDirectory::open(path, "app", 1).is_err());
        assert_eq!(DataDirectory::set_aside_for_new_cluster(path).unwrap(), None);
        assert!(DataDirectory::open(path, "app", 1).is_ok(), "a removed node begins a cluster");
    }

    #[test]
    fn an_unreadable_identity_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("identity"), b"{").unwrap();
        assert!(matches!(
            DataDirectory::open(directory.path(), "c", 1),
            Err(DataDirectoryError::Identity { .. })
        ));
    }
}
