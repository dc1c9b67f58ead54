//! Saves an application's directory in the cluster's backup before a change, and restores it for a rollback or a clone.
//!
//! The backup has one or more *targets*, which are buckets or directories. About every second, the leader records a
//! restore point in each, which is a [`Moment`]: the *position* (transaction id and checksum) of every database at one
//! entry of the Raft log. All ordinary files are stored in one internal database, the *tree*, so its position covers
//! them.
//!
//! Each target has moments at different times, so a time cannot identify a state. An update and its rollback go like
//! this:
//!
//! 1. Once the application has stopped, [`save`] waits for a moment with its data, and describes that by checksums in a
//!    [`SavedState`]. The caller records it in the Raft log.
//! 2. To go back, [`BackedUpDirectory::find_saved`] searches all targets for a moment with those checksums.
//! 3. [`BackedUpDirectory::prepare`] downloads the data, and [`BackedUpDirectory::replace_directory`] puts them in
//!    place.
//!
//! `directory` is always the application's directory, relative to the replicated mount.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use sha2::{Digest, Sha256};

use crate::cluster::AppContext;
use crate::error::Error;
use litefs_py_backup::Moment;
use litefs_py_base::engine::{BackupRequest, Naming, PointName};
use litefs_py_base::releases::{Before, SavedState};
use litefs_py_base::text::printable;
use litefs_py_base::{DatabaseName, Position, Txid, hex};
use litefs_py_guard::list;
use litefs_py_restore::{
    Contents, InPlace, Item, Mount, NodeError, Options, OwnerLookup, Source, Undo, UndoPoint,
    Workspace, database_name, find,
};

/// How long [`save`] keeps trying while the databases of a stopped application still change.
const SAVE_TIMEOUT: Duration = Duration::from_mins(1);

/// The options of a restore that replaces a directory as a whole. It removes newer files, and does not insist on backing
/// up what it replaces (`force`).
pub(crate) const REPLACING: Options =
    Options { force: true, removes_extra_files: true, is_to_new_path: false };

/// The options of a restore to an unused path.
const COPYING: Options = Options { force: false, removes_extra_files: false, is_to_new_path: true };

/// A message names at most this many paths.
const NAMED_PATHS_MAX: usize = 3;

/// The positions of an application's databases, by their paths on the mount.
pub type Positions = BTreeMap<PathBuf, Position>;

/// Selects from `all` the databases that are in the directory, and that have at least one transaction.
pub fn positions_in<P: AsRef<Path>>(
    directory: &str,
    all: impl IntoIterator<Item = (P, Position)>,
) -> Positions {
    all.into_iter()
        .filter(|(path, position)| path.as_ref().starts_with(directory) && position.txid != Txid(0))
        .map(|(path, position)| (path.as_ref().to_owned(), position))
        .collect()
}

fn positions_of(moment: &Moment, directory: &str) -> Positions {
    positions_in(
        directory,
        moment.positions.iter().map(|(name, position)| (name.as_str(), *position)),
    )
}

/// The first 128 bits of the SHA-256 of these lines, in hexadecimal. No line may contain a line break.
pub fn checksum_of(lines: impl IntoIterator<Item = String>) -> String {
    let mut hash = Sha256::new();
    lines.into_iter().for_each(|line| hash.update(line + "\n"));
    hex(&hash.finalize()[..16])
}

/// The [`SavedState::databases_checksum`] of these databases.
pub fn databases_checksum(positions: &Positions) -> String {
    checksum_of(
        positions.iter().map(|(path, position)| {
            format!("{} {position}", hex(path.as_os_str().as_encoded_bytes()))
        }),
    )
}

/// Describes the directory's data in a moment by checksums.
fn state_of(moment: &Moment, directory: &str) -> SavedState {
    SavedState {
        entry: moment.index,
        // The cluster fills this in later, with the first entry at which the application may have changed its data
        // again.
        until_entry: None,
        databases_checksum: databases_checksum(&positions_of(moment, directory)),
        // The tree's position stands for all ordinary files, including those of other applications.
        files_checksum: moment.positions.get(&DatabaseName::tree()).map(Position::to_string),
        is_code_replaced: false, // `Deployment` sets this, because it knows both definitions.
    }
}

