//! Creates the services that a node runs beside replication, and connects them to each other.

use std::sync::Arc;
use std::time::Duration;

use super::applications::ApplicationService;
use super::approvals::ApprovalStore;
use super::backup::Backups;
use super::cluster_settings::ClusterSettings;
use super::events::{EventSource, Recorder, Webhooks};
use super::health::{HealthExchange, HealthView, OwnHealth};
use super::incidents::IncidentService;
use super::leader_metadata::LeaderMetadata;
use super::parts::NodeContext;
use super::runtime_config::RuntimeConfig;
use super::scrub::Scrubber;
use super::upgrade::{METADATA_IN_LOG, Upgrade};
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
        context: &Arc<NodeContext>,
        recorder: Arc<Recorder>,
        runtime_config: Arc<RuntimeConfig>,
    ) -> Self {
        let settings = ClusterSettings::open(context, &runtime_config);
        let upgrade = Upgrade::start(context, &settings);
        let approvals = ApprovalStore::new(context);
        let leader_metadata = LeaderMetadata::new(context);
        context.tasks.spawn(follow_log(
            Arc::clone(&context.raft),
            Arc::clone(&upgrade),
            Arc::clone(&settings),
            Arc::clone(&approvals),
        ));
        let health = HealthView::start(context);
        let incidents = IncidentService::start(context, &health, &runtime_config, &recorder);
        let events = EventSource::new(context, recorder);
        let applications = ApplicationService::start(context, &health, &approvals);
        let scrubber = Scrubber::new(context);
        let own = OwnHealth::new(
            context,
            &health,
            &runtime_config,
            &applications,
            &incidents.notifier,
            &scrubber,
        );
        Self {
            exchange: HealthExchange::start(context, &health, own, &settings),
            backups: Backups::new(context, &health, &leader_metadata),
            webhooks: Webhooks::new(context, &events, &leader_metadata),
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
    approvals: Arc<ApprovalStore>,
) {
    upgrade.until_version(METADATA_IN_LOG).await;
    // After a crash, the state may be older than what this machine has.
    let index = raft.catch_up().await;
    let mut changes = raft.metadata_changes();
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
