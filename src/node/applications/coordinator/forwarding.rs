//! Brings requests about applications to the Raft leader.
//!
//! On any node, a method `send_*` finds the leader, and retries while there is none. On the leader, the matching method
//! `handle_*` decides the request. A *guard* is the process that supervises an application on one machine.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::{Coordinator, Result, leader_has_changed};
use crate::applications::messages::{
    APPLICATIONS_METHOD, ActCall, ActionRequest, ChangeCommitted, DrainCall, DrainRequest,
    GuardCall, OperateCall, ReportOutcome, StepRequest, unavailable,
};
use litefs_py_base::applications::ApplicationError;
use litefs_py_logic::cluster::applications::Report;
use litefs_py_mesh::{Call, HandlerError, Json};

/// The total time for a request, including all retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// A guard's report is retried only this long. A renewed lease counts from the moment at which the guard sent its
/// report, so an old report is worth less than the new one that the guard sends after a failure.
const REPORT_RETRY_TIME: Duration = Duration::from_secs(1);

impl Coordinator {
    /// Passes a guard's report on to the leader.
    pub async fn send_report(&self, report: &Report) -> Result<ReportOutcome> {
        self.send::<GuardCall, _, _>(report, REPORT_RETRY_TIME, || self.handle_report(report)).await
    }

    /// Asks the leader to move, stop, start or forget an application.
    pub async fn send_action(&self, request: &ActionRequest) -> Result<ChangeCommitted> {
        let handle_here =
            || self.applied_index_after(self.handle_action(&request.name, &request.action));
        self.send::<ActCall, _, _>(request, REQUEST_TIMEOUT, handle_here).await
    }

    /// Asks the leader to move all applications off a node, or to let them return.
    pub async fn send_drain(&self, drain: &DrainRequest) -> Result<ChangeCommitted> {
        let handle_here =
            || self.applied_index_after(self.handle_drain(drain.node, drain.is_drained));
        self.send::<DrainCall, _, _>(drain, REQUEST_TIMEOUT, handle_here).await
    }

    /// Asks the leader to record a step of an update, a rollback or a restore.
    pub async fn send_operation_step(&self, request: &StepRequest) -> Result<ChangeCommitted> {
        self.send::<OperateCall, _, _>(request, REQUEST_TIMEOUT, || {
            self.handle_operation_step(request)
        })
        .await
    }

    /// Sends a request to the leader as the call `C`, or runs `handle_here` if this node leads. While the leader is
    /// unavailable, the request is repeated for `retry_time`. An attempt is given up as soon as the leader changes, so
    /// that a frozen leader is not waited for.
    async fn send<C: Call<Answer = Result<T>>, T, F: Future<Output = Result<T>>>(
        &self,
        request: &C::Request,
        retry_time: Duration,
        handle_here: impl Fn() -> F,
    ) -> Result<T> {
        let began = Instant::now();
        let deadline = began + REQUEST_TIMEOUT;
        let mut leadership = self.context.raft.leadership();
        loop {
            let leader = leadership.borrow_and_update().leader;
            let send = async {
                match leader {
                    None => Err(unavailable("no leader is known; is a quorum of the nodes up?")),
                    Some(leader) if leader == self.context.peers.own_id() => handle_here().await,
                    Some(leader) => {
                        let answer =
                            C::call(&self.context.peers, leader, request, REQUEST_TIMEOUT).await;
                        answer.map_err(|error| unavailable(&error))?
                    }
                }
            };
            let answer = tokio::select! {
                answer = send => answer,
                _ = leadership.wait_for(|now| now.leader != leader) => Err(leader_has_changed()),
                () = tokio::time::sleep_until(deadline) => Err(unavailable("the leader did not answer in time")),
            };
            match answer {
                Err(ApplicationError::Unavailable(_))
                    if began.elapsed() + RETRY_DELAY < retry_time =>
                {
                    sleep(RETRY_DELAY).await;
                }
                answer => return answer,
            }
        }
    }

    /// Answers a report, an action or a drain that another node has sent to this one as its leader.
    /// An [`OperateCall`] has a call number of its own, and does not arrive here.
    pub async fn answer(&self, request: &[u8]) -> std::result::Result<Bytes, HandlerError> {
        match Json::tag(request) {
            GuardCall::TAG => GuardCall::write_answer(
                &self.handle_report(&GuardCall::read_request(request)?).await,
            ),
            ActCall::TAG => {
                let ActionRequest { name, action } = ActCall::read_request(request)?;
                ActCall::write_answer(
                    &self.applied_index_after(self.handle_action(&name, &action)).await,
                )
            }
            DrainCall::TAG => {
                let DrainRequest { node, is_drained } = DrainCall::read_request(request)?;
                DrainCall::write_answer(
                    &self.applied_index_after(self.handle_drain(node, is_drained)).await,
                )
            }
            _ => Err(HandlerError::UnknownTag(APPLICATIONS_METHOD)),
        }
    }
}
