//! Restores into the cluster, by writing through this machine's mount. That is replicated like any other change.
//!
//! [`Contents`] is what one path of the mount, its `root`, held at the restored time. The [`Mode`] says where it goes:
//! over the original (`--in-place`), over the whole mount (`--all`), or to an unused path (`--as`). Despite its name,
//! [`InPlace`] is the writer for all three. [`check_and_relocate`] checks the destination, and applies `--as`.
//!
//! [`restore`] stops the applications whose directories it changes (the *affected* ones) while it writes.
//! [`RestoreOperations`] stops and starts them together:
//!
//! 1. While they still run, the data are downloaded, and the backup is brought up to date.
//! 2. They are stopped, and the state of their data in the backup is recorded, so that the cluster can go back to it.
//! 3. [`InPlace::run`] writes the data. With or without applications, it first makes sure that the backup has the data
//!    that will be replaced, so that the user can undo the restore.
//! 4. The applications start on the restored data. If the restore has stopped halfway or left wrong content, they get
//!    their earlier data back first.
//!
//! This process holds a lease on each of those applications. If it dies, the leases run out, and the cluster starts the
//! applications again.

use std::path::Path;

use super::{Args, Error, Mode};
use crate::app::local_node;
use crate::backup::{LiveMount, node_error};
use crate::{Exit, Failure, mount_path};
use litefs_py_api::requests::GetStatus;
use litefs_py_applications::restoring::{RestoreOperations, affected_by};
use litefs_py_base::DatabaseName;
use litefs_py_base::applications::DEFINITIONS_DIRECTORY;
use litefs_py_restore::{
    Contents, InPlace, Item, Mount, Options, Outcome, RestoreError, Source, Workspace,
};

/// Writes `contents` to their path on the mount. Returns the outcome, and notes for the user about the applications.
pub(super) fn restore(
    source: &Source,
    workspace: &Workspace,
    contents: &Contents,
    mount: &Mount,
    args: &Args,
) -> Result<(Outcome, Vec<String>), Error> {
    // This downloads what differs from the mount, while the applications still run.
    let mut prepared = InPlace::prepare(source, contents, workspace, mount)?;

    let node = &args.source.node;
    let status = node.send_blocking(&GetStatus {})?;
    let app_contexts = affected_by(&status, &contents.root)
        .map(|application| local_node::open(node, &application.name))
        .collect::<Result<Vec<_>, _>>()?;
    let affected = RestoreOperations::begin(&app_contexts, &status).map_err(Failure::from)?;
    let restored_state = &contents.joint_plan;
    let notes = affected.notes(restored_state.time_ms);
    back_up_and_stop(&affected, contents, mount, args)?;

    let write = || write_and_compare(&mut prepared, &affected, contents, args);
    let restored: Result<_, Error> = match affected.while_writing(write) {
        Ok(result_of_write) => result_of_write,
        Err(lease_error) => Err(Error::Command(lease_error.into())),
    };

    // Start the applications again.
    match &restored {
        Ok(_) => affected.start_all().map_err(Failure::from)?,
        // The data may be a mixture of two states, so the earlier data are brought back first.
        Err(error @ (Error::Restore(RestoreError::Incomplete { .. }) | Error::Differs(_))) => {
            affected.revert_and_start(&error.to_string());
        }
        // Nothing was changed.
        Err(error) => affected.start_unchanged(&error.to_string()),
    }
    Ok((restored?, notes))
}

/// Backs up the affected applications' present data, and stops them. If that backup fails, the restore could not be
/// undone. So it is refused, unless it replaces no data or the user has given `--force`.
///
/// Without affected applications this does nothing, and [`InPlace::run`] makes the backup.
fn back_up_and_stop(
    affected: &RestoreOperations<'_>,
    contents: &Contents,
    mount: &Mount,
    args: &Args,
) -> Result<(), Error> {
    let root = &contents.root;
    let undo_backup = affected.back_up().map_err(Failure::from);
    let replaces_data = !matches!(args.mode(), Mode::NewPath(_)) && mount.metadata(root).is_some();
    if let Err(failure) = &undo_backup
        && replaces_data
        && !args.force
    {
        return Err(RestoreError::NoUndo {
            path: mount.absolute_path(root),
            source: node_error(failure.clone()),
        }
        .into());
    }
    let has_backup = undo_backup.is_ok();
    if let Err(failure) =
        affected.stop_and_save(contents.joint_plan.time_ms, has_backup).map_err(Failure::from)
    {
        affected.start_unchanged(&failure.message);
        return Err(failure.into());
    }
    Ok(())
}

