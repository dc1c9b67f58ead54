//! Keeps track of how long the supervisor's grant lasts, and passes its renewals on.

use std::pin::pin;
use std::time::Duration;

use tokio::time::sleep;

use super::{GrantEnd, Supervisor};
use crate::clock::{CHECK_INTERVAL, since_boot};
use crate::heartbeat::Renewal;
use crate::instance::Instance;

impl Supervisor<'_> {
    /// Runs `work` unless the grant ends first. It is for the time in which no instance runs.
    pub(super) fn unless_grant_ends<T>(
        &self,
        work: impl Future<Output = T>,
    ) -> impl Future<Output = Result<T, GrantEnd>> {
        self.while_granted(None, work)
    }

    /// Runs `work` unless the grant ends first. Meanwhile it passes each renewal on to the watchdog of `instance`, and to
    /// the floating address. `instance` is `None` while nothing runs.
    pub(super) async fn while_granted<T>(
        &self,
        instance: Option<&Instance>,
        work: impl Future<Output = T>,
    ) -> Result<T, GrantEnd> {
        let mut work = pin!(work);
        let mut renewals = self.heartbeat.renewal.subscribe();
        let mut is_stopping = self.is_stopping.subscribe();
        renewals.mark_changed();
        loop {
            if let Some(end) = self.reason_to_end() {
                return Err(end);
            }
            tokio::select! {
                biased;
                _ = renewals.changed() => self.pass_on_renewal(instance)?,
                _ = is_stopping.changed() => {}
                value = &mut work => return self.reason_to_end().map_or(Ok(value), Err),
                () = sleep(CHECK_INTERVAL) => {}
            }
        }
    }

    /// Extends the watchdog's deadline after a renewal. On the active machine, it also starts the services of `--once`,
    /// and extends the lifetime of the floating address.
    pub(super) fn pass_on_renewal(&self, instance: Option<&Instance>) -> Result<(), GrantEnd> {
        let Some(instance) = instance else { return Ok(()) };
        let Some(until) = self.granted_until() else { return Ok(()) };
        instance.set_deadline(self.grant_deadline());
        self.update_client_route();
        if self.heartbeat.active_until().is_none() {
            return Ok(());
        }
        instance.activate();
        let Some(address) = self.address else { return Ok(()) };
        let held = address.hold(until.saturating_sub(since_boot()));
        held.map_err(|error| GrantEnd::Failed(error.to_string()))
    }

    /// The time since boot at which the grant expires. Returns `None` if the leader says that this epoch is over.
    fn granted_until(&self) -> Option<Duration> {
        let renewal = self.heartbeat.renewal.borrow();
        let renewal = renewal.as_ref()?;
        (renewal.answer.epoch == Some(self.epoch)).then_some(renewal.until)
    }

    /// The time since boot at which the instance has to be dead, unless the grant is renewed. With `--keep-running`, the
    /// grant never expires by time, and only the leader's answer ends it.
    pub(super) fn grant_deadline(&self) -> Duration {
        match self.granted_until() {
            None => Duration::ZERO,
            Some(_) if self.settings.options.keep_running => Duration::MAX,
            Some(until) => until,
        }
    }

    /// Whether the grant has expired or was revoked.
    pub(super) fn is_grant_lost(&self) -> bool {
        since_boot() >= self.grant_deadline()
    }

    /// Why the grant has to end now. Returns `None` if it goes on.
    pub(super) fn reason_to_end(&self) -> Option<GrantEnd> {
        if self.is_grant_lost() {
            return Some(GrantEnd::Lost);
        }
        let is_ending = self.heartbeat.last_answer_says(|answer| answer.is_ending);
        (is_ending || *self.is_stopping.borrow()).then_some(GrantEnd::Requested)
    }

    /// The leader's last answer, with the report that it answers. It waits only if there has been none yet.
    pub(super) async fn last_renewal(&self) -> Renewal {
        self.heartbeat.until_renewal(|_| true).await
    }
}
