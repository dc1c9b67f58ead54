//! Saves an application's data in the cluster's backup before an update, a rollback or a restore changes them.
//!
//! The backup has one or more *targets* (buckets or directories), each with a series of [`Moment`]s, the states of the
//! cluster that it can restore. [`save`] is for a stopped application, and [`save_while_running`] for a running one.
//! Both return what the caller records in the Raft log: a [`Before`], which says that the data are in the backup and
//! from what time they are, and a [`SavedState`], the checksums by which any target's copy of them is recognized.

use std::time::{Duration, Instant};

use super::{excluded, positions_in, positions_of, state_of};
use crate::context::AppContext;
use crate::error::Error;
use litefs_py_backup::Moment;
use litefs_py_base::engine::{BackupRequest, Naming, PointName};
use litefs_py_base::releases::{Before, SavedState};
use litefs_py_restore::Source;

/// How long [`save`] keeps trying while the databases of a stopped application still change.
const SAVE_TIMEOUT: Duration = Duration::from_mins(1);

/// Waits until a target has the directory of a stopped application exactly as the mount has it.
pub fn save(context: &AppContext<'_>, directory: &str) -> Result<(Before, SavedState), Error> {
    let began = Instant::now();
    loop {
        // Make a moment, and compare it with the mount. They differ if something has written in between.
        let moment = context.node.back_up_moment(directory.as_ref())?;
        let mount = context.node.mount()?;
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
                context.app_name
            )));
        }
    }
}

/// Keeps the present state of a running application as a named restore point, for a rolling update.
pub fn save_while_running(
    context: &AppContext<'_>,
    directory: &str,
    point: &PointName,
) -> Result<(Before, SavedState), Error> {
    // The name contains the update's release number. A cancelled attempt may have had the same number, and left its
    // point behind, so that is deleted first.
    if has_point(context, point) {
        let point = Some(Naming::Forget(point.clone()));
        context.node.back_up(&BackupRequest { point, ..BackupRequest::default() })?;
    }
    context.node.back_up(&BackupRequest {
        any_target: true,
        point: Some(Naming::Keep(point.clone())),
        ..BackupRequest::default()
    })?;
    // Find a target that has the new point, and the moment to which the point refers.
    let mut saved = None;
    context.node.find_backup(&mut |source| {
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

/// Whether a target of the backup has a restore point of this name.
pub(crate) fn has_point(context: &AppContext<'_>, point: &PointName) -> bool {
    let lists_point = &mut |source: &Source| Ok(source.catalog.named(point.as_str()).is_some());
    context.node.find_backup(lists_point).is_ok_and(|source| source.is_some())
}
