//! What a guard asks of the node on its machine.

use tokio::io::{AsyncRead, AsyncWrite};

use crate::core::applications::{ApplicationError, ApplicationStatus, GuardAnswer, GuardReport};
use crate::core::engine::BoxedFuture;

/// A connection to the instance.
pub trait Tunnel: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Tunnel for T {}

/// The node's API for one application. Each method returns within a few seconds.
pub trait Node: Send + Sync {
    fn report<'a>(
        &'a self,
        report: &'a GuardReport,
    ) -> BoxedFuture<'a, Result<GuardAnswer, ApplicationError>>;

    /// The status, as soon as its index is above `after`, or after some seconds without a change.
    fn watch(&self, after: u64) -> BoxedFuture<'_, Result<ApplicationStatus, ApplicationError>>;

    /// Connects to the instance of this epoch, on another machine.
    fn connect(&self, epoch: u64) -> BoxedFuture<'_, Result<Box<dyn Tunnel>, ApplicationError>>;
}