/// Whether restoring this moment would give the directory exactly the saved state.
fn has_state(moment: &Moment, directory: &str, saved: &SavedState) -> bool {
    let candidate = state_of(moment, directory);
    // `missing` lists the databases that the target does not have at this moment's position.
    let is_needed =
        |name: &DatabaseName| name.is_tree() || Path::new(name.as_str()).starts_with(directory);
    let is_complete = !moment.missing.iter().any(is_needed);
    // Other applications change the tree too. So a different tree is accepted if this application was stopped from the
    // save until this moment, because its own files are then the same.
    let is_during_stop =
        saved.until_entry.is_some_and(|until| (saved.entry..until).contains(&moment.index));
    let has_same_files = candidate.files_checksum == saved.files_checksum || is_during_stop;
    is_complete && candidate.databases_checksum == saved.databases_checksum && has_same_files
}

/// Names some of these paths for a message.
pub fn list_paths<P: AsRef<Path>>(paths: impl ExactSizeIterator<Item = P>) -> String {
    let more = paths.len().saturating_sub(NAMED_PATHS_MAX);
    let name = |path: P| printable(&path.as_ref().to_string_lossy());
    let names = list(paths.take(NAMED_PATHS_MAX).map(name));
    if more == 0 { names } else { format!("{names} and {more} more") }
}

/// The databases in the directory that `backup.exclude` leaves out.
pub fn excluded(mount: &Mount, directory: &str) -> Vec<PathBuf> {
    let is_excluded = |path: &&PathBuf| {
        path.starts_with(directory)
            && database_name(path).is_some_and(|it| mount.config.backup.excludes(&it))
    };
    mount.databases.keys().filter(is_excluded).cloned().collect()
}

/// Waits until a target has the directory of a stopped application exactly as the mount has it. Returns where the data
/// from before the change are kept (the time of that moment, in a [`Before`]), and their checksums.
pub fn save(cluster: &AppContext<'_>, directory: &str) -> Result<(Before, SavedState), Error> {
    let began = Instant::now();
    loop {
        // Make a moment, and compare it with the mount. They differ if something has written in between.
        let moment = cluster.node.back_up_moment(directory.as_ref())?;
        let mount = cluster.node.mount()?;
        let mut present = positions_in(
            directory,
            mount.databases.iter().map(|(path, position)| (path, *position)),
        );
        let mut saved = positions_of(&moment, directory);
        for path in excluded(&mount, directory) {
            present.remove(&path);
            saved.remove(&path);
        }
        if present == saved {
            return Ok((Before::Backup { at_ms: moment.time_ms }, state_of(&moment, directory)));
        } else if began.elapsed() > SAVE_TIMEOUT {
            return Err(Error::TryAgain(format!(
                "the databases of {} keep changing although it is stopped; stop whatever else writes to them",
                cluster.app_name
            )));
        }
    }
}

/// Keeps the present state as a named restore point, while the application keeps running. Returns the same as [`save`].
pub fn save_as(
    cluster: &AppContext<'_>,
    directory: &str,
    point: &PointName,
) -> Result<(Before, SavedState), Error> {
    // The point's name contains the number of the new release. An earlier attempt that was cancelled may have had the
    // same number, and left its point behind. That one is deleted first.
    if has_point(cluster, point) {
        let point = Some(Naming::Forget(point.clone()));
        cluster.node.back_up(&BackupRequest { point, ..BackupRequest::default() })?;
    }
    cluster.node.back_up(&BackupRequest {
        any_target: true,
        point: Some(Naming::Keep(point.clone())),
        ..BackupRequest::default()
    })?;
    // Find a target that has the new point, and the moment to which the point refers.
    let mut saved = None;
    cluster.node.find_backup(&mut |source| {
        let Some(named) = source.catalog.named(point.as_str()) else { return Ok(false) };
        let moments = Moment::near_entry(&source.target, &source.catalog, named.index)?;
        let moment = moments.iter().find(|moment| moment.time_ms == named.time_ms);
        saved = moment
            .map(|moment| (Before::Backup { at_ms: moment.time_ms }, state_of(moment, directory)));
        Ok(saved.is_some())
    })?;
    saved.ok_or_else(|| {
        Error::TryAgain(format!(
            "no target of the backup has the restore point {}; try again",
            point.as_str()
        ))
    })
}

