//! Checks every few seconds whether this machine could run the application, and whether a failover would lose anything.
//!
//! The *guard*, which supervises the application on this machine, runs one [`Inspector`] for its whole life, with or
//! without an *instance* (the running application). The inspector puts two kinds of findings into the guard's reports:
//!
//! - An *obstacle* is a reason why the application could not start here, such as a missing device or an older image. A
//!   machine with one is no *standby*, so the leader does not move the application to it.
//! - A *gap* is something that a failover would lose or that the guard does not control, such as a database outside the
//!   replicated mount. It does not keep the application from running.
//!
//! The supervisor also calls [`check_start`] right before each start.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::address::{AddressConflict, FloatingAddress};
use super::blocking;
use super::compose::RetireScope;
use super::compose::frozen;
use super::compose::images;
use super::error::GuardError;
use super::health::first_in_use;
use super::heartbeat::{Heartbeat, one_line};
use super::left_behind::LeftBehind;
use super::payload::Payload;
use super::places::has_files;
use super::settings::Settings;
use super::systemd::software;
use super::{app_version, needs, owners, programs};
use litefs_py_base::applications::{GAPS_MAX, InstanceReport};
use litefs_py_mesh::client_source::DroppedClients;

/// The pause between two inspections.
const INTERVAL: Duration = Duration::from_secs(10);

/// The pause between two inspections while there is an obstacle.
const INTERVAL_WITH_OBSTACLE: Duration = Duration::from_secs(3);

/// A check that takes longer may be waiting for a share that is gone.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Docker's proxy keeps the ports of a container for some time after its end.
const PORT_LINGER_TIME: Duration = Duration::from_secs(10);

/// After a change of the instance, the next inspection comes this soon.
const DELAY_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// The application's directory is reported as empty if it has no file this long after the instance became ready.
const EMPTY_TIME_MAX: Duration = Duration::from_secs(30);

/// What the guard had to undo is reported for this long, so that an alert fires.
const UNDONE_REPORT_TIME: Duration = Duration::from_mins(20);

/// What the application needs of a machine, by its Compose files and by what `app add` has seen of it.
fn all_needs(settings: &Settings, payload: &Payload) -> Vec<needs::Need> {
    let mut all = payload.needs_of_files(settings);
    needs::merge(&mut all, payload.mode.observation().map_or(&[], |observed| &observed.needs));
    all
}

/// Fails if the application could not start here now, because something is missing or older than what has run on the
/// data. It repairs what it can. Returns the images of a Compose project, and none for other applications.
pub async fn check_start(
    settings: &Settings,
    payload: &Payload,
) -> Result<images::Images, GuardError> {
    let found = match payload.project() {
        Some(project) => {
            project.remove_stranded().await?;
            project.images().await?
        }
        None => images::Images::new(),
    };
    let mut all = all_needs(settings, payload);
    all.retain(|need| !need.is_used_by_instance());
    needs::check(all, payload.docker()).await?;
    let own = settings.clone();
    blocking::check("check the version", move || {
        app_version::check(&own).and_then(|()| programs::check(&own))
    })
    .await?;
    let data = match settings.data_with_images() {
        Some(data) if !found.is_empty() && !settings.rolls() => data,
        _ => return Ok(found),
    };
    blocking::check("check the images", move || images::check_age(&found, &data).map(|()| found))
        .await
}

/// An added Compose project runs from a copy of its directory. This describes the first file that the user has changed
/// in the original since the copy was made, if there is one. This call blocks.
fn changed_copy(payload: &Payload) -> Option<String> {
    let directories: Vec<_> = payload.project()?.directories().collect();
    let [copy, own] = directories[..] else { return None };
    let changed = frozen::first_changed(&payload.mode.observation()?.frozen, own, copy)?;
    Some(format!(
        "{} has changed, but the containers read a copy; run litefs-py app update there, or replicate it",
        own.join(changed).display()
    ))
}

/// On a machine with an instance, records the software that runs in the application's directory. On a standby, fails if
/// its own software does not match that record, and returns a note for the user if only its settings differ.
/// This call blocks.
fn compare_software(
    settings: &Settings,
    payload: &Payload,
    has_instance: bool,
    is_ready: bool,
) -> Result<Option<String>, GuardError> {
    // An instance among several records its software only at its start, or they would overwrite each other's.
    if settings.every_machine && has_instance {
        return Ok(None);
    }
    // Root may state a new version while the instance runs.
    if is_ready {
        app_version::record(settings)?;
        programs::record(settings)?;
    }
    if !has_instance {
        payload.check_parents()?;
    }
    let Some((own, last)) = payload.software() else { return Ok(None) };
    let Some(observed) = payload.mode.observation() else { return Ok(None) };
    if has_instance {
        return payload.record_software().map(|()| None);
    }
    own.check_versions(&last, &settings.data())?;
    own.check_settings(&last, observed)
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
    .map(|name| settings.data().join(name));
    let is_stateless =
        payload.mode.policy().may_lack_data && payload.places.is_empty() && !payload.is_plain();
    !is_stateless && !has_files(&settings.data(), &guards_own_files)
}