/// Writes the contents, and compares the applications' directories with the backup.
fn write_and_compare(
    prepared: &mut InPlace<'_>,
    affected: &RestoreOperations<'_>,
    contents: &Contents,
    args: &Args,
) -> Result<Outcome, Error> {
    let root = &contents.root;
    let mode = args.mode();
    // The mount is read again, because the applications may have changed it until they stopped.
    let mut live = LiveMount::open(&args.source)?;
    if mode == Mode::InPlace && matches!(contents.items.get(root), Some(Item::Database(..))) {
        // An SQLite file that the mount still treats as an ordinary file is first converted into a database, so that
        // one transaction can replace it.
        live = live.with_database(root)?;
    }
    // `--all` promises to keep the files that were created later.
    let removes_extra_files = mode != Mode::All;
    let is_to_new_path = matches!(mode, Mode::NewPath(_));
    let options = Options { force: args.force, removes_extra_files, is_to_new_path };
    // `live` is passed twice: as the mount to write to, and as the means to back up what is replaced.
    let outcome = prepared.run(&live.mount, &live, options)?;
    affected
        .verify_restored(prepared, removes_extra_files)
        .map_err(|error| Error::Differs(error.into()))?;
    Ok(outcome)
}

/// Checks that the mount can take the contents. With `--as`, it then moves them to the new path.
pub(super) fn check_and_relocate(
    contents: &mut Contents,
    mount: &Mount,
    args: &Args,
) -> Result<(), Failure> {
    // `TREE` names the internal database that holds the mount's directories and ordinary files.
    if contents.root == Path::new(DatabaseName::TREE) {
        let why = "is not an application's database; restore a directory by its path, or use --all";
        return Err(Failure::new(Exit::Usage, format!("{} {why}", DatabaseName::TREE)));
    }
    // With LiteFS as the replication engine, the mount holds only databases.
    if !mount.config.has_files()
        && contents
            .items
            .values()
            .any(|item| !matches!(item, Item::Database(..) | Item::Damaged(_)))
    {
        let why = "LiteFS holds no directories and files; restore to a plain directory";
        return Err(Failure::new(Exit::Config, why));
    }
    match args.mode() {
        Mode::NewPath(typed_path) => relocate(contents, typed_path, mount, args),
        _ => Ok(()),
    }
}

/// Checks the path that the user has given to `--as`, and changes the paths in `contents` to it.
fn relocate(
    contents: &mut Contents,
    typed_path: &Path,
    mount: &Mount,
    args: &Args,
) -> Result<(), Failure> {
    let new_root = mount_path::within(typed_path, &args.source.node)?;
    let is_padded = |name: &str| name.trim() != name;
    if new_root.iter().filter_map(|name| name.to_str()).any(is_padded) {
        let why = "has a name that begins or ends with a space";
        return Err(Failure::new(Exit::Usage, format!("{:?} {why}", typed_path.to_string_lossy())));
    }
    if new_root.starts_with(DEFINITIONS_DIRECTORY) {
        let why = "holds the definitions of the applications; choose another name";
        return Err(Failure::new(Exit::Usage, format!("{DEFINITIONS_DIRECTORY} {why}")));
    }
    let absolute_path = mount.path.join(&new_root);
    // The path must be unused. An empty file counts as unused: it may be a database that a program has only opened.
    if absolute_path
        .symlink_metadata()
        .is_ok_and(|existing| !existing.is_file() || existing.len() > 0)
    {
        return Err(RestoreError::Taken(absolute_path).into());
    }
    // The copy must not be readable by users whom the directories above the original have kept out.
    contents.keep_private_at(&new_root);
    contents.move_to(new_root);
    Ok(())
}
