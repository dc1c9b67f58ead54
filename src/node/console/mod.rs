//! What the API offers on top of either engine ([`Console`]).

mod commands;
mod reports;

use std::sync::Arc;
use std::time::Duration;

use commands::Commands;
pub use reports::{ReportCall, Reports};

use crate::events::{EventSource, subscribe};
use crate::parts::Parts;
use crate::safety::Survey;
use crate::services::Services;
use litefs_py_base::console::{
    BackupContents, Check, Console, ContentsRequest, EventFilter, EventStart, EventStream,
    ReportedNode, RestoreRequest, RestoreStatus, RestoreUnderWay,
};
use litefs_py_base::engine::{BoxedFuture, Engine, StopCheck, Unavailable};

pub struct NodeConsole {
    engine: Arc<dyn Engine>,
    events: Arc<EventSource>,
    reports: Arc<Reports>,
    survey: Arc<Survey>,
    commands: Commands,
}

impl NodeConsole {
    /// From now on the other nodes get this one's report and condition.
    pub fn new(engine: Arc<dyn Engine>, parts: &Parts, services: &Services) -> Arc<Self> {
        let Services { events, reports, survey, .. } = services;
        reports.set_engine(&engine);
        survey.start(&engine);
        Arc::new(Self {
            engine,
            events: Arc::clone(events),
            reports: Arc::clone(reports),
            survey: Arc::clone(survey),
            commands: Commands::new(&parts.config.api.socket, parts.tasks.clone()),
        })
    }
}

impl Console for NodeConsole {
    fn events(&self, start: EventStart, filter: EventFilter) -> BoxedFuture<'_, EventStream> {
        Box::pin(subscribe(&self.events, &self.engine, start, filter))
    }

    fn nodes(&self) -> BoxedFuture<'_, Vec<ReportedNode>> {
        Box::pin(self.reports.collect())
    }

    fn can_stop(&self, name: String, wipe: bool) -> BoxedFuture<'_, Option<StopCheck>> {
        Box::pin(async move { self.survey.check_stop(self.engine.as_ref(), &name, wipe).await })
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
