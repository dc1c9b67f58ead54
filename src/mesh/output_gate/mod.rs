//! The output gate holds an application's bytes until a quorum has the changes that came before them. So a client never
//! hears of a change that is later lost.
//!
//! The node numbers the changes of an epoch, and shares two [`Counters`] with the guard. A [`Gated`] connection looks at them
//! after each read, and asks the node only if something is pending.

mod counters;
mod gated;

use futures::future::BoxFuture;

pub use counters::{Counters, CountersFile, counters_path, find_counters};
pub use gated::Gated;

/// The changes of one application in one epoch.
pub trait OutputGate: Send + Sync {
    /// The number of the newest change.
    fn made(&self) -> u64;

    /// A quorum is known to have all changes up to this number.
    fn settled(&self) -> u64;

    /// Waits until [`Self::settled`] has reached `mark`. Returns false if it never will.
    fn until_settled(self: std::sync::Arc<Self>, mark: u64) -> BoxFuture<'static, bool>;
}
