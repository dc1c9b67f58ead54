//! What a guard asks of its *node*, the litefs-py daemon on the same machine. The crate `cli` implements this over the
//! node's HTTP API. An *epoch* is the serial number of a grant, the leader's permission to run the application.

use std::io;
use std::net::IpAddr;

use litefs_py_base::applications::{
    ApplicationError, ApplicationStatus, GuardAnswer, GuardReport, SettleRequest, Settled,
};
use litefs_py_base::engine::BoxedFuture;
use litefs_py_mesh::output_gate::CountersReader;
use litefs_py_mesh::relay::Side;

/// The node's API for one application. Each method returns within a few seconds.
pub trait Node: Send + Sync {
    /// Sends the guard's report to the leader. The answer gives or renews the grant.
    fn report<'a>(
        &'a self,
        report: &'a GuardReport,
    ) -> BoxedFuture<'a, Result<GuardAnswer, ApplicationError>>;

    /// Opens the counters of this epoch's output gate, which holds answers to clients until their writes are replicated.
    fn counters(&self, epoch: u64) -> io::Result<CountersReader>;

    /// Waits until a quorum has the changes before an answer. It is refused if they are lost.
    fn settle(&self, request: SettleRequest) -> BoxedFuture<'_, Result<Settled, ApplicationError>>;

    /// The application's status, as soon as its log index is above `after`, or after some seconds without a change.
    fn watch(&self, after: u64) -> BoxedFuture<'_, Result<ApplicationStatus, ApplicationError>>;

    /// The present status of another application. Returns `None` if there is none of this name.
    fn application_status<'a>(
        &'a self,
        name: &'a str,
    ) -> BoxedFuture<'a, Result<Option<ApplicationStatus>, ApplicationError>>;

    /// Waits until the node shows all that is committed in the application's directory.
    fn barrier(&self) -> BoxedFuture<'_, Result<(), ApplicationError>>;

    /// Connects a client to the instance of this epoch, on another machine. `port` is a position among its ports.
    fn connect(
        &self,
        epoch: u64,
        port: usize,
        client: IpAddr,
    ) -> BoxedFuture<'_, Result<Side, ApplicationError>>;
}
