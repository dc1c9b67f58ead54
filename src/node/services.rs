//! What a node does beside replication.

use std::sync::Arc;

use super::applications::ApplicationService;
use super::backup::Backups;
use super::events::{EventSource, Recorder, Webhooks};
use super::health::{HealthExchange, HealthView, OwnHealth};
use super::incidents::IncidentService;
use super::parts::Parts;
use super::runtime_config::RuntimeConfig;
use super::scrub::Scrubber;
use super::shared_state::SharedState;
use super::upgrade::Upgrade;

#[derive(Clone)]
pub struct Services {
    pub applications: Arc<ApplicationService>,
    pub backups: Arc<Backups>,
    pub events: Arc<EventSource>,
    pub health: Arc<HealthView>,
    pub exchange: Arc<HealthExchange>,
    pub incidents: Arc<IncidentService>,
    pub webhooks: Arc<Webhooks>,
    pub scrubber: Scrubber,
    pub shared: SharedState,
    pub upgrade: Arc<Upgrade>,
    pub runtime_config: Arc<RuntimeConfig>,
}

impl Services {
    pub fn start(
        parts: &Parts,
        recorder: Arc<Recorder>,
        runtime_config: Arc<RuntimeConfig>,
    ) -> Self {
        let shared = SharedState::open(parts, &runtime_config);
        let health = HealthView::start(parts);
        let incidents = IncidentService::start(parts, &health, &runtime_config, &recorder);
        let events = EventSource::new(parts, recorder);
        let applications = ApplicationService::start(parts, &health, &shared.approvals);
        let settings = &shared.settings.kind;
        let own = OwnHealth::new(parts, &health, &runtime_config, settings, &applications);
        Self {
            exchange: HealthExchange::start(parts, &health, own, &shared.settings),
            backups: Backups::new(parts, &health, &shared.claims),
            webhooks: Webhooks::new(parts, &events, &shared.cursors),
            scrubber: Scrubber::new(parts),
            upgrade: Upgrade::start(parts),
            applications,
            events,
            health,
            incidents,
            shared,
            runtime_config,
        }
    }
}
