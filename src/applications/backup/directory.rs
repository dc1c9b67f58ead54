//! Restores an application's directory from the cluster's backup, for a rollback, a failed update or a clone.
//!
//! The backup has one or more *targets* (buckets or directories), each with a series of [`Moment`]s, the states of the
//! cluster that it can restore. A [`BackedUpDirectory`] is the directory in one such state.
//!
//! 1. [`BackedUpDirectory::find_saved`] finds it by the checksums that were recorded when it was saved. Without those,
//!    [`BackedUpDirectory::find_at`] finds it by a time.
//! 2. [`BackedUpDirectory::prepare`] downloads what differs from the replicated mount, while the application still runs.
//! 3. [`BackedUpDirectory::replace_directory`] writes that to the mount, once the application has stopped.
//!
//! A clone calls [`BackedUpDirectory::copy_to`] in place of the last two steps. `directory` is always relative to the mount.

use std::path::Path;

use super::{has_state, mismatch_error, state_of};
use crate::context::AppContext;
use crate::error::Error;
use litefs_py_backup::Moment;
use litefs_py_base::releases::SavedState;
use litefs_py_restore::{
    Contents, InPlace, Item, Mount, NodeError, Options, OwnerLookup, Source, Undo, UndoPoint,
    Workspace, find,
};

/// The options of a restore that replaces a directory as a whole. It removes newer files, and does not insist on backing
/// up what it replaces (`force`).
const REPLACING: Options =
    Options { force: true, removes_extra_files: true, is_to_new_path: false };

/// The options of a restore to an unused path.
const COPYING: Options = Options { force: false, removes_extra_files: false, is_to_new_path: true };

/// Takes the place of the backup that a restore normally makes of the data that it replaces.
///
/// [`REPLACING`] needs none, because its callers have saved the data already, and its `force` ignores the error below.
/// [`COPYING`] replaces nothing, and so needs none either.
struct NoUndoBackup;

impl Undo for NoUndoBackup {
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
        context: &AppContext<'_>,
        directory: &str,
        saved: &SavedState,
    ) -> Result<Self, Error> {
        let root = Path::new(directory);
        // The pair is only hashed into the name of the download directory, so that a repeated command resumes there.
        let workspace = Workspace::private(&(context.config.mount.path.join(root), saved.entry))?;
        let mut contents = None;
        // The search stops at the first target with a matching moment, and leaves that moment's contents in `contents`.
        let source = context.node.find_backup(&mut |source| {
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
                context.app_name, saved.entry
            )));
        };
        Ok(Self { source, workspace, contents })
    }

    /// Backs up the present state of a directory, whose application may be running, and returns that state.
    pub fn back_up_present(context: &AppContext<'_>, directory: &str) -> Result<Self, Error> {
        let moment = context.node.back_up_moment(directory.as_ref())?;
        Self::find_saved(context, directory, &state_of(&moment, directory))
    }

    /// Finds the last state that the backup has up to this time.
    pub fn find_at(context: &AppContext<'_>, directory: &str, at_ms: i64) -> Result<Self, Error> {
        let source = context.node.backup_at(at_ms)?;
        let root = Path::new(directory);
        let workspace = Workspace::private(&(context.config.mount.path.join(root), at_ms))?;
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
            let transactions = match self.contents.items.get(path) {
                Some(Item::Database(_, restored, _)) if restored.position == *now => continue,
                Some(Item::Database(_, restored, _)) => {
                    now.txid.0.checked_sub(restored.position.txid.0)
                }
                _ => None,
            };
            all.push(Discarded { database: path.to_string_lossy().into_owned(), transactions });
        }
        all
    }

    /// Downloads what differs from the mount, and changes nothing.
    pub fn prepare(&self, context: &AppContext<'_>) -> Result<InPlace<'_>, Error> {
        Ok(InPlace::prepare(&self.source, &self.contents, &self.workspace, &context.node.mount()?)?)
    }

    /// Whether [`Self::replace_directory`] would change anything on the mount.
    pub fn would_change(prepared: &mut InPlace<'_>, mount: &Mount) -> Result<bool, Error> {
        Ok(!prepared.differences(mount, REPLACING.removes_extra_files)?.is_empty())
    }

    /// Replaces the directory by the `prepared` downloads, and verifies the result. The application has to be stopped,
    /// and the caller has to have saved whatever it wants to keep of the present data.
    pub fn replace_directory(
        context: &AppContext<'_>,
        prepared: &mut InPlace<'_>,
    ) -> Result<(), Error> {
        restore(context, prepared, REPLACING)
    }

    /// Restores the state to a new `directory` of the mount, instead of its original one, and verifies the result.
    pub fn copy_to(&mut self, context: &AppContext<'_>, directory: &str) -> Result<(), Error> {
        self.contents.move_to(directory.into());
        restore(context, &mut self.prepare(context)?, COPYING)
    }
}

/// Runs a prepared restore, and fails unless the mount then equals the backup.
fn restore(
    context: &AppContext<'_>,
    prepared: &mut InPlace<'_>,
    options: Options,
) -> Result<(), Error> {
    prepared.run(&context.node.mount()?, &NoUndoBackup, options)?;
    let differences = prepared.differences(&context.node.mount()?, options.removes_extra_files)?;
    if differences.is_empty() { Ok(()) } else { Err(mismatch_error(differences.iter())) }
}
