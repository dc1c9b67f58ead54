//! What a node does beside replication.

use std::sync::Arc;

use super::applications::ApplicationService;
use super::backup::Backups;
use super::console::Reports;
use super::events::{EventSource, Recorder, Webhooks};
use super::fd_store;
use super::fitness::Fitness;
use super::parts::Parts;
use super::runtime_config::RuntimeConfig;
use super::safety::Survey;
use super::scrub::Scrubber;
use super::standing::Standings;

#[derive(Clone)]
pub struct Services {
    pub applications: Arc<ApplicationService>,
    pub backups: Arc<Backups>,
    pub events: Arc<EventSource>,
    pub fitness: Arc<Fitness>,
    pub webhooks: Arc<Webhooks>,
    pub reports: Arc<Reports>,
    pub scrubber: Scrubber,
    pub standings: Arc<Standings>,
    pub survey: Arc<Survey>,
    pub runtime_config: Arc<RuntimeConfig>,
}

impl Services {
    pub fn start(
        parts: &Parts,
        recorder: Arc<Recorder>,
        runtime_config: Arc<RuntimeConfig>,
    ) -> Self {
        let events = EventSource::new(parts, recorder);
        let fitness = Fitness::start(parts, parts.folder.part("identity"));
        let applications = ApplicationService::start(parts, &fitness);
        Self {
            backups: Backups::new(parts),
            webhooks: Webhooks::new(parts, &events, parts.folder.part("webhook-cursors")),
            events,
            reports: Reports::new(parts.peers.clone()),
            scrubber: Scrubber::new(parts),
            survey: Survey::new(parts, &applications),
            applications,
            standings: Standings::new(parts, &runtime_config, &fitness, fd_store::is_available()),
            fitness,
            runtime_config,
        }
    }
}
