//! Checks every few seconds whether this machine could run the application, and whether a failover would lose anything.
//!
//! The *guard*, the process that supervises the application on this machine, runs one [`Inspector`] for its whole life,
//! with or without an *instance* (the running application). Each round of [`Inspector::run`] puts two kinds of findings
//! into the guard's reports to the Raft leader:
//!
//! - An *obstacle* is a reason why the application could not start here, such as a missing device or an older image. A
//!   machine with one is no *standby*, so the leader does not move the application to it.
//! - A *gap* is something that a failover would lose or that the guard does not control, such as a database outside the
//!   replicated mount. It is a warning, and does not keep the application from running.
//!
//! The guard also calls [`check_start`] right before each start.
//!
//! An older version of the application may damage data that a newer one has migrated. So the machine with the instance
//! *records* the versions of its images, packages and programs in the application's replicated directory, and the other
//! machines compare their own with those records.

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

/// When the instance starts, becomes ready or ends, the next inspection comes this soon.
const DELAY_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// The application's directory is reported as empty if it has no file this long after the instance became ready.
const EMPTY_TIME_MAX: Duration = Duration::from_secs(30);

/// A change of the containers that the guard had to undo is reported for this long, so that an alert fires.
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
    let local_images = match payload.project() {
        Some(project) => {
            // Docker cannot start a stopped container whose network was removed. Compose makes both anew.
            project.remove_stranded().await?;
            project.inspect_images().await?
        }
        None => images::Images::new(),
    };

    // The needs for free ports are left out, because a running instance has those ports itself.
    let mut lasting_needs = all_needs(settings, payload);
    lasting_needs.retain(|need| !need.is_used_by_instance());
    needs::check(lasting_needs, payload.docker()).await?;

    // Compare the value of `--app-version`, the programs that no package owns, and the images with their records.
    let settings_for_thread = settings.clone();
    blocking::check("check the version", move || {
        app_version::check(&settings_for_thread)?;
        programs::check(&settings_for_thread)
    })
    .await?;
    let Some(data_directory) = settings.data_with_images() else { return Ok(local_images) };
    // An application that is updated on one machine after the other (`rolls`) goes back to its older images after a
    // failed update, so it may run those.
    if local_images.is_empty() || settings.rolls() {
        return Ok(local_images);
    }
    blocking::check("check the images", move || {
        images::check_age(&local_images, &data_directory)?;
        Ok(local_images)
    })
    .await
}

/// A Compose project that `litefs-py app add` has taken over runs from a copy of the user's directory. This describes
/// the first path that the containers read and that the user has changed since, if there is one. This call blocks.
fn describe_outdated_copy(payload: &Payload) -> Option<String> {
    // A project that runs from a copy has two directories.
    let directories: Vec<_> = payload.project()?.directories().collect();
    let [copy, original] = directories[..] else { return None };
    let read_only_paths = &payload.mode.observation()?.frozen;
    let changed = frozen::first_changed(read_only_paths, original, copy)?;
    Some(format!(
        "{} has changed, but the containers read a copy; run litefs-py app update there, or replicate it",
        original.join(changed).display()
    ))
}