/// Whether a target of the backup has this restore point.
pub(crate) fn has_point(cluster: &AppContext<'_>, point: &PointName) -> bool {
    let lists_point = &mut |source: &Source| Ok(source.catalog.named(point.as_str()).is_some());
    cluster.node.find_backup(lists_point).is_ok_and(|source| source.is_some())
}

/// A restore normally uses an [`Undo`] to back up the data that it replaces. This one backs up nothing, because the
/// callers here have saved those data already, or replace none. So it cannot name a point to go back to, and returns an
/// error, which [`REPLACING`] tells the restore to ignore.
struct AlreadySaved;

impl Undo for AlreadySaved {
    fn back_up(&self) -> Result<(), NodeError> {
        Ok(())
    }

    fn back_up_moment(&self, _: &Path) -> Result<UndoPoint, NodeError> {
        Err("it has been saved already".into())
    }
}

/// One state of an application's directory in one target, ready to be restored.
pub struct BackedUpDirectory {
    /// The opened target.
    source: Source,
    /// The local directory for downloads.
    workspace: Workspace,
    /// What the target has at each path below the directory, in this state.
    contents: Contents,
}

/// What restoring an earlier state would discard in one database.
pub struct Discarded {
    pub database: String,
    /// The number of later transactions, or `None` if the database was created or recreated after that state.
    pub transactions: Option<u64>,
}

impl BackedUpDirectory {
    /// Finds the saved state. Fails unless a target has exactly that.
    pub fn find_saved(
        cluster: &AppContext<'_>,
        directory: &str,
        saved: &SavedState,
    ) -> Result<Self, Error> {
        let root = Path::new(directory);
        // The pair is only hashed into the name of the download directory, so that a repeated command resumes there.
        let workspace = Workspace::private(&(cluster.config.mount.path.join(root), saved.entry))?;
        let mut contents = None;
        // The search stops at the first target with a matching moment, and leaves that moment's contents in `contents`.
        let source = cluster.node.find_backup(&mut |source| {
            let moments = Moment::near_entry(&source.target, &source.catalog, saved.entry)?;
            let moment = moments.iter().find(|moment| has_state(moment, directory, saved));
            contents = moment
                .map(|moment| Contents::for_moment(source, &workspace, root, moment))
                .transpose()?;
            Ok(contents.is_some())
        })?;
        let Some((source, contents)) = source.zip(contents) else {
            return Err(Error::Missing(format!(
                "no target of the backup has the data of {} as of entry {} of the log",
                cluster.app_name, saved.entry
            )));
        };
        Ok(Self { source, workspace, contents })
    }

    /// Backs up the present state of a directory, whose application may be running, and returns that state.
    pub fn back_up_present(cluster: &AppContext<'_>, directory: &str) -> Result<Self, Error> {
        let moment = cluster.node.back_up_moment(directory.as_ref())?;
        Self::find_saved(cluster, directory, &state_of(&moment, directory))
    }

    /// Finds the last state that the backup has up to this time.
    pub fn find_at(cluster: &AppContext<'_>, directory: &str, at_ms: i64) -> Result<Self, Error> {
        let source = cluster.node.backup_at(at_ms)?;
        let root = Path::new(directory);
        let workspace = Workspace::private(&(cluster.config.mount.path.join(root), at_ms))?;
        let at_position = None;
        let contents =
            find(&source, &workspace, root, Some(at_ms), at_position, OwnerLookup::Always)?;
        Ok(Self { source, workspace, contents })
    }

    /// Names the state, as in `as of 2026-11-29 12:00:00.000Z (entry 4711 of the log)`.
    pub fn as_of(&self) -> String {
        self.contents.as_of()
    }

