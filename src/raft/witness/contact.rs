//! The failure detector of a two-node cluster with a witness, a third machine whose Raft vote a node can borrow.
//!
//! [`measure`] samples Raft's state at short ticks, and publishes how well this node works with the other one, its
//! *partner*. The `loan` module borrows the vote when the [`Contact`] is lost, and returns it when the contact is steady.
//! The partner is lost if it is *silent*, which means that no heartbeat or answer to one arrives, or if it *lags*, which
//! means that it does not sync this leader's entries. A wrong judgement only borrows or returns the vote at a bad time,
//! and has no bearing on safety.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::group::view::CoreState;
use crate::node::Inner;
use litefs_py_base::NodeId;

/// The number of ticks in `WitnessLink::base_delay`. That is 0.5 s by default, so a tick is 50 ms. Time is counted in
/// ticks and not read from a clock, so that a pause of this process is not blamed on the partner.
const TICKS_PER_BASE_DELAY: u32 = 10;

/// The partner is lost after this much silence. The leader's limit is the shorter one, so that it borrows first, and a
/// cut cable between the two does not move the leadership and the application.
const LEADER_SILENCE_TICKS: u32 = TICKS_PER_BASE_DELAY;
const FOLLOWER_SILENCE_TICKS: u32 = 2 * TICKS_PER_BASE_DELAY;
/// The partner is also lost if it lags for this long, even though it answers heartbeats.
const LAG_TICKS: u32 = 6 * TICKS_PER_BASE_DELAY;
/// The partner *keeps up* while both its silence and its lag are shorter than this.
const KEEPS_UP_TICKS: u32 = TICKS_PER_BASE_DELAY;
/// The partner has to keep up for this long before the vote is returned.
const STEADY_TICKS: u32 = 4 * TICKS_PER_BASE_DELAY;

/// How well this node and its partner work together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// The partner is dead, silent or too far behind.
    Lost,
    /// The partner is not lost, but has not kept up for long enough.
    Doubtful,
    /// The partner has answered and kept up for [`STEADY_TICKS`].
    Steady,
}

/// Turns the samples of consecutive ticks into a [`Contact`]. It starts over when this node gains or loses the
/// leadership.
#[derive(Default)]
struct ContactMeter {
    is_leader: bool,
    silence_ticks: u32,
    /// The log length that the partner has to reach next. Whenever it does, the target moves to this node's present
    /// length. So a partner that is always a few entries behind a busy leader does not count as lagging.
    target_length: u64,
    /// For how long the partner's log has been shorter than `target_length`.
    lag_ticks: u32,
    /// For how long the partner has kept up.
    steady_ticks: u32,
}

/// What this node has observed of its partner in one tick.
struct Sample {
    is_leader: bool,
    /// Whether a heartbeat, or an answer to one, has arrived since the previous tick.
    has_new_contact: bool,
    /// Whether the partner's process was found dead since the previous tick.
    has_died: bool,
    /// The lengths of the durable logs of this node and of its partner, in this order. It is `None` on a follower, which
    /// does not know its partner's.
    lengths: Option<(u64, u64)>,
}

impl ContactMeter {
    /// Takes the sample of one tick, and returns the judgement.
    fn tick(&mut self, sample: &Sample) -> Contact {
        if sample.is_leader != self.is_leader {
            *self = Self { is_leader: sample.is_leader, ..Self::default() };
        }

        // Count the silence. A known death counts as the full silence at once.
        let silence_max =
            if self.is_leader { LEADER_SILENCE_TICKS } else { FOLLOWER_SILENCE_TICKS };
        self.silence_ticks = if sample.has_died {
            silence_max
        } else if sample.has_new_contact {
            0
        } else {
            self.silence_ticks.saturating_add(1)
        };

        // Count the lag.
        match sample.lengths {
            Some((_, partner_length)) if partner_length < self.target_length => {
                self.lag_ticks = self.lag_ticks.saturating_add(1);
            }
            lengths => {
                self.target_length = lengths.map_or(0, |(own_length, _)| own_length);
                self.lag_ticks = 0;
            }
        }

        let keeps_up = self.silence_ticks < KEEPS_UP_TICKS && self.lag_ticks < KEEPS_UP_TICKS;
        self.steady_ticks = if keeps_up { self.steady_ticks.saturating_add(1) } else { 0 };
        if self.silence_ticks >= silence_max || self.lag_ticks >= LAG_TICKS {
            Contact::Lost
        } else if self.steady_ticks >= STEADY_TICKS {
            Contact::Steady
        } else {
            Contact::Doubtful
        }
    }
}

