//! Keeps looking for what the cluster should know about this machine: an obstacle to a start, and gaps in the
//! application's protection.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use super::address::{FloatingAddress, Vacancy};
use super::blocking;
use super::compose::Retire;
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

const INTERVAL: Duration = Duration::from_secs(10);

/// A machine that is no standby looks again this soon.
const INTERVAL_WITH_OBSTACLE: Duration = Duration::from_secs(3);

/// A check that takes longer may be waiting for a share that is gone.
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);

/// Docker's proxy keeps the ports of a container for some time after its end.
const PORT_LINGER_TIME: Duration = Duration::from_secs(10);

/// After a change of the instance, the next inspection comes this soon.
const DELAY_AFTER_CHANGE: Duration = Duration::from_secs(1);

/// An application may take this long to write its first file.
const EMPTY_TIME_MAX: Duration = Duration::from_secs(30);

/// What the guard had to undo is reported for this long, so that an alert fires.
const REFUSAL_REPORT_TIME: Duration = Duration::from_mins(20);

fn all_needs(settings: &Settings, payload: &Payload) -> Vec<needs::Need> {
    let mut all = payload.needs_of_files(settings);
    needs::merge(&mut all, payload.mode.observation().map_or(&[], |observed| &observed.needs));
    all
}

/// Fails if the application could not start here now, and repairs what it can. Returns the images of a project.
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
    let Some(data) = settings.data_with_images().filter(|_| !found.is_empty() && !settings.rolls())
    else {
        return Ok(found);
    };
    blocking::check("check the images", move || images::check_age(&found, &data).map(|()| found))
        .await
}

/// Describes a file of the user's project that has changed since the containers got their copy of it. Blocks.
fn changed_copy(payload: &Payload) -> Option<String> {
    let directories: Vec<_> = payload.project()?.directories().collect();
    let [copy, own] = directories[..] else { return None };
    let changed = frozen::first_changed(&payload.mode.observation()?.frozen, own, copy)?;
    Some(format!(
        "{} has changed, but the containers read a copy; run litefs-py app update there, or replicate it",
        own.join(changed).display()
    ))
}

