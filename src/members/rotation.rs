//! On the leader: replaces the CA that signs the nodes' certificates, while the cluster runs (`litefs-py ca rotate`).
//!
//! The CA and the step of its rotation are in the replicated state, so a new leader continues the rotation. That state
//! is an [`Authority`], whose field `signs` is the CA that signs at present. [`Change::Certify`] replaces it.
//! 1. *Spreading*: all members get the new CA, and trust it beside the old one.
//! 2. *Renewing*: the new CA signs, and all members renew their certificates.
//! 3. The old CA is removed.
//!
//! Each member does its part by itself when it sees the state. The leader asks them once a second, and begins the next
//! step only when every member is ready for it.

use std::time::{Duration, Instant};

use super::certificates::CertificateReport;
use super::membership::{MembershipManager, unavailable};
use litefs_py_base::hex;
use litefs_py_base::members::{CaStep, MemberRefusal, Told, WaitsFor};
use litefs_py_logic::cluster::{Authority, Change, RootCertificate, Rotation};
use litefs_py_mesh::{Ca, ca_sha256};

/// A warning names the members that have not been ready for this long.
const DELAY_REPORTED_AFTER: Duration = Duration::from_secs(10);

/// Remembers which members delay a rotation, so that a warning names each set of them only once.
#[derive(Debug, Default)]
pub struct RotationDelay {
    /// Since when the rotation has been waiting without a break.
    since: Option<Instant>,
    /// The names in the last warning.
    reported: Vec<String>,
}

impl RotationDelay {
    /// Notes the members for which the rotation waits at present, and returns whether a warning should name them.
    fn update(&mut self, waits_for: &[WaitsFor], now: Instant) -> bool {
        if waits_for.is_empty() {
            *self = Self::default();
            return false;
        }
        let since = *self.since.get_or_insert(now);
        let names: Vec<String> = waits_for.iter().map(|member| member.name.clone()).collect();
        let is_news =
            now.saturating_duration_since(since) >= DELAY_REPORTED_AFTER && names != self.reported;
        if is_news {
            self.reported = names;
        }
        is_news
    }
}

impl MembershipManager {
    /// Creates the new CA, and begins the first step.
    pub(super) async fn start_rotation(&self) -> Result<Told, MemberRefusal> {
        // `change_lock` makes the leader do one change of the members or of the CA at a time.
        let _one_change = self.change_lock.lock().await;
        let mut authority = self.ensure_authority().await?;
        if authority.rotation.is_some() {
            let why =
                "a rotation of the CA is under way already: litefs-py ca status shows its progress";
            return Err(MemberRefusal::Conflict(why.into()));
        }
        let next = Ca::create(&self.config.cluster).map_err(unavailable)?;
        let next = RootCertificate {
            certificate_pem: next.certificate_pem().to_owned(),
            key_pem: next.key_pem(),
        };
        authority.rotation = Some(Rotation::Spreading { next });
        self.change_registry(Change::ReplaceAuthority(authority)).await?;
        tracing::info!("the CA is being rotated: first, all members have to trust the new one");
        Ok(Told::Accepted {
            what:
                "the members get the new CA; it signs once every member trusts it, and the old one goes \
                   once every member has a certificate of the new one. litefs-py ca status shows the \
                   progress"
                    .into(),
        })
    }

    /// How far the rotation is, and which members it waits for.
    pub(super) async fn ca_status(&self) -> Result<Told, MemberRefusal> {
        let is_ca_in_log = self.raft.state().registry().authority().is_some();
        if !is_ca_in_log && self.certificates.configured_ca().is_none() {
            let why =
                "the cluster does not hold its CA's key: its certificates come from elsewhere";
            return Err(MemberRefusal::Unknown(why.into()));
        }
        let authority = &self.ensure_authority().await?;
        let sha256 = ca_sha256(&authority.signs.certificate_pem).map_err(unavailable)?;
        let step = match &authority.rotation {
            None => CaStep::Done,
            Some(Rotation::Spreading { .. }) => CaStep::Spreading,
            Some(Rotation::Renewing { .. }) => CaStep::Renewing,
        };
        let waits_for = self.unready_members(authority).await;
        Ok(Told::Ca { sha256: hex(&sha256), step, waits_for })
    }

    /// Asks all members about their certificates, and returns those that are not ready for the next step, with the
    /// reasons.
    async fn unready_members(&self, authority: &Authority) -> Vec<WaitsFor> {
        let Some(rotation) = &authority.rotation else { return Vec::new() };
        let new_ca = match rotation {
            Rotation::Spreading { next } => next,
            Rotation::Renewing { .. } => &authority.signs,
        };
        let Ok(hash) = ca_sha256(&new_ca.certificate_pem) else { return Vec::new() };
        let why_not_ready = |report: &CertificateReport| match rotation {
            Rotation::Spreading { .. } if !report.trusted.contains(&hash) => {
                Some("it does not trust the new CA yet")
            }
            Rotation::Renewing { .. } if report.signed_by != Some(hash) => {
                Some("it shows a certificate of the old CA")
            }
            _ => None,
        };
        let known = self.roster.current();
        let asked = known.members.iter().map(async |(id, member)| {
            let why = match self.ask_certificates(*id).await {
                // For a member that is ready, the `?` yields `None`.
                Ok(report) => why_not_ready(&report)?.to_owned(),
                Err(error) => error.to_string(),
            };
            Some(WaitsFor { name: member.name.clone(), why })
        });
        futures::future::join_all(asked).await.into_iter().flatten().collect()
    }

    /// Takes the next step, if all members are ready for it.
    pub(super) async fn continue_rotation(&self, delay: &mut RotationDelay) {
        let state = self.raft.state();
        let Some(authority) = state.registry().authority() else { return };
        let Some(rotation) = &authority.rotation else { return };
        let waits_for = self.unready_members(authority).await;
        if delay.update(&waits_for, Instant::now()) {
            for WaitsFor { name, why } in &waits_for {
                tracing::warn!(
                    node = name,
                    why,
                    "the rotation of the CA waits for this member: start it, or remove it"
                );
            }
        }
        if !waits_for.is_empty() {
            return;
        }
        let signs = &authority.signs;
        let authority = match rotation {
            Rotation::Spreading { next } => {
                let old_pem = signs.certificate_pem.clone();
                Authority { signs: next.clone(), rotation: Some(Rotation::Renewing { old_pem }) }
            }
            Rotation::Renewing { .. } => Authority { signs: signs.clone(), rotation: None },
        };
        let done = authority.rotation.is_none();
        match self.change_registry(Change::ReplaceAuthority(authority)).await {
            Ok(()) if done => {
                tracing::info!("the CA was rotated; the old one is no longer trusted");
            }
            Ok(()) => tracing::info!("every member trusts the new CA: it signs from now on"),
            Err(why) => tracing::debug!(%why, "the rotation of the CA will be retried"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_delay_a_rotation_are_reported_once() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let waits = |names: &[&str]| -> Vec<WaitsFor> {
            let one = |name: &&str| WaitsFor { name: (*name).to_owned(), why: "away".into() };
            names.iter().map(one).collect()
        };
        let mut delay = RotationDelay::default();
        assert!(!delay.update(&waits(&["n2"]), at(0)), "it takes a moment for all");
        assert!(delay.update(&waits(&["n2"]), at(11)));
        assert!(!delay.update(&waits(&["n2"]), at(60)));
        assert!(delay.update(&waits(&["n3"]), at(61)));
        assert!(!delay.update(&[], at(62)));
        assert!(!delay.update(&waits(&["n3"]), at(63)), "the next step");
    }
}
