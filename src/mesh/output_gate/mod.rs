//! The output gate holds an application's bytes until a quorum has the changes that came before them. So a client never
//! hears of a change that is later lost, although with write-behind those changes return before they are replicated.
//!
//! The daemon numbers the changes of an *epoch*, one period in which a machine may run the application. It shares two
//! [`Counters`] with the *guard*, the process that supervises the application and proxies its clients. A [`Gated`]
//! connection looks at them after each read, and asks the daemon only if something is pending.
//!
//! # Rules
//!
//! - **No answer overtakes its change.** The gate takes its mark, the number of the newest change, after it has read
//!   the bytes, and no change returns early before the guard has opened the gate. A write to an open file counts as a
//!   change, and the gate publishes its *draft*, the writes that only this node has so far. Without it, an answer would
//!   overtake the change that it reports.

mod counters;
mod gated;

use futures::future::BoxFuture;

pub use counters::{CountersReader, CountersWriter, counters_path, find_counters};
pub use gated::Gated;

/// Tells how far the changes of one application in one epoch are replicated.
pub trait OutputGate: Send + Sync {
    /// The number of the newest change.
    fn made(&self) -> u64;

    /// The number up to which a quorum is known to have all changes.
    fn settled(&self) -> u64;

    /// Waits until [`Self::settled`] has reached `mark`. Returns false if it never will.
    fn until_settled(self: std::sync::Arc<Self>, mark: u64) -> BoxFuture<'static, bool>;
}
