//! Looks for *gaps*: things that a failover would lose, or that the guard does not control. A gap is only a warning.
//!
//! The *guard*, the process that supervises the application on this machine, calls [`GapSearch::find`] every few
//! seconds. That looks for the gaps below, in this order. The last three are looked for only while an *instance* (the
//! running application) is ready for clients.
//!
//! | Gap | Found by |
//! |---|---|
//! | The kernel cannot keep the application from writing outside the replicated mount. | `warning_if_unconfined` |
//! | The containers were changed, and the guard had to undo that. | [`undone_change_gap`] |
//! | The user has edited a file of which the containers read a copy. | [`describe_outdated_copy`] |
//! | A port still answers after the application was killed. | [`surviving_port_gap`] |
//! | Another machine has the application's IP address too. | [`address_conflict_gap`] |
//! | The application's directory on the mount stays empty. | [`GapSearch::empty_directory_gap`] |
//! | The application has data outside the mount. | [`GapSearch::outside_mount_gaps`] |
//!
//! The [`Inspector`] lends the search the guard's settings and two more things. The [`Payload`] is what the guard runs:
//! a command, systemd units or a Compose project. The [`Heartbeat`] has the guard's report to the Raft leader, with its
//! `findings`, and the events that the guard's other tasks leave for this search.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::Instant;

use super::{Inspector, UndoneChange};
use crate::compose::frozen;
use crate::compose::images;
use crate::health::first_accepting;
use crate::heartbeat::{Heartbeat, one_line};
use crate::left_behind::LeftBehind;
use crate::payload::Payload;
use crate::places::has_files;
use crate::settings::Settings;
use crate::systemd::software;
use crate::{app_version, owners, programs};
use litefs_py_base::applications::InstanceReport;

/// The application's directory is reported as empty if it has no file this long after the instance became ready.
const EMPTY_TIME_MAX: Duration = Duration::from_secs(30);

/// A change of the containers that the guard had to undo is reported for this long, so that an alert fires.
const UNDONE_REPORT_TIME: Duration = Duration::from_mins(20);

/// An instance that is ready for clients.
#[derive(Clone, Copy)]
struct ReadyInstance {
    /// The number of the leader's permission under which it runs, which tells it from other instances.
    epoch: u64,
    since: Instant,
}

/// What the search remembers from one round to the next.
pub struct GapSearch {
    /// The instance on this machine, while it is ready.
    ready: Option<ReadyInstance>,
    /// The data that the instance has outside the mount.
    left_behind: LeftBehind,
    /// The application's directory has been found to have files, so it is not checked again.
    has_seen_files: bool,
}

impl GapSearch {
    pub fn new() -> Self {
        Self { ready: None, left_behind: LeftBehind::new(), has_seen_files: false }
    }

    /// Returns a sentence for the user about each gap. In `reverted_change`, the caller keeps the last change of the
    /// containers that the guard has undone, from one call to the next.
    pub async fn find(
        &mut self,
        inspector: &Inspector<'_>,
        instance: &InstanceReport,
        reverted_change: &mut Option<UndoneChange>,
    ) -> Vec<String> {
        let heartbeat = inspector.heartbeat;
        // This kernel may be unable to keep the application from writing outside the mount.
        let mut gaps = Vec::from_iter(inspector.payload.confinement.warning_if_unconfined());
        gaps.extend(undone_change_gap(heartbeat, reverted_change));
        let payload = Arc::clone(inspector.payload);
        gaps.extend(
            spawn_blocking(move || describe_outdated_copy(&payload)).await.unwrap_or_default(),
        );
        gaps.extend(surviving_port_gap(heartbeat).await);

        // When another instance has become ready, or none is ready any more, the findings about the last one are dropped.
        let ready_epoch = match instance {
            InstanceReport::Running { epoch, is_ready: true } => Some(*epoch),
            _ => None,
        };
        if self.ready.map(|known| known.epoch) != ready_epoch {
            self.ready = ready_epoch.map(|epoch| ReadyInstance { epoch, since: Instant::now() });
            self.left_behind = LeftBehind::new();
            heartbeat.update_findings(|findings| findings.left_behind.clear());
        }
        if let Some(ReadyInstance { since, .. }) = self.ready {
            gaps.extend(address_conflict_gap(inspector).await);
            let empty_directory = self.empty_directory_gap(inspector, since).await;
            gaps.extend(self.outside_mount_gaps(inspector).await);
            gaps.extend(empty_directory);
        }
        gaps
    }

