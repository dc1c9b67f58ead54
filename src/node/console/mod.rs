//! Implements [`Console`], the part of the HTTP API that is the same whichever engine replicates the databases.
//!
//! It has the stream of events, the members' reports, the history of incidents, and the actions of the web page. Most
//! methods only pass the request to one of the node's services. [`commands`] runs those that need a child process.

mod commands;

use std::sync::Arc;
use std::time::Duration;

use commands::Commands;

use crate::events::{EventSource, subscribe};
use crate::health::{HealthExchange, collect_reports};
use crate::incidents::IncidentService;
use crate::parts::NodeContext;
use crate::runtime_config::RuntimeConfig;
use crate::services::Services;
use litefs_py_api::{Console, Engine};
use litefs_py_backup::{BackupError, SharedDirectory};
use litefs_py_base::console::{
    BackupContents, Check, ContentsRequest, EventFilter, EventStart, EventStream, Incident,
    ReportedNode, RestoreNote, RestoreRequest, RestoreStatus, RestoreUnderWay, TestDelivery,
};
use litefs_py_base::engine::{BoxedFuture, StopCheck, Unavailable};
use litefs_py_members::Peers;

/// How long a read from a backup target may take.
const TARGET_TIMEOUT: Duration = Duration::from_mins(1);

/// The node's implementation of [`Console`].
pub struct NodeConsole {
    engine: Arc<dyn Engine>,
    events: Arc<EventSource>,
    peers: Peers,
    exchange: Arc<HealthExchange>,
    incidents: Arc<IncidentService>,
    commands: Commands,
    config: Arc<RuntimeConfig>,
}

impl NodeConsole {
    /// Creates the console. It also starts the two tasks that need the engine: one measures this node's health for the
    /// other members, and one records problems as incidents.
    pub fn new(
        engine: Arc<dyn Engine>,
        context: &Arc<NodeContext>,
        services: &Services,
    ) -> Arc<Self> {
        let Services { events, exchange, incidents, .. } = services;
        exchange.own.start(context, &engine);
        context.tasks.spawn(Arc::clone(incidents).observe(Arc::clone(&engine)));
        Arc::new(Self {
            engine,
            events: Arc::clone(events),
            peers: context.peers.clone(),
            exchange: Arc::clone(exchange),
            incidents: Arc::clone(incidents),
            commands: Commands::new(&context.config.api.socket, context.tasks.clone()),
            config: Arc::clone(&services.runtime_config),
        })
    }

    /// Calls `read` on a backup target that is a local directory. Only this node's configured targets are allowed.
    async fn read_target<T: Send + 'static>(
        &self,
        url: String,
        read: impl FnOnce(&SharedDirectory) -> Result<T, BackupError> + Send + 'static,
    ) -> Result<T, Unavailable> {
        if !self.config.running().backup.targets.iter().any(|target| target.url == url) {
            return Err(Unavailable(format!("{url} is not among this node's backup.targets")));
        }
        let reading = tokio::task::spawn_blocking(move || read(&SharedDirectory::from_url(&url)?));
        match tokio::time::timeout(TARGET_TIMEOUT, reading).await {
            Ok(Ok(read)) => read.map_err(|error| Unavailable(error.to_string())),
            Ok(Err(error)) => Err(Unavailable(error.to_string())),
            Err(_) => Err(Unavailable(format!("its disk has not answered in {TARGET_TIMEOUT:?}"))),
        }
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

    fn backup_directory(
        &self,
        target: String,
        name: String,
    ) -> BoxedFuture<'_, Result<Vec<String>, Unavailable>> {
        Box::pin(self.read_target(target, move |directory| directory.list(&name)))
    }

    fn backup_file(
        &self,
        target: String,
        name: String,
        offset: u64,
        bytes: u64,
    ) -> BoxedFuture<'_, Result<Option<Vec<u8>>, Unavailable>> {
        Box::pin(self.read_target(target, move |directory| directory.read(&name, offset, bytes)))
    }

    fn last_restore(&self) -> Option<RestoreStatus> {
        self.commands.last_restore()
    }
}