    /// Lists the databases that a restore of this state would change or remove.
    pub fn discarded(&self, mount: &Mount) -> Vec<Discarded> {
        let mut all = Vec::new();
        for (path, now) in &mount.databases {
            // A restore leaves a database alone if it is excluded from the backup.
            if !path.starts_with(&self.contents.root)
                || mount.is_protected_by_exclude(&self.contents, path)
            {
                continue;
            }
            // `plan.position` is the position that the database would have after the restore.
            let transactions = match self.contents.items.get(path) {
                Some(Item::Database(_, plan, _)) if plan.position == *now => continue,
                Some(Item::Database(_, plan, _)) => now.txid.0.checked_sub(plan.position.txid.0),
                _ => None,
            };
            all.push(Discarded { database: path.to_string_lossy().into_owned(), transactions });
        }
        all
    }

    /// Downloads what differs from the mount, and changes nothing.
    pub fn prepare(&self, cluster: &AppContext<'_>) -> Result<InPlace<'_>, Error> {
        Ok(InPlace::prepare(&self.source, &self.contents, &self.workspace, &cluster.node.mount()?)?)
    }

    /// Replaces the directory by the `prepared` downloads, and verifies the result. The application has to be stopped,
    /// and the caller has to have saved whatever it wants to keep of the present data.
    pub fn replace_directory(
        cluster: &AppContext<'_>,
        prepared: &mut InPlace<'_>,
    ) -> Result<(), Error> {
        restore(cluster, prepared, REPLACING)
    }

    /// Restores the state to a new `directory` of the mount, instead of its original one, and verifies the result.
    pub fn copy_to(&mut self, cluster: &AppContext<'_>, directory: &str) -> Result<(), Error> {
        self.contents.move_to(directory.into());
        restore(cluster, &mut self.prepare(cluster)?, COPYING)
    }
}

/// Runs a prepared restore, and fails unless the mount then equals the backup.
fn restore(
    cluster: &AppContext<'_>,
    prepared: &mut InPlace<'_>,
    options: Options,
) -> Result<(), Error> {
    prepared.run(&cluster.node.mount()?, &AlreadySaved, options)?;
    let differences = prepared.differences(&cluster.node.mount()?, options.removes_extra_files)?;
    if differences.is_empty() { Ok(()) } else { Err(mismatch_error(differences.iter())) }
}

/// The error for paths that differ from the saved state after a restore.
pub fn mismatch_error<P: AsRef<Path>>(paths: impl ExactSizeIterator<Item = P>) -> Error {
    Error::Conflict(format!(
        "the restored data differ from the saved state in {}",
        list_paths(paths)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_base::Checksum;

    fn moment(index: u64, shop_txid: u64, tree_txid: u64) -> Moment {
        let at = |txid| Position { txid: Txid(txid), checksum: Checksum(Checksum::FLAG | txid) };
        let name = |path| DatabaseName::from_path(path).unwrap();
        let positions = [
            (name("shop/shop.db"), at(shop_txid)),
            (name("shopping/other.db"), at(index)),
            (DatabaseName::tree(), at(tree_txid)),
        ];
        Moment {
            time_ms: 0,
            index,
            positions: positions.into(),
            missing: [].into(),
            exclude: Vec::new(),
            previous: None,
            previous_until_ms: None,
        }
    }

    #[test]
    fn another_target_supplies_the_state_only_if_its_moment_has_the_same_data() {
        let saved = SavedState { until_entry: Some(110), ..state_of(&moment(100, 7, 3), "shop") };
        let has = |moment: Moment| has_state(&moment, "shop", &saved);
        assert!(has(moment(100, 7, 3)) && has(moment(95, 7, 3)) && has(moment(109, 7, 4)));
        assert!(!has(moment(100, 6, 3)), "it is one transaction short");
        assert!(!has(moment(99, 7, 2)), "it may lack a file");
        assert!(!has(moment(110, 7, 4)), "it may have a file of the new release");
        assert!(!has(Moment { missing: [DatabaseName::tree()].into(), ..moment(100, 7, 3) }));
    }
}