    /// An empty directory suggests that the application keeps its data somewhere else.
    async fn empty_directory_gap(
        &mut self,
        inspector: &Inspector<'_>,
        ready_since: Instant,
    ) -> Option<String> {
        let settings = Arc::clone(inspector.settings);
        let payload = Arc::clone(inspector.payload);
        let is_check_due = !self.has_seen_files && ready_since.elapsed() >= EMPTY_TIME_MAX;
        let check_empty = move || is_check_due && lacks_data(&settings, &payload);
        let is_empty = spawn_blocking(check_empty).await.unwrap_or_default();
        if is_check_due && !is_empty {
            self.has_seen_files = true;
        }
        is_empty.then(|| {
            format!(
                "its directory {} stays empty; see where it keeps its data",
                inspector.settings.app_directory().display()
            )
        })
    }

    /// Describes the data outside the mount. Its paths are also reported to the leader, which then refuses a planned move.
    async fn outside_mount_gaps(&mut self, inspector: &Inspector<'_>) -> Vec<String> {
        let outside_mount = self.left_behind.search(inspector.settings, inspector.payload).await;
        let paths =
            outside_mount.iter().map(|(path, _)| one_line(&path.to_string_lossy())).collect();
        inspector.heartbeat.update_findings(|findings| findings.left_behind = paths);
        outside_mount.into_iter().map(|(_, sentence)| sentence).collect()
    }
}

/// If this machine has the application's floating IP address, asks the network whether another one has it too.
async fn address_conflict_gap(inspector: &Inspector<'_>) -> Option<String> {
    let address = inspector.address?;
    // Only the machine that is meant to have the address asks. The time until which it has it does not matter.
    let _holds_address_until = inspector.heartbeat.active_until()?;
    // `rival` is the hardware address of a machine that answers.
    let rival = address.find_lasting_conflict().await.ok()??;
    Some(format!(
        "the machine {rival} has its address {} too, and gets some of its clients; take it away there",
        address.ip()
    ))
}

/// Describes the last change of the containers that the guard has undone, if that was recent.
fn undone_change_gap(
    heartbeat: &Heartbeat,
    reverted_change: &mut Option<UndoneChange>,
) -> Option<String> {
    // The part of the guard that runs the instance leaves such a change in the heartbeat.
    if let Some(change) = heartbeat.undone_change.send_replace(None) {
        let description = format!("{change}, which the guard has undone");
        *reverted_change = Some(UndoneChange { description, at: Instant::now() });
    }
    reverted_change.take_if(|change| change.at.elapsed() > UNDONE_REPORT_TIME);
    reverted_change.as_ref().map(|change| change.description.clone())
}

/// Describes a port that has kept answering after the instance was killed. Once it is closed, it is forgotten.
async fn surviving_port_gap(heartbeat: &Heartbeat) -> Option<String> {
    let survivor = *heartbeat.surviving_port.borrow();
    if let Some(port) = first_accepting(survivor.as_slice()).await {
        return Some(format!(
            "{port} still answers after the application was killed; stop what listens there"
        ));
    }
    heartbeat.surviving_port.send_modify(|stored| {
        // A later kill may have stored another port meanwhile.
        if *stored == survivor {
            *stored = None;
        }
    });
    None
}

/// A Compose project that `litefs-py app add` has taken over runs from a copy of the user's directory. This describes
/// the first path that the containers read and that the user has changed since, if there is one. This call blocks.
fn describe_outdated_copy(payload: &Payload) -> Option<String> {
    // A project that runs from a copy has two directories, and the copy comes first.
    let directories: Vec<_> = payload.project()?.directories().collect();
    let [copy, original] = directories[..] else { return None };
    // `frozen` lists the paths that the containers only read, as `app add` or `app update` has observed them.
    let read_only_paths = &payload.mode.observation()?.frozen;
    let changed = frozen::first_changed(read_only_paths, original, copy)?;
    Some(format!(
        "{} has changed, but the containers read a copy; run litefs-py app update there, or replicate it",
        original.join(changed).display()
    ))
}

/// Whether the application's directory has no file of the application, although it should. This call blocks.
fn lacks_data(settings: &Settings, payload: &Payload) -> bool {
    let guards_own_files = [
        images::RECORD_FILE,
        owners::RECORD_FILE,
        software::RECORD_FILE,
        app_version::RECORD_FILE,
        programs::RECORD_FILE,
    ]
    .map(|name| settings.app_directory().join(name));
    // An application is stateless if it has no paths to replicate (`places`), and `app add` has told the user so
    // (`may_lack_data`). Its directory is then expected to be empty. The exception is a bare command (`is_plain`),
    // which needs no such paths, because it writes straight into the directory.
    let is_stateless =
        payload.mode.policy().may_lack_data && payload.places.is_empty() && !payload.is_plain();
    !is_stateless && !has_files(&settings.app_directory(), &guards_own_files)
}