pub struct Inspector<'a> {
    settings: &'a Arc<Settings>,
    payload: &'a Arc<Payload>,
    heartbeat: &'a Heartbeat,
    address: Option<&'a FloatingAddress>,
    dropped_clients: &'a DroppedClients,
    vacancy: Vacancy,
    /// The epoch of the instance that is ready, and since when.
    ready: Option<(u64, Instant)>,
    left_behind: LeftBehind,
    has_seen_files: bool,
    /// What the guard has last had to undo, and when.
    refusal: Option<(String, Instant)>,
    /// When this machine last had an instance.
    last_instance: Option<Instant>,
    /// It has set its own files aside, and has made a container of each image.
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
            vacancy: Vacancy::default(),
            ready: None,
            left_behind: LeftBehind::new(),
            has_seen_files: false,
            refusal: None,
            last_instance: None,
            is_prepared: false,
        }
    }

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

    /// Rule 124: fails if the machine lacks something, so that this does not turn out only at a failover.
    async fn inspect(&mut self, instance: &InstanceReport) -> Result<(), GuardError> {
        let payload = self.payload;
        let is_active = matches!(instance, InstanceReport::Running { .. });
        if let Some(project) = payload.project() {
            let stopped =
                project.retire_unguarded(Retire::Running, payload.installation.is_some()).await?;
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
                self.refusal = Some((text + advice, Instant::now()));
            }
        }
        if !self.is_prepared {
            payload.take_usual_paths().await?;
            if let Some(project) =
                payload.project().filter(|_| payload.mode.policy().replaces_original)
            {
                project.check_usable().await?;
            }
            self.is_prepared = true;
        }
        check_start(self.settings, payload).await?;
        if let Some(address) = self.address {
            self.vacancy.check(address, self.settings, &*self.heartbeat.node).await?;
        }
        let data = self.settings.data();
        let payload = Arc::clone(payload);
        let settings = Arc::clone(self.settings);
        let is_ready = matches!(instance, InstanceReport::Running { is_ready: true, .. });
        let compare = move || {
            // An instance among several records its software only at its start, or they would overwrite each other's.
            if settings.every_machine && is_active {
                return Ok(None);
            }
            // Root may state a new version while it runs.
            if is_ready {
                app_version::record(&settings)?;
                programs::record(&settings)?;
            }
            if !is_active {
                payload.check_parents()?;
            }
            let Some((own, last)) = payload.software() else { return Ok(None) };
            let Some(observed) = payload.mode.observation() else { return Ok(None) };
            if is_active {
                return payload.record_software().map(|()| None);
            }
            own.check_versions(&last, &data)?;
            own.check_settings(&last, observed)
        };
        let note = blocking::check("compare the settings", compare).await?;
        let notes = note.into_iter().chain(self.dropped_clients.note());
        let notes: Vec<_> = notes.map(|it| one_line(&it)).collect();
        self.heartbeat.note(|findings| findings.notes.clone_from(&notes));
        let is_unused = self.last_instance.is_none_or(|at| at.elapsed() > PORT_LINGER_TIME);
        let mut ports = all_needs(self.settings, self.payload);
        ports.retain(|need| need.is_used_by_instance() && is_unused && !is_active);
        let checked = needs::check(ports, None).await;
        // An instance may have begun or ended meanwhile.
        if is_active || self.heartbeat.report.borrow().instance != *instance {
            self.last_instance = Some(Instant::now());
            return Ok(());
        }
        checked
    }

    async fn find_gaps(&mut self, instance: &InstanceReport) -> Vec<String> {
        let mut gaps = Vec::from_iter(self.payload.confinement.gap());
        if let Some(why) = self.heartbeat.refusal.send_replace(None) {
            self.refusal = Some((format!("{why}, which the guard has undone"), Instant::now()));
        }
        self.refusal.take_if(|(_, at)| at.elapsed() > REFUSAL_REPORT_TIME);
        gaps.extend(self.refusal.iter().map(|(why, _)| why.clone()));
        let payload = Arc::clone(self.payload);
        gaps.extend(spawn_blocking(move || changed_copy(&payload)).await.unwrap_or_default());
        let survivor = *self.heartbeat.survivor.borrow();
        if let Some(port) = first_in_use(survivor.as_slice()).await {
            gaps.push(format!(
                "{port} still answers after the application was killed; stop what listens there"
            ));
        } else {
            self.heartbeat.survivor.send_modify(|now| _ = now.take_if(|it| Some(*it) == survivor));
        }
        let epoch = match instance {
            InstanceReport::Running { epoch, is_ready: true } => Some(*epoch),
            _ => None,
        };
        if self.ready.map(|(known, _)| known) != epoch {
            self.ready = epoch.map(|epoch| (epoch, Instant::now()));
            self.left_behind = LeftBehind::new();
            self.heartbeat.note(|findings| findings.left_behind.clear());
        }
        let Some((_, ready_since)) = self.ready else { return gaps };
        if let Some(address) = self.address.filter(|_| self.heartbeat.active_until().is_some())
            && let Ok(Some(rival)) = address.lasting_rival().await
        {
            gaps.push(format!(
                "the machine {rival} has its address {} too, and gets some of its clients; take it away there",
                address.ip()
            ));
        }
        let settings = Arc::clone(self.settings);
        let payload = Arc::clone(self.payload);
        let is_due = !self.has_seen_files && ready_since.elapsed() >= EMPTY_TIME_MAX;
        let look = move || {
            let records = [
                images::RECORD_FILE,
                owners::RECORD_FILE,
                software::RECORD_FILE,
                app_version::RECORD_FILE,
                programs::RECORD_FILE,
            ]
            .map(|it| settings.data().join(it));
            let has_no_data = payload.mode.policy().may_lack_data
                && payload.places.is_empty()
                && !payload.is_plain();
            is_due && !has_no_data && !has_files(&settings.data(), &records)
        };
        let is_empty = spawn_blocking(look).await.unwrap_or_default();
        self.has_seen_files |= is_due && !is_empty;
        let left = self.left_behind.look(self.settings, self.payload).await;
        let paths = left.iter().map(|(path, _)| one_line(&path.to_string_lossy())).collect();
        self.heartbeat.note(|findings| findings.left_behind = paths);
        gaps.extend(left.into_iter().map(|(_, report)| report));
        gaps.extend(is_empty.then(|| {
            format!(
                "its directory {} stays empty; see where it keeps its data",
                self.settings.data().display()
            )
        }));
        gaps
    }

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
