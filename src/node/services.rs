//! Creates the services that a node runs beside replication, and connects them to each other.

use std::sync::Arc;
use std::time::Duration;

use super::applications::ApplicationService;
use super::approvals::ApprovalDesk;
use super::backup::Backups;
use super::bookmarks::Bookmarks;
use super::cluster_settings::ClusterSettings;
use super::events::{EventSource, Recorder, Webhooks};
use super::health::{HealthExchange, HealthView, OwnHealth};
use super::incidents::IncidentService;
use super::parts::Parts;
use super::runtime_config::RuntimeConfig;
use super::scrub::Scrubber;
use super::upgrade::{FILES_IMPORTED, Upgrade};
use litefs_py_raft::RaftNode;
use litefs_py_supervision::Job;

/// The pause after the disk has refused a setting or the approvals.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Handles to all services, which the engine and the handlers of remote calls share.
#[derive(Clone)]
pub struct Services {
    pub applications: Arc<ApplicationService>,
    pub backups: Arc<Backups>,
    pub events: Arc<EventSource>,
    /// The last known health of all members, which `exchange` keeps up to date.
    pub health: Arc<HealthView>,
    pub exchange: Arc<HealthExchange>,
    pub incidents: Arc<IncidentService>,
    pub webhooks: Arc<Webhooks>,
    pub scrubber: Scrubber,
    pub settings: Arc<ClusterSettings>,
    pub upgrade: Arc<Upgrade>,
    pub runtime_config: Arc<RuntimeConfig>,
}

impl Services {
    /// Creates the services. The backup and the webhooks stay idle until the engine runs them.
    pub fn start(
        parts: &Parts,
        recorder: Arc<Recorder>,
        runtime_config: Arc<RuntimeConfig>,
    ) -> Self {
        let settings = ClusterSettings::open(parts, &runtime_config);
        let upgrade = Upgrade::start(parts, &settings);
        let approvals = ApprovalDesk::new(parts);
        let bookmarks = Bookmarks::new(parts);
        parts.tasks.spawn(follow_log(
            Arc::clone(&parts.raft),
            Arc::clone(&upgrade),
            Arc::clone(&settings),
            Arc::clone(&approvals),
        ));
        let health = HealthView::start(parts);
        let incidents = IncidentService::start(parts, &health, &runtime_config, &recorder);
        let events = EventSource::new(parts, recorder);
        let applications = ApplicationService::start(parts, &health, &approvals);
        let scrubber = Scrubber::new(parts);
        let own = OwnHealth::new(
            parts,
            &health,
            &runtime_config,
            &applications,
            &incidents.notifier,
            &scrubber,
        );
        Self {
            exchange: HealthExchange::start(parts, &health, own, &settings),
            backups: Backups::new(parts, &health, &bookmarks),
            webhooks: Webhooks::new(parts, &events, &bookmarks),
            scrubber,
            applications,
            events,
            health,
            incidents,
            settings,
            upgrade,
            runtime_config,
        }
    }
}

/// Keeps this machine's shared settings, and its copy of the approvals of applications, equal to those in the log.
async fn follow_log(
    raft: Arc<RaftNode>,
    upgrade: Arc<Upgrade>,
    settings: Arc<ClusterSettings>,
    approvals: Arc<ApprovalDesk>,
) {
    upgrade.until_version(FILES_IMPORTED).await;
    // After a crash, the state may be older than what this machine has.
    let index = raft.catch_up().await;
    let mut changes = raft.changes();
    let mut followed = None;
    let mut job = Job::new("storing the cluster's settings and approvals", RETRY_DELAY);
    loop {
        let state = raft.state();
        let now = Some((Arc::clone(state.settings()), Arc::clone(state.approvals())));
        drop(state);
        if followed != now {
            job.retry(|| async {
                let applied = settings.follow_log(index).await.map_err(|why| why.to_string());
                applied.and(approvals.copy().await.map_err(|why| why.to_string()))
            })
            .await;
            followed = now;
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}
