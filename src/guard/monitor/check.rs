//! One health check of an instance: what systemd or Docker say about it, and then the user's probe.

use super::Monitor;
use crate::health::{Check, Condition, ConditionQuery, Probe, Stage};
use crate::settings::Settings;
use crate::start_preparation::environment;

impl Monitor<'_> {
    /// What the code for units and for Compose projects needs to know to determine a [`Condition`].
    pub(super) fn query(&self, stage: Stage) -> ConditionQuery {
        ConditionQuery {
            stage,
            has_custom_probe: !matches!(self.settings.health.probe, Probe::Port),
            started_ms: self.started_ms,
            runs_active_only_services: self.instance.is_active(),
        }
    }

    /// Like [`Self::condition_and_probe`], but it takes a failure for a restart if somebody is stopping a container. A
    /// container may close its ports long before it ends.
    pub(super) async fn check(&self, stage: Stage) -> Condition {
        let condition = self.condition_and_probe(stage).await;
        match (condition, self.payload.project()) {
            // Users keep running their own Docker commands only on a project that `app add` has taken over.
            (Condition::Down(why), Some(project))
                if self.payload.mode.policy().replaces_original
                    && !matches!(stage, Stage::Starting | Stage::Trial)
                    && project.is_stopping(self.started_ms).await =>
            {
                Condition::Restarting(why)
            }
            (condition, _) => condition,
        }
    }

    /// Asks systemd or Docker about the instance. If they say that it serves clients, it also runs the health check.
    async fn condition_and_probe(&self, stage: Stage) -> Condition {
        let Settings { health, app_addresses: to, options, .. } = &**self.settings;
        let condition = match self.payload.condition(self.query(stage)).await {
            // A ready instance is not failed only because systemd or Docker does not answer.
            Condition::Unknown(_) if !stage.awaits_readiness() => Condition::Up,
            serving @ (Condition::Up | Condition::Degraded(_)) => serving,
            other => return other,
        };
        let check = Check {
            environment: &environment(self.settings, self.epoch),
            sources: (stage == Stage::Trial).then_some(self.probe_sources),
            health,
            app_addresses: to,
            proxy_protocol: options.proxy_protocol,
        };
        match check.run().await {
            Ok(()) => condition,
            Err(error) => Condition::Down(error.to_string()),
        }
    }
}
