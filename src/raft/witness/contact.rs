//! Judges whether this node and its partner can work together. This decides when the vote is borrowed and returned, and
//! has no bearing on safety.

use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::group::view::View;
use crate::node::Inner;
use litefs_py_base::NodeId;

/// Time is counted in ticks, so that a pause of this process is not blamed on the partner. The patience has this many.
const TICKS: u32 = 10;

/// Rule 101: the leader borrows first, so a cut cable between the two does not move the leadership.
const LEADER_SILENCE_TICKS: u32 = TICKS;
const FOLLOWER_SILENCE_TICKS: u32 = 2 * TICKS;
/// A partner that answers heartbeats may take this long to sync an entry.
const LAG_TICKS: u32 = 6 * TICKS;
/// The partner has to keep up for this long before the vote is returned.
const STEADY_TICKS: u32 = 4 * TICKS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    Lost,
    Doubtful,
    Steady,
}

#[derive(Default)]
struct Meter {
    is_leader: bool,
    silence_ticks: u32,
    /// The length of this node's log at some moment, and for how long the partner has had less than that.
    target: u64,
    lag_ticks: u32,
    steady_ticks: u32,
}

struct Sample {
    is_leader: bool,
    has_heard: bool,
    has_died: bool,
    /// The lengths of the durable logs of this node and of its partner. Only a leader knows both.
    lengths: Option<(u64, u64)>,
}

impl Meter {
    fn tick(&mut self, sample: &Sample) -> Contact {
        if sample.is_leader != self.is_leader {
            *self = Self { is_leader: sample.is_leader, ..Self::default() };
        }
        let limit = if self.is_leader { LEADER_SILENCE_TICKS } else { FOLLOWER_SILENCE_TICKS };
        self.silence_ticks = match (sample.has_died, sample.has_heard) {
            (true, _) => limit,
            (false, true) => 0,
            (false, false) => self.silence_ticks.saturating_add(1),
        };
        match sample.lengths {
            Some((_, theirs)) if theirs < self.target => {
                self.lag_ticks = self.lag_ticks.saturating_add(1);
            }
            lengths => {
                self.target = lengths.map_or(0, |(ours, _)| ours);
                self.lag_ticks = 0;
            }
        }
        let keeps_up = self.silence_ticks < TICKS && self.lag_ticks < TICKS;
        self.steady_ticks = if keeps_up { self.steady_ticks.saturating_add(1) } else { 0 };
        if self.silence_ticks >= limit || self.lag_ticks >= LAG_TICKS {
            Contact::Lost
        } else if self.steady_ticks >= STEADY_TICKS {
            Contact::Steady
        } else {
            Contact::Doubtful
        }
    }
}

/// Publishes the contact until Raft stops.
pub async fn measure(node: &Inner, partner: NodeId, contact: &watch::Sender<Contact>) {
    let link = &node.services.witness;
    let mut meter = Meter::default();
    let mut last_heard = None;
    let tick = (link.patience / TICKS).max(Duration::from_millis(1));
    link.take_death();
    while let Ok(view) = View::of(&node.raft).await {
        let (heard, lengths) = if view.is_leader {
            let metrics = node.raft.metrics();
            let metrics = metrics.borrow_watched();
            let heard = metrics.heartbeat.as_ref().and_then(|all| *all.get(&partner.0)?);
            let matched = metrics.replication.as_ref().and_then(|all| *all.get(&partner.0)?);
            let lengths = (node.log.flushed(), matched.map_or(0, |id| id.index + 1));
            (heard.map(|at| *at), Some(lengths))
        } else {
            (view.heard.filter(|_| view.follows(partner)), None)
        };
        let sample = Sample {
            is_leader: view.is_leader,
            has_heard: heard.is_some() && heard != last_heard,
            has_died: link.take_death() == Some(partner),
            lengths,
        };
        last_heard = heard;
        let now = meter.tick(&sample);
        if now == Contact::Steady {
            link.introduction.lock().note_steady_contact();
        } else {
            link.introduction.lock().note_unsteady_contact();
        }
        contact.send_if_modified(|before| std::mem::replace(before, now) != now);
        sleep(tick).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// After how many ticks the contact has this value.
    fn ticks_until(wanted: Contact, sample: impl Fn(u64) -> Sample) -> Option<u64> {
        let mut meter = Meter::default();
        (1..1000).find(|tick| meter.tick(&sample(*tick)) == wanted)
    }

    fn leading(has_heard: bool, ours: u64, theirs: u64) -> Sample {
        Sample { is_leader: true, has_heard, has_died: false, lengths: Some((ours, theirs)) }
    }

    #[test]
    fn a_leader_gives_up_on_its_partner_before_a_follower_does() {
        let following =
            |has_died| Sample { is_leader: false, has_heard: false, has_died, lengths: None };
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
