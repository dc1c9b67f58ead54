//! Answers the calls that other nodes make over the mesh, or passes them to the crate that they are for.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::applications::ApplicationService;
use super::backup::Backups;
use super::console::Reports;
use super::events::{EventSource, Webhooks};
use super::fitness::Fitness;
use super::safety::Survey;
use super::scrub::{check_copy, send_page};
use super::standing::Standings;
use litefs_py_base::config::check_member;
use litefs_py_base::{DatabaseName, NodeId};
use litefs_py_commit::{METHOD as COMMIT_METHOD, Service};
use litefs_py_litefs::{Litefs, METHOD as LITEFS_METHOD};
use litefs_py_members::Membership;
use litefs_py_members::methods::{
    ADMINISTER, APPLICATIONS, BACKUP, CHECK, CONDITION, CURSORS, EVENTS, HAND_OVER, HERE, HISTORY,
    IDENTITY, JOIN, LEAVE, PAGE, RENEW, REPORT, STANDING, SWITCHOVER, WAITING,
};
use litefs_py_mesh::{
    HandlerError, Handlers, JoinAnswer, JoinHandler, JoinRequest, NoStreams, RpcHandler,
    unknown_method,
};
use litefs_py_raft::{RaftHandlers, RaftNode};

/// What a node does beside replication. Each of these answers calls of its own.
#[derive(Clone)]
pub struct Services {
    pub applications: Arc<ApplicationService>,
    pub backups: Arc<Backups>,
    pub events: Arc<EventSource>,
    pub fitness: Arc<Fitness>,
    pub webhooks: Arc<Webhooks>,
    pub reports: Arc<Reports>,
    pub standings: Arc<Standings>,
    pub survey: Arc<Survey>,
}

struct Calls {
    /// With `engine: litefs`.
    litefs: Option<Arc<Litefs>>,
    raft: RaftHandlers,
    writes: Service,
    membership: Arc<Membership>,
    services: Services,
}

impl RpcHandler for Calls {
    fn call(
        &self,
        from: NodeId,
        method: u8,
        request: Bytes,
    ) -> BoxFuture<'_, Result<Bytes, HandlerError>> {
        match method {
            COMMIT_METHOD => {
                Box::pin(async move { to_answer(self.writes.call(from, &request).await) })
            }
            LITEFS_METHOD => {
                if let Some(litefs) = &self.litefs {
                    return litefs.call(from, method, request);
                }
                // The text begins like the answer of a version that does not know the method.
                let why = format!("{}: the engine is embedded", unknown_method(method));
                Box::pin(std::future::ready(Err(HandlerError::failed(why))))
            }
            SWITCHOVER..=WAITING | HAND_OVER..=CONDITION => {
                Box::pin(self.answer(from, method, request))
            }
            _ => self.raft.call(from, method, request),
        }
    }
}

impl Calls {
    /// Answers the calls in [`litefs_py_members::methods`].
    async fn answer(
        &self,
        from: NodeId,
        method: u8,
        request: Bytes,
    ) -> Result<Bytes, HandlerError> {
        let membership = &self.membership;
        let name_of = |node| membership.roster.now().name_of(node);
        match method {
            SWITCHOVER => membership.answer_switchover(&request).await,
            HAND_OVER => {
                let announced = membership.leaders.handover_announced(from, &request);
                announced.map(|()| Bytes::new()).map_err(HandlerError::failed)
            }
            HISTORY => to_answer(membership.leaders.report()),
            BACKUP => to_answer(self.services.backups.answer(&request).await),
            EVENTS => to_answer(self.services.events.answer(&request)),
            CURSORS => to_answer(self.services.webhooks.cursors.answer(&request).await),
            REPORT => to_answer(self.services.reports.answer().await),
            STANDING => to_answer(self.services.standings.answer(from, &request).await),
            APPLICATIONS => to_answer(self.services.applications.answer(&request).await),
            CONDITION => to_answer(self.services.survey.answer(&request).await),
            CHECK => {
                let (name, timeout_ms): (DatabaseName, u64) = postcard::from_bytes(&request)?;
                let copy = check_copy(membership, name, Duration::from_millis(timeout_ms)).await;
                to_answer(serde_json::to_vec(&copy))
            }
            ADMINISTER => to_answer(membership.answer(&request).await),
            IDENTITY => to_answer(serde_json::to_vec(&membership.certificates.shown())),
            HERE => {
                let address = std::str::from_utf8(&request).map_err(HandlerError::failed)?;
                check_member(&name_of(from), address).map_err(HandlerError::failed)?;
                membership.mesh.look_for(from, address.to_owned());
                Ok(Bytes::new())
            }
            WAITING => to_answer(postcard::to_allocvec(&*membership.wait_reasons.lock())),
            PAGE => send_page(membership, &request).await,
            LEAVE => {
                let why =
                    format!("{} says that this node was removed from the cluster", name_of(from));
                membership.removed.send_replace(Some(why));
                Ok(Bytes::new())
            }
            RENEW => {
                let request = std::str::from_utf8(&request).map_err(HandlerError::failed)?;
                to_answer(membership.renew(from, request))
            }
            JOIN => {
                let request = serde_json::from_slice(&request)?;
                to_answer(serde_json::to_vec(&membership.admit(request).await))
            }
            _ => Err(HandlerError::UnknownMethod(method)),
        }
    }
}

fn to_answer(
    outcome: Result<impl Into<Bytes>, impl Error + Send + Sync + 'static>,
) -> Result<Bytes, HandlerError> {
    outcome.map(Into::into).map_err(HandlerError::failed)
}

/// Answers nodes that want to join.
struct Joins(Arc<Membership>);

impl JoinHandler for Joins {
    fn join(&self, request: JoinRequest) -> BoxFuture<'_, JoinAnswer> {
        Box::pin(self.0.join(request))
    }
}

pub fn handlers(
    raft: &Arc<RaftNode>,
    writes: Service,
    membership: &Arc<Membership>,
    services: Services,
    litefs: Option<Arc<Litefs>>,
) -> Handlers {
    let parts = raft.handlers();
    let streams = litefs.as_ref().map_or_else(|| Arc::new(NoStreams) as _, |one| one.streams());
    Handlers {
        raft: parts.raft(),
        bulk: parts.bulk(),
        litefs: streams,
        application: Arc::clone(&services.applications) as _,
        blocks: membership.blocks.handler(),
        joins: Arc::new(Joins(Arc::clone(membership))),
        rpc: Arc::new(Calls {
            litefs,
            raft: parts,
            writes,
            membership: Arc::clone(membership),
            services,
        }),
    }
}