/// On a machine with an instance, records the versions of its software. On a standby, fails if a package is older than
/// in the record, or if a configuration file is missing. If those files only differ, it returns a note for the user.
/// This call blocks.
fn record_or_compare_software(
    settings: &Settings,
    payload: &Payload,
    has_instance: bool,
    is_ready: bool,
) -> Result<Option<String>, GuardError> {
    // If all machines have an instance, each records its software only at its start. Otherwise they would keep
    // overwriting each other's record.
    if settings.every_machine && has_instance {
        return Ok(None);
    }
    // These were recorded at the start, but the user may state a new `--app-version` while the instance runs.
    if is_ready {
        app_version::record(settings)?;
        programs::record(settings)?;
    }
    // A standby also must not have more open permissions on the directories above the data than the first machine.
    if !has_instance {
        payload.check_parents()?;
    }
    // Only a systemd service has packages and configuration files to compare.
    let Some((local, recorded)) = payload.software() else { return Ok(None) };
    let Some(observed) = payload.mode.observation() else { return Ok(None) };
    if has_instance {
        payload.record_software()?;
        return Ok(None);
    }
    local.check_versions(&recorded, &settings.data())?;
    local.check_settings(&recorded, observed)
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
    // If there are no directories to replicate (`places`), `app add` has told the user so, and an empty directory is
    // expected. A plain command is different: it has to write to the application's directory directly.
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
    /// The IP address that follows the application from machine to machine, if it has one.
    address: Option<&'a FloatingAddress>,
    /// The guard forwards a client from the client's own address. These are the networks for which a firewall drops such
    /// connections, which the user is told in a note.
    dropped_clients: &'a DroppedClients,
    /// Whether an unrelated machine uses the floating address.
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
    last_instance_at: Option<Instant>,
    /// [`Self::prepare_machine`] has succeeded, and is not needed again.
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
            last_instance_at: None,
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
            self.report_gaps(gaps);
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
        let mut inspection = pin!(self.check_machine(instance));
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
    async fn check_machine(&mut self, instance: &InstanceReport) -> Result<(), GuardError> {
        self.stop_unguarded_containers().await?;
        if !self.is_prepared {
            self.prepare_machine().await?;
            self.is_prepared = true;
        }
        check_start(self.settings, self.payload).await?;
        if let Some(address) = self.address {
            self.address_conflict.check(address, self.settings, &*self.heartbeat.node).await?;
        }

        // Compare the software, and report the notes, which are neither obstacles nor gaps.
        let payload = Arc::clone(self.payload);
        let settings = Arc::clone(self.settings);
        let has_instance = matches!(instance, InstanceReport::Running { .. });
        let is_ready = matches!(instance, InstanceReport::Running { is_ready: true, .. });
        let compare =
            move || record_or_compare_software(&settings, &payload, has_instance, is_ready);
        let note = blocking::check("compare the settings", compare).await?;
        let notes = note.into_iter().chain(self.dropped_clients.note());
        let notes: Vec<_> = notes.map(|note| one_line(&note)).collect();
        self.heartbeat.update_findings(|findings| findings.notes.clone_from(&notes));

        // The application's ports have to be free, unless this machine's own instance has them or has just had them.
        let is_released = self.last_instance_at.is_none_or(|at| at.elapsed() > PORT_LINGER_TIME);
        let must_be_free = is_released && !has_instance;
        let mut port_needs = all_needs(self.settings, self.payload);
        port_needs.retain(|need| need.is_used_by_instance() && must_be_free);
        let port_check = needs::check(port_needs, None).await;
        // The result does not count if an instance has begun or ended meanwhile, which may have had the ports.
        if has_instance || self.heartbeat.report.borrow().instance != *instance {
            self.last_instance_at = Some(Instant::now());
            return Ok(());
        }
        port_check
    }

    /// Stops the containers of a Compose project that somebody has started without the guard, and notes that as a gap.
    async fn stop_unguarded_containers(&mut self) -> Result<(), GuardError> {
        let Some(project) = self.payload.project() else { return Ok(()) };
        // If `app add` has taken the project over, this machine's old data is set aside, and no container can write to it.
        let is_old_data_set_aside = self.payload.installation.is_some();
        let stopped = project.retire_unguarded(RetireScope::Running, is_old_data_set_aside).await?;
        if !stopped.is_empty() {
            let text = format!(
                "Compose has started {} without the guard, which has stopped that",
                stopped.join(", ")
            );
            let advice =
                if is_old_data_set_aside { "" } else { "; see what it wrote to the local disk" };
            self.undone = Some(UndoneChange { description: text + advice, at: Instant::now() });
        }
        Ok(())
    }

    /// Takes the steps that are needed only once, for an application that `app add` has taken over. It sets this
    /// machine's own copies of the data aside, and tests that a container can be made of each image.
    async fn prepare_machine(&self) -> Result<(), GuardError> {
        self.payload.take_usual_paths().await?;
        if let Some(project) = self.payload.project()
            && self.payload.mode.policy().replaces_original
        {
            project.check_usable().await?;
        }
        Ok(())
    }

    /// Returns a sentence for the user about each gap.
    async fn find_gaps(&mut self, instance: &InstanceReport) -> Vec<String> {
        // This kernel may be unable to keep the application from writing outside the mount.
        let mut gaps = Vec::from_iter(self.payload.confinement.gap());
        gaps.extend(self.undone_change_gap());
        let payload = Arc::clone(self.payload);
        gaps.extend(
            spawn_blocking(move || describe_outdated_copy(&payload)).await.unwrap_or_default(),
        );
        gaps.extend(self.surviving_port_gap().await);

        // When another instance has become ready, or none is ready any more, the findings about the last one are dropped.
        let ready_epoch = match instance {
            InstanceReport::Running { epoch, is_ready: true } => Some(*epoch),
            _ => None,
        };
        if self.ready.map(|known| known.epoch) != ready_epoch {
            self.ready = ready_epoch.map(|epoch| ReadyInstance { epoch, since: Instant::now() });
            self.left_behind = LeftBehind::new();
            self.heartbeat.update_findings(|findings| findings.left_behind.clear());
        }
        if let Some(ReadyInstance { since, .. }) = self.ready {
            gaps.extend(self.find_gaps_of_ready_instance(since).await);
        }
        gaps
    }

    /// Describes the last change of the containers that the guard has undone, if that was recent.
    fn undone_change_gap(&mut self) -> Option<String> {
        // The part of the guard that runs the instance leaves such a change in the heartbeat.
        if let Some(change) = self.heartbeat.undone_change.send_replace(None) {
            let description = format!("{change}, which the guard has undone");
            self.undone = Some(UndoneChange { description, at: Instant::now() });
        }
        self.undone.take_if(|change| change.at.elapsed() > UNDONE_REPORT_TIME);
        self.undone.as_ref().map(|change| change.description.clone())
    }

    /// Describes a port that has kept answering after the instance was killed. Once it is closed, it is forgotten.
    async fn surviving_port_gap(&self) -> Option<String> {
        let survivor = *self.heartbeat.surviving_port.borrow();
        if let Some(port) = first_in_use(survivor.as_slice()).await {
            return Some(format!(
                "{port} still answers after the application was killed; stop what listens there"
            ));
        }
        self.heartbeat.surviving_port.send_modify(|stored| {
            // A later kill may have stored another port meanwhile.
            if *stored == survivor {
                *stored = None;
            }
        });
        None
    }

    /// Finds the gaps that can only be seen while an instance is ready.
    async fn find_gaps_of_ready_instance(&mut self, ready_since: Instant) -> Vec<String> {
        let mut gaps = Vec::new();
        // The machine that has the floating address asks the network whether another one has it too.
        if let Some(address) = self.address
            && self.heartbeat.active_until().is_some()
            && let Ok(Some(rival)) = address.find_lasting_conflict().await
        {
            gaps.push(format!(
                "the machine {rival} has its address {} too, and gets some of its clients; take it away there",
                address.ip()
            ));
        }

        // An empty directory suggests that the application keeps its data somewhere else.
        let settings = Arc::clone(self.settings);
        let payload = Arc::clone(self.payload);
        let is_check_due = !self.has_seen_files && ready_since.elapsed() >= EMPTY_TIME_MAX;
        let check_empty = move || is_check_due && lacks_data(&settings, &payload);
        let is_empty = spawn_blocking(check_empty).await.unwrap_or_default();
        if is_check_due && !is_empty {
            self.has_seen_files = true;
        }

        // The paths with data outside the mount also go to the leader by themselves, which then refuses a planned move.
        let outside_mount = self.left_behind.search(self.settings, self.payload).await;
        let paths =
            outside_mount.iter().map(|(path, _)| one_line(&path.to_string_lossy())).collect();
        self.heartbeat.update_findings(|findings| findings.left_behind = paths);
        gaps.extend(outside_mount.into_iter().map(|(_, sentence)| sentence));
        if is_empty {
            gaps.push(format!(
                "its directory {} stays empty; see where it keeps its data",
                self.settings.data().display()
            ));
        }
        gaps
    }

    /// Puts the gaps into the guard's report, and logs those that are new.
    fn report_gaps(&self, gaps: Vec<String>) {
        let gaps: Vec<_> = gaps.into_iter().take(GAPS_MAX).map(|gap| one_line(&gap)).collect();
        self.heartbeat.report.send_if_modified(|report| {
            for gap in gaps.iter().filter(|gap| !report.gaps.contains(gap)) {
                tracing::warn!("the application is not protected: {gap}");
            }
            std::mem::replace(&mut report.gaps, gaps.clone()) != gaps
        });
    }
}
