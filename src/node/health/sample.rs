//! Turns the outcome of one request for a member's health into what this node keeps of it.

use std::time::Duration;

use super::messages::{Health, HealthRequest, HealthResponse, NodeInfoMessage};
use crate::safety::{Clock, MemberHealth, UnknownBecause};
use litefs_py_logic::cluster::Fingerprint;

/// A member counts as silent if its response takes longer, apart from the time for a long poll or a self-test.
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of one request for a member's health.
pub(super) struct HealthSample {
    /// The member's health, or why it is unknown.
    pub member: MemberHealth,
    /// `None` if the member has not answered.
    pub answer: Option<Answer>,
}

/// The rest of a member's response.
pub(super) struct Answer {
    /// What the member knows without waiting for its disk.
    pub node_info: NodeInfoMessage,
    /// The hash of its health, which the next long poll sends back.
    stamp: u64,
    /// Its last log entry, with a digest of its databases.
    pub fingerprint: Fingerprint,
}

impl HealthSample {
    pub(super) fn unanswered(why: UnknownBecause) -> Self {
        Self { member: MemberHealth::unknown(why), answer: None }
    }

    /// `took` is the duration of the call. If the member's health has not changed, the response leaves it out, and it is
    /// taken from the `last` sample.
    pub(super) fn from_response(
        response: HealthResponse,
        took: Duration,
        last: Option<Self>,
    ) -> Self {
        let last_health = last.map(|last| Health {
            envelope: last.answer.map_or_default(|answer| answer.node_info),
            condition: last.member.condition,
        });
        let round_trip = took.saturating_sub(Duration::from_millis(response.held_ms));
        // A response that was delayed, such as by a pause of this process, does not tell the current health or time.
        if round_trip >= ANSWER_TIMEOUT {
            return Self::unanswered(UnknownBecause::NoAnswer);
        }
        let Some(Health { envelope, condition }) = response.health.or(last_health) else {
            return Self::unanswered(UnknownBecause::NoAnswer);
        };
        let mut disk = envelope.info.as_ref().map(|info| info.disk.clone());
        // The sync time changes constantly, so each response has it beside the health.
        if let Some(disk) = &mut disk {
            disk.sync_ms = response.sync_ms;
        }
        let member = MemberHealth {
            condition,
            disk,
            round_trip: Some(round_trip),
            clock: Some(Clock::at(response.unix_ms)),
            witness_clock: response.witness_unix_ms.map(Clock::at),
        };
        let answer = Answer {
            node_info: envelope,
            stamp: response.stamp,
            fingerprint: response.fingerprint,
        };
        Self { member, answer: Some(answer) }
    }

    /// The request that follows this sample: a long poll, if the member has answered.
    pub(super) fn next_request(&self) -> HealthRequest {
        self.answer
            .as_ref()
            .map_or(HealthRequest::Now, |answer| HealthRequest::WaitForChange(answer.stamp))
    }
}