/// Judges the contact with `partner` at each tick and publishes it in `contact`, until Raft stops.
pub async fn measure(node: &Inner, partner: NodeId, contact: &watch::Sender<Contact>) {
    let link = &node.services.witness;
    let mut meter = ContactMeter::default();
    let mut previous_contact = None;
    let tick = (link.base_delay / TICKS_PER_BASE_DELAY).max(Duration::from_millis(1));
    // The link holds the news that a node's process has died. News from before this measurement is discarded.
    link.take_death();
    while let Ok(core) = CoreState::read(&node.raft).await {
        let (last_contact, lengths) = if core.is_leader {
            // openraft's metrics say when the partner last answered a heartbeat, and which entry it has synced.
            let metrics = node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let last_contact =
                metrics.heartbeat.as_ref().and_then(|by_node| *by_node.get(&partner.0)?);
            let matched =
                metrics.replication.as_ref().and_then(|by_node| *by_node.get(&partner.0)?);
            let lengths = (node.log.flushed(), matched.map_or(0, |id| id.index + 1));
            (last_contact.map(|at| *at), Some(lengths))
        } else if core.follows(partner) {
            (core.last_contact, None)
        } else {
            // Neither node is known to lead, which counts as silence.
            (None, None)
        };
        let sample = Sample {
            is_leader: core.is_leader,
            has_new_contact: last_contact.is_some() && last_contact != previous_contact,
            has_died: link.take_death() == Some(partner),
            lengths,
        };
        previous_contact = last_contact;
        let judgement = meter.tick(&sample);

        // Each request to the witness says whether this process works with its partner. If the machine was cloned, the
        // witness takes the process that does so for the real one.
        if judgement == Contact::Steady {
            link.identity.lock().note_steady_contact();
        } else {
            link.identity.lock().note_unsteady_contact();
        }
        // Watchers are woken only if the judgement has changed.
        contact.send_if_modified(|published| std::mem::replace(published, judgement) != judgement);
        sleep(tick).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After how many ticks the contact has this value.
    fn ticks_until(wanted: Contact, sample: impl Fn(u64) -> Sample) -> Option<u64> {
        let mut meter = ContactMeter::default();
        (1..1000).find(|tick| meter.tick(&sample(*tick)) == wanted)
    }

    fn leading(has_new_contact: bool, ours: u64, theirs: u64) -> Sample {
        Sample { is_leader: true, has_new_contact, has_died: false, lengths: Some((ours, theirs)) }
    }

    #[test]
    fn a_leader_gives_up_on_its_partner_before_a_follower_does() {
        let following =
            |has_died| Sample { is_leader: false, has_new_contact: false, has_died, lengths: None };
        assert_eq!(ticks_until(Contact::Lost, |_| leading(false, 5, 5)), Some(10));
        assert_eq!(ticks_until(Contact::Lost, |_| following(false)), Some(20));
        assert_eq!(ticks_until(Contact::Lost, |_| following(true)), Some(1));
    }

    #[test]
    fn a_partner_that_answers_has_to_keep_up_too() {
        assert_eq!(ticks_until(Contact::Lost, |tick| leading(true, 5 + tick, 5)), Some(61));
        assert_eq!(ticks_until(Contact::Steady, |tick| leading(true, 5 + tick, 5)), None);
        assert_eq!(ticks_until(Contact::Steady, |tick| leading(true, 5 + tick, tick)), Some(40));
        assert_eq!(ticks_until(Contact::Lost, |tick| leading(true, 5, tick)), None);
    }
}