/// An instance that is ready for clients.
#[derive(Clone, Copy)]
struct ReadyInstance {
    /// The number of the grant under which it runs.
    epoch: u64,
    since: Instant,
}

/// Something that somebody did to the application's containers, and that the guard has undone.
struct UndoneChange {
    description: String,
    at: Instant,
}

/// The periodic inspection of this machine, with what it remembers from one round to the next.
pub struct Inspector<'a> {
    settings: &'a Arc<Settings>,
    /// The command, the units or the Compose project.
    payload: &'a Arc<Payload>,
    /// The link to the leader. The inspector reads and changes its report.
    heartbeat: &'a Heartbeat,
    address: Option<&'a FloatingAddress>,
    /// The networks whose clients a firewall keeps from reaching the instance from their own addresses. They become a
    /// note.
    dropped_clients: &'a DroppedClients,
    /// Whether a machine outside the application uses its floating address.
    address_conflict: AddressConflict,
    /// The instance on this machine, while it is ready.
    ready: Option<ReadyInstance>,
    /// The data that the instance has outside the mount.
    left_behind: LeftBehind,
    /// The application's directory has been found to have files, so it is not checked again.
    has_seen_files: bool,
    /// What the guard has last had to undo, for as long as that is reported.
    undone: Option<UndoneChange>,
    /// When this machine last had an instance.
    last_instance: Option<Instant>,
    /// The steps that are needed only once are done: the machine's own copies of the data are set aside, and each image
    /// has been tried with a container.
    is_prepared: bool,
}

impl<'a> Inspector<'a> {
    pub fn new(
        settings: &'a Arc<Settings>,
        payload: &'a Arc<Payload>,
        heartbeat: &'a Heartbeat,
        address: Option<&'a FloatingAddress>,
        dropped_clients: &'a DroppedClients,
    ) -> Self {
        Self {
            settings,
            payload,
            heartbeat,
            address,
            dropped_clients,
            address_conflict: AddressConflict::default(),
            ready: None,
            left_behind: LeftBehind::new(),
            has_seen_files: false,
            undone: None,
            last_instance: None,
            is_prepared: false,
        }
    }

    /// Inspects the machine again and again, and reports the findings. A change of the instance brings the next round
    /// forward.
    pub async fn run(mut self) -> Infallible {
        let mut reports = self.heartbeat.report.subscribe();
        loop {
            let instance = reports.borrow().instance.clone();
            let obstacle = self.find_obstacle(&instance).await;
            self.heartbeat.set_obstacle(obstacle.as_ref());
            let gaps = self.find_gaps(&instance).await;
            self.report(gaps);
            let changed = async { reports.wait_for(|now| now.instance != instance).await.is_ok() };
            let interval = if obstacle.is_some() { INTERVAL_WITH_OBSTACLE } else { INTERVAL };
            if timeout(interval, changed).await.is_ok() {
                sleep(DELAY_AFTER_CHANGE).await;
            }
        }
    }

    /// Runs one inspection, and returns its obstacle. If it hangs, that itself is reported as an obstacle until it ends.
    async fn find_obstacle(&mut self, instance: &InstanceReport) -> Option<GuardError> {
        let heartbeat = self.heartbeat;
        let mut inspection = pin!(self.inspect(instance));
        if let Ok(outcome) = timeout(CHECK_TIMEOUT, &mut inspection).await {
            return outcome.err();
        }
        heartbeat.set_obstacle(Some(&GuardError::Obstacle(
            "a disk or a share that it needs does not answer".into(),
        )));
        inspection.await.err()
    }

