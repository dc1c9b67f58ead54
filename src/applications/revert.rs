//! Restores an application's data after an update, a rollback or a restore has failed.
//!
//! Such an *operation* replaces the running *release*, one version of the application, by another. It first stops the
//! application and saves its data, in the backup or in a local copy ([`Before`] says which). A [`SavedState`] has the
//! checksums of those data, and the number of a Raft log entry at which the application had them.
//!
//! If the new release fails, it is *taken back*, and [`restore_saved_state`] brings the saved data back. What the failed
//! release has written is kept first: as a *restore point*, a named state in the backup, or else in a directory beside
//! the application's.
//!
//! This file also names the two kinds of restore point that a release can have:
//!
//! | Name | Function | Content |
//! |---|---|---|
//! | `failed-APP-ENTRY` | [`failed_point`] | What a release has written before it was taken back |
//! | `before-APP-RELEASE` | [`point_before`] | The data from before a rolling update, which stops nothing |
//!
//! [`forget_expired`] removes them when their release leaves the application's history of releases.

use std::path::Path;

use crate::backup::{BackedUpDirectory, checksum_of, excluded, has_point, list_paths};
use crate::context::AppContext;
use crate::definition::copy_all;
use crate::error::Error;
use crate::local_copy::{self, unused_failed_path};
use litefs_py_base::engine::{BackupRequest, Naming, PointName};
use litefs_py_base::releases::{
    Before, OperationStatus, ReleaseHistory, ReleaseOutcome, SavedState,
};

/// In the name of a restore point, an application's name is cut to this length. That leaves room for the other parts.
const NAME_BYTES_MAX: usize = 36;

/// The name of the restore point that keeps what a failed release has written on top of the `saved` state.
fn failed_point(application: &str, saved: &SavedState) -> Option<PointName> {
    // The number of the log entry tells applications apart, so a name that is cut short needs no hash.
    let application = application.get(..NAME_BYTES_MAX).unwrap_or(application);
    PointName::try_from(format!("failed-{application}-{}", saved.entry)).ok()
}

/// The name of the restore point with the data from before a rolling update, which does not stop the application.
pub(crate) fn point_before(application: &str, release: u64) -> Result<PointName, Error> {
    // A long name is cut short. It then gets a hash, so that two applications whose names begin alike do not share a
    // point.
    let hash = checksum_of([application.to_owned()]);
    let short = application.get(..NAME_BYTES_MAX).map(|start| format!("{start}-{}", &hash[..8]));
    let name = format!("before-{}-{release}", short.as_deref().unwrap_or(application));
    PointName::try_from(name).map_err(|error| Error::Usage(error.to_string()))
}

/// Keeps the failed release's data in a restore point, or else in a copy on the mount. Returns where, as text for the user.
fn set_failed_data_aside(
    context: &AppContext<'_>,
    data: &Path,
    saved: Option<&SavedState>,
) -> Result<String, Error> {
    if let Some(point) = saved.and_then(|saved| failed_point(context.app_name, saved)) {
        let request = BackupRequest {
            any_target: true,
            point: Some(Naming::Keep(point.clone())),
            ..BackupRequest::default()
        };
        // An earlier attempt to go back may have made the point already.
        if context.node.back_up(&request).is_ok() || has_point(context, &point) {
            return Ok(format!("the restore point {}", point.as_str()));
        }
    }
    let kept = unused_failed_path(data);
    copy_all("the data of the failed release", data, &kept, &context.copy_progress())?;
    Ok(kept.display().to_string())
}

/// Removes the restore points of the releases that have left the history.
pub(crate) fn forget_expired(
    context: &AppContext<'_>,
    old_history: &ReleaseHistory,
    new_history: &ReleaseHistory,
) {
    let expired =
        old_history.releases.iter().filter(|it| new_history.release_by_number(it.number).is_none());
    let points = expired.filter_map(|release| {
        let saved = old_history.saved.get(&release.number)?;
        // `until_entry` marks the end of the application's stop, and a rolling update has no stop.
        let was_rolling = saved.until_entry.is_none();
        if was_rolling {
            return point_before(context.app_name, release.number).ok();
        }
        // Any other release has a point only if it was taken back.
        let is_taken_back = release.outcome == ReleaseOutcome::TakenBack;
        if is_taken_back { failed_point(context.app_name, saved) } else { None }
    });
    for point in points.filter(|point| has_point(context, point)) {
        let request = BackupRequest {
            point: Some(Naming::Forget(point.clone())),
            ..BackupRequest::default()
        };
        if let Err(error) = context.node.back_up(&request) {
            context.observer.print_line(&format!(
                "warning: the restore point {} stays: {error}",
                point.as_str()
            ));
        }
    }
}

/// Brings back the data that `operation` has saved. `directory` is the application's, relative to the mount.
///
/// The data come from the backup or from the local copy, and the result is verified in both cases. The backup lacks the
/// databases that the setting `backup.exclude` leaves out, so it does not restore those. `saved` is `None` for an
/// operation of litefs-py 0.5, which has recorded only the time of its backup.
pub(crate) fn restore_saved_state(
    context: &AppContext<'_>,
    directory: &str,
    operation: &OperationStatus,
    saved: Option<&SavedState>,
) -> Result<(), Error> {
    let data = context.config.mount.path.join(directory);
    let mut left_out = Vec::new();
    let saved_in = &operation.before;
    let failed_data_location = match *saved_in {
        Some(Before::Backup { at_ms }) => {
            let backed_up = match saved {
                Some(saved) => BackedUpDirectory::find_saved(context, directory, saved)?,
                None => BackedUpDirectory::find_at(context, directory, at_ms)?,
            };
            // Download the saved state. Then keep the present data, if they differ from it, before they are replaced.
            let mut prepared = backed_up.prepare(context)?;
            let mount = context.node.mount()?;
            left_out = excluded(&mount, directory);
            let has_written = BackedUpDirectory::would_change(&mut prepared, &mount)?;
            let kept = if has_written && data.exists() {
                Some(set_failed_data_aside(context, &data, saved)?)
            } else {
                None
            };
            BackedUpDirectory::replace_directory(context, &mut prepared)?;
            kept
        }
        Some(Before::Copy) => {
            let copy = context.installation().undo_copy(operation.release);
            local_copy::restore(&copy, &data, saved)?.map(|kept| kept.display().to_string())
        }
        // `Original` belongs to the addition of an application, which saves nothing.
        Some(Before::Original) | None => return Err(Error::Missing("there is no copy".to_owned())),
    };
    // Tell the user what has happened.
    let AppContext { observer, app_name: name, .. } = context;
    observer.clear_progress();
    if let Some(SavedState { entry, .. }) = saved {
        observer.print_line(&format!(
            "the data of {name} are back, and equal those at the stop (entry {entry} of the log)"
        ));
    }
    if !left_out.is_empty() {
        observer.print_line(&format!(
            "that is apart from {}, which backup.exclude leaves out",
            list_paths(left_out.iter())
        ));
    }
    if let Some(location) = failed_data_location {
        observer.print_line(&format!(
            "what release {} has written is kept in {location}",
            operation.release
        ));
    }
    Ok(())
}
