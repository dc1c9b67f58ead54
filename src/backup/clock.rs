//! The time that goes into a backup is the one on which a quorum agrees (Rule 27). Restores and retention use it, so one
//! clock that is ahead would otherwise remove all history.

use litefs_py_base::QuorumSet;

/// Clocks agree if they are at most this far apart.
pub const SKEW_MAX_MS: i64 = 10_000;

/// What this node has to add to its clock. `others_ms`: how far the clock of each other voter that answered is ahead of
/// it. `None`: no quorum of the voters agrees.
pub fn agreed_offset_ms(others_ms: &[i64], voters: usize) -> Option<i64> {
    let all = || std::iter::once(0).chain(others_ms.iter().copied());
    let agreeing = |one: &i64| all().filter(|other| (other - one).abs() <= SKEW_MAX_MS).count();
    all().find(|one| agreeing(one) >= QuorumSet::size(voters))
}