    /// Fails if the machine lacks something, so that this does not turn out only at a failover. It also stops
    /// containers that were started without the guard, and records the software with which the instance runs.
    async fn inspect(&mut self, instance: &InstanceReport) -> Result<(), GuardError> {
        let payload = self.payload;
        let has_instance = matches!(instance, InstanceReport::Running { .. });
        if let Some(project) = payload.project() {
            let stopped = project
                .retire_unguarded(RetireScope::Running, payload.installation.is_some())
                .await?;
            if !stopped.is_empty() {
                let text = format!(
                    "Compose has started {} without the guard, which has stopped that",
                    stopped.join(", ")
                );
                let advice = if payload.installation.is_some() {
                    ""
                } else {
                    "; see what it wrote to the local disk"
                };
                self.undone = Some(UndoneChange { description: text + advice, at: Instant::now() });
            }
        }
        if !self.is_prepared {
            payload.take_usual_paths().await?;
            if let Some(project) = payload.project()
                && payload.mode.policy().replaces_original
            {
                project.check_usable().await?;
            }
            self.is_prepared = true;
        }
        check_start(self.settings, payload).await?;
        if let Some(address) = self.address {
            self.address_conflict.check(address, self.settings, &*self.heartbeat.node).await?;
        }
        let payload = Arc::clone(payload);
        let settings = Arc::clone(self.settings);
        let is_ready = matches!(instance, InstanceReport::Running { is_ready: true, .. });
        let compare = move || compare_software(&settings, &payload, has_instance, is_ready);
        let note = blocking::check("compare the settings", compare).await?;
        let notes = note.into_iter().chain(self.dropped_clients.note());
        let notes: Vec<_> = notes.map(|it| one_line(&it)).collect();
        self.heartbeat.update_findings(|findings| findings.notes.clone_from(&notes));
        // The application's ports have to be free, unless this machine's own instance has them or has just had them.
        let is_unused = self.last_instance.is_none_or(|at| at.elapsed() > PORT_LINGER_TIME);
        let mut ports = all_needs(self.settings, self.payload);
        ports.retain(|need| need.is_used_by_instance() && is_unused && !has_instance);
        let checked = needs::check(ports, None).await;
        // An instance may have begun or ended meanwhile.
        if has_instance || self.heartbeat.report.borrow().instance != *instance {
            self.last_instance = Some(Instant::now());
            return Ok(());
        }
        checked
    }

    /// Returns a sentence for the user about each gap.
    async fn find_gaps(&mut self, instance: &InstanceReport) -> Vec<String> {
        let mut gaps = Vec::from_iter(self.payload.confinement.gap());
        if let Some(why) = self.heartbeat.undone_change.send_replace(None) {
            let description = format!("{why}, which the guard has undone");
            self.undone = Some(UndoneChange { description, at: Instant::now() });
        }
        self.undone.take_if(|change| change.at.elapsed() > UNDONE_REPORT_TIME);
        gaps.extend(self.undone.iter().map(|change| change.description.clone()));
        let payload = Arc::clone(self.payload);
        gaps.extend(spawn_blocking(move || changed_copy(&payload)).await.unwrap_or_default());
        let survivor = *self.heartbeat.surviving_port.borrow();
        if let Some(port) = first_in_use(survivor.as_slice()).await {
            gaps.push(format!(
                "{port} still answers after the application was killed; stop what listens there"
            ));
        } else {
            self.heartbeat.surviving_port.send_modify(|now| {
                // The supervisor may have stored another port meanwhile.
                if *now == survivor {
                    *now = None;
                }
            });
        }
        let epoch = match instance {
            InstanceReport::Running { epoch, is_ready: true } => Some(*epoch),
            _ => None,
        };
        if self.ready.map(|known| known.epoch) != epoch {
            self.ready = epoch.map(|epoch| ReadyInstance { epoch, since: Instant::now() });
            self.left_behind = LeftBehind::new();
            self.heartbeat.update_findings(|findings| findings.left_behind.clear());
        }
        // The remaining gaps can only be seen while an instance is ready.
        let Some(ReadyInstance { since: ready_since, .. }) = self.ready else { return gaps };
        if let Some(address) = self.address
            && self.heartbeat.active_until().is_some()
            && let Ok(Some(rival)) = address.find_lasting_conflict().await
        {
            gaps.push(format!(
                "the machine {rival} has its address {} too, and gets some of its clients; take it away there",
                address.ip()
            ));
        }
        let settings = Arc::clone(self.settings);
        let payload = Arc::clone(self.payload);
        let is_due = !self.has_seen_files && ready_since.elapsed() >= EMPTY_TIME_MAX;
        let look = move || is_due && lacks_data(&settings, &payload);
        let is_empty = spawn_blocking(look).await.unwrap_or_default();
        self.has_seen_files |= is_due && !is_empty;
        let left = self.left_behind.look(self.settings, self.payload).await;
        let paths = left.iter().map(|(path, _)| one_line(&path.to_string_lossy())).collect();
        self.heartbeat.update_findings(|findings| findings.left_behind = paths);
        gaps.extend(left.into_iter().map(|(_, report)| report));
        if is_empty {
            gaps.push(format!(
                "its directory {} stays empty; see where it keeps its data",
                self.settings.data().display()
            ));
        }
        gaps
    }

    /// Puts the gaps into the guard's report, and logs those that are new.
    fn report(&self, gaps: Vec<String>) {
        let gaps: Vec<_> = gaps.into_iter().take(GAPS_MAX).map(|gap| one_line(&gap)).collect();
        self.heartbeat.report.send_if_modified(|report| {
            for gap in gaps.iter().filter(|gap| !report.gaps.contains(gap)) {
                tracing::warn!("the application is not protected: {gap}");
            }
            std::mem::replace(&mut report.gaps, gaps.clone()) != gaps
        });
    }
}
