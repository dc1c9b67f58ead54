//! Lets the application answer its open requests before a planned stop.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::Supervisor;
use crate::clock::CHECK_INTERVAL;
use crate::drain::DirectClients;
use crate::heartbeat::Renewal;
use crate::holding::BlockedTraffic;
use crate::instance::Instance;
use crate::monitor::Readiness;

/// How often a planned stop looks for open requests.
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);

/// Without a quorum, the node does not say whether it has open requests. A stop waits this long for its answer.
const DRAIN_ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl Supervisor<'_> {
    /// Prepares a planned stop: makes new connections wait, and returns when the open requests are answered, or the stop
    /// timeout is over.
    pub(super) async fn drain(&self, instance: &Instance) {
        // The forwarder has a local route only while the instance is ready and not on trial.
        let has_clients = self.forwarder.route.borrow().local.is_some();
        if !has_clients {
            return;
        }
        let stop_timeout = self.payload.stop_timeout(&self.settings, has_clients);
        self.set_readiness(Readiness::NotReady);
        let drained = timeout(stop_timeout, self.until_answered(stop_timeout));
        // The grant has to be renewed meanwhile. This ends only if it is lost.
        let renew_grant = async {
            let mut renewals = self.heartbeat.renewal.subscribe();
            while !self.is_grant_lost() {
                if timeout(CHECK_INTERVAL, renewals.changed()).await.is_ok() {
                    // This fails only if the floating address cannot be held. The instance can still answer other clients.
                    let _ = self.pass_on_renewal(Some(instance));
                }
            }
        };
        tokio::select! {
            drained = drained => if drained.is_err() {
                tracing::warn!(epoch = self.epoch, "the application has not answered all requests in time");
            },
            () = renew_grant => {}
            _ = instance.exited() => {}
        }
    }

    /// Closes the ports, and returns when no request is open. A request's *silence* is the time since it last made
    /// progress. One that has been silent for longer than `silence_max` is not waited for. Requests come in three ways:
    /// relayed by the node from other machines, directly to the instance's own port, or through the forwarder.
    async fn until_answered(&self, silence_max: Duration) {
        if let Err(error) = self.close_ports(BlockedTraffic::Inbound).await {
            tracing::debug!(%error, "direct clients can connect until the stop");
        }
        let (settings, payload) = (Arc::clone(&self.settings), Arc::clone(&self.payload));
        let found = spawn_blocking(move || Arc::new(DirectClients::find(&settings, &payload)));
        let Ok(direct) = found.await else { return };
        loop {
            let mut renewals = self.heartbeat.renewal.subscribe();
            // An empty change sends a report at once. While the report says that the ports are closed, the node's answer
            // has the shortest silence among the requests that it relays, or `None` if none is open.
            self.heartbeat.report.send_modify(|_| ());
            let knows_closed_ports = |renewal: &Option<Renewal>| {
                renewal.as_ref().is_some_and(|renewal| renewal.report.has_closed_ports())
            };
            let answer = async {
                renewals.changed().await.ok()?;
                renewals
                    .wait_for(knows_closed_ports)
                    .await
                    .ok()?
                    .as_ref()?
                    .answer
                    .request_silence_ms
            };
            let relayed_silence_ms = timeout(DRAIN_ANSWER_TIMEOUT, answer).await.ok().flatten();
            let direct = Arc::clone(&direct);
            let silences = [
                relayed_silence_ms.map(Duration::from_millis),
                spawn_blocking(move || direct.shortest_silence()).await.ok().flatten(),
                self.forwarder.open_requests.shortest_silence(),
            ];
            if silences.into_iter().flatten().all(|silence| silence > silence_max) {
                return;
            }
            sleep(DRAIN_INTERVAL).await;
        }
    }
}
