//! Sets the whole directory of an application back, for a rollback or for an operation that has failed.

use std::path::Path;

use super::live_mount::LiveMount;
use super::source::SourceArgs;
use crate::output::{show_progress, tell};
use crate::target::Target;
use crate::{Exit, Failure, dev};
use litefs_py_base::applications::ApplicationStatus;
use litefs_py_base::releases::{Before, OperationStatus};
use litefs_py_guard::definition::UndoCopy;
use litefs_py_restore::{Contents, InPlace, Item, Options, Owner, Source, Workspace, find};

/// A directory as the backup has it at some time.
pub struct Rewind {
    args: SourceArgs,
    source: Source,
    workspace: Workspace,
    contents: Contents,
}

/// What a rewind would discard in one database.
pub struct Discarded {
    pub database: String,
    /// It is `None` if the database was created later, or anew.
    pub transactions: Option<u64>,
}

impl Rewind {
    /// Fails if the backup does not have that state.
    pub fn plan(node: &Target, directory: &str, at_ms: i64) -> Result<Self, Failure> {
        let args = SourceArgs::of(node.clone());
        let source = args.open()?;
        let root = Path::new(directory);
        let workspace = Workspace::private(&(LiveMount::open(&args)?.mount.place(root), at_ms))?;
        let contents = find(&source, &workspace, root, Some(at_ms), None, Owner::Needed)?;
        Ok(Self { args, source, workspace, contents })
    }

    /// The databases that have changed since, and that the backup covers.
    pub fn discarded(&self) -> Result<Vec<Discarded>, Failure> {
        let mount = LiveMount::open(&self.args)?.mount;
        let mut all = Vec::new();
        for (path, now) in &mount.databases {
            if !path.starts_with(&self.contents.root) || mount.is_left(&self.contents, path) {
                continue;
            }
            let transactions = match self.contents.items.get(path) {
                Some(Item::Database(_, plan, _)) if plan.position == *now => continue,
                Some(Item::Database(_, plan, _)) => now.txid.0.checked_sub(plan.position.txid.0),
                _ => None,
            };
            all.push(Discarded { database: path.to_string_lossy().into_owned(), transactions });
        }
        Ok(all)
    }

    /// Downloads what differs, and changes nothing.
    pub fn prepare(&self) -> Result<InPlace<'_>, Failure> {
        let mount = LiveMount::open(&self.args)?.mount;
        Ok(InPlace::prepare(&self.source, &self.contents, &self.workspace, &mount)?)
    }

    /// The application has to be stopped, and whatever has to be kept of its data has to be in the backup.
    pub fn run(&self, prepared: InPlace<'_>) -> Result<(), Failure> {
        let live = LiveMount::open(&self.args)?;
        prepared.run(&live.mount, &live, Options { force: true, removes: true, is_new: false })?;
        Ok(())
    }

    /// Restores it to a new directory of the mount instead, and returns as of when that is.
    pub fn copy_to(mut self, directory: &str) -> Result<String, Failure> {
        self.contents.move_to(directory.into());
        let live = LiveMount::open(&self.args)?;
        let options = Options { force: false, removes: false, is_new: true };
        self.prepare()?.run(&live.mount, &live, options)?;
        Ok(self.contents.as_of())
    }
}

/// Replaces an application's directory by the copy that an update has made on this machine.
pub fn restore_copy(copy: &Path, data: &Path) -> Result<(), Failure> {
    if let Some(kept) = UndoCopy::restore(copy, data)? {
        tell(&format!("the data as the update has left it is in {}", kept.display()));
    }
    Ok(())
}

/// Brings back the data that an application had before an operation.
pub fn revert(
    node: &Target,
    application: &ApplicationStatus,
    operation: &OperationStatus,
) -> Result<(), Failure> {
    let directory = &application.options.directory;
    let reverted = match operation.before {
        Some(Before::Backup { at_ms }) => {
            let rewind = Rewind::plan(node, directory, at_ms)?;
            rewind.run(rewind.prepare()?)
        }
        Some(Before::Copy) => {
            let config = node.running_config()?;
            let copy = dev::installation(&config, &application.name).undo_copy(operation.release);
            restore_copy(&copy, &config.mount.path.join(directory))
        }
        Some(Before::Original) | None => Err(Failure::new(Exit::Software, "there is no copy")),
    };
    show_progress("");
    reverted
}
