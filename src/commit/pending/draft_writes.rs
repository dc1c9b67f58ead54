//! Tracks the writes to files that an application keeps open.
//!
//! Such writes stay in the file's *draft*, which only this node has, until that is *published* to the Raft log. They
//! are not sent together with the pending commits. So the output gate, which holds the application's answers until a
//! quorum has its changes, has to publish the drafts and wait for that.

use std::ops::RangeInclusive;
use std::sync::Arc;

use futures::future::BoxFuture;

/// Publishes drafts for the output gate. The crate `files` implements it.
pub trait DraftSource: Send + Sync {
    /// Turns all that was written in this directory into records or transactions. Returns whether that has succeeded.
    /// The work continues if the future is dropped.
    fn publish_drafts(self: Arc<Self>, directory: String) -> BoxFuture<'static, bool>;
}

/// The range of the queue's change numbers among which there may be writes that no quorum has. It is `None` if there
/// are none.
#[derive(Debug, Default)]
pub(super) struct DraftWrites(Option<RangeInclusive<u64>>);

impl DraftWrites {
    /// Continues with the counters of the previous daemon. Each change that it has not settled may be a write.
    pub fn resume(made: u64, settled: u64) -> Self {
        Self((settled < made).then_some(settled + 1..=made))
    }

    /// Notes that the change of this number is a write.
    pub fn add(&mut self, number: u64) {
        self.0 = Some(self.0.as_ref().map_or(number, |numbers| *numbers.start())..=number);
    }

    /// Notes that a quorum has all writes up to this number.
    pub fn settle(&mut self, number: u64) {
        let rest = self.0.take().map(|it| (*it.start()).max(number + 1)..=*it.end());
        self.0 = rest.filter(|numbers| !numbers.is_empty());
    }

    /// Whether one of the changes up to this number may be a write that no quorum has.
    pub fn has_unsettled_up_to(&self, number: u64) -> bool {
        self.settled() < number
    }

    /// The number up to which no write is waiting. It is `u64::MAX` if none is.
    pub fn settled(&self) -> u64 {
        self.0.as_ref().map_or(u64::MAX, |numbers| numbers.start() - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_waits_until_a_publication_that_began_after_it_is_settled() {
        let mut writes = DraftWrites::default();
        writes.add(3);
        writes.add(7);
        let after = [1, 5, 4, 7].map(|number| {
            writes.settle(number);
            writes.settled()
        });
        assert_eq!(after, [2, 5, 5, u64::MAX]);
    }

    #[test]
    fn what_the_previous_daemon_has_not_settled_may_be_writes() {
        assert_eq!(DraftWrites::resume(9, 4).settled(), 4);
        assert_eq!(DraftWrites::resume(9, 9).settled(), u64::MAX);
    }
}
