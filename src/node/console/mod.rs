//! What the API offers on top of either engine ([`Console`]).

mod commands;

use std::sync::Arc;
use std::time::Duration;

use commands::Commands;

use crate::events::{EventSource, subscribe};
use crate::health::{HealthExchange, collect_reports};
use crate::incidents::IncidentService;
use crate::parts::Parts;
use crate::services::Services;
use litefs_py_base::console::{
    BackupContents, Check, Console, ContentsRequest, EventFilter, EventStart, EventStream,
    Incident, ReportedNode, RestoreNote, RestoreRequest, RestoreStatus, RestoreUnderWay,
    TestDelivery,
};
use litefs_py_base::engine::{BoxedFuture, Engine, StopCheck, Unavailable};
use litefs_py_members::Peers;

pub struct NodeConsole {
    engine: Arc<dyn Engine>,
    events: Arc<EventSource>,
    peers: Peers,
    exchange: Arc<HealthExchange>,
    incidents: Arc<IncidentService>,
    commands: Commands,
}

impl NodeConsole {
    /// From now on the other nodes get this one's report and condition, and its problems become incidents.
    pub fn new(engine: Arc<dyn Engine>, parts: &Parts, services: &Services) -> Arc<Self> {
        let Services { events, exchange, incidents, .. } = services;
        exchange.own.start(parts, &engine);
        parts.tasks.spawn(Arc::clone(incidents).observe(Arc::clone(&engine)));
        Arc::new(Self {
            engine,
            events: Arc::clone(events),
            peers: parts.peers.clone(),
            exchange: Arc::clone(exchange),
            incidents: Arc::clone(incidents),
            commands: Commands::new(&parts.config.api.socket, parts.tasks.clone()),
        })
    }
}

impl Console for NodeConsole {
    fn events(&self, start: EventStart, filter: EventFilter) -> BoxedFuture<'_, EventStream> {
        Box::pin(subscribe(&self.events, &self.engine, start, filter))
    }

    fn nodes(&self) -> BoxedFuture<'_, Vec<ReportedNode>> {
        Box::pin(collect_reports(&self.peers, &self.exchange.own))
    }

    fn can_stop(&self, name: String, wipe: bool) -> BoxedFuture<'_, Option<StopCheck>> {
        Box::pin(async move { self.exchange.check_stop(self.engine.as_ref(), &name, wipe).await })
    }

    fn incidents(&self) -> Vec<Incident> {
        self.incidents.history.incidents()
    }

    fn note_restore(&self, note: RestoreNote) -> Incident {
        self.incidents.note_restore(note)
    }

    fn test_notify(&self) -> BoxedFuture<'_, Vec<TestDelivery>> {
        Box::pin(self.incidents.notifier.test_all())
    }

    fn doctor(&self) -> BoxedFuture<'_, Result<Vec<Check>, Unavailable>> {
        Box::pin(self.commands.doctor())
    }

    fn restore(
        &self,
        request: RestoreRequest,
        timeout: Duration,
    ) -> BoxedFuture<'_, Result<RestoreStatus, RestoreUnderWay>> {
        Box::pin(self.commands.restore(request, timeout))
    }

    fn backup_contents(
        &self,
        request: ContentsRequest,
    ) -> BoxedFuture<'_, Result<BackupContents, Unavailable>> {
        Box::pin(self.commands.backup_contents(request))
    }

    fn last_restore(&self) -> Option<RestoreStatus> {
        self.commands.last_restore()
    }
}
