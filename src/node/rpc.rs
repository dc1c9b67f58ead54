//! Answers the calls that other nodes make over the mesh, or passes them to the room that they are for.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::applications::ApplicationService;
use super::backup::Backups;
use super::console::Reports;
use super::events::{EventSource, Webhooks};
use super::members::Membership;
use super::methods::{
    ADMINISTER, APPLICATIONS, BACKUP, CHECK, CURSORS, EVENTS, HAND_OVER, HERE, HISTORY, IDENTITY,
    JOIN, LEAVE, PAGE, RENEW, REPORT, STANDING, SWITCHOVER,
};
use super::standing::Standings;
use crate::commit::{METHOD as COMMIT_METHOD, Service};
use crate::core::config::check_member;
use crate::core::{DatabaseName, NodeId};
use crate::litefs::{Litefs, METHOD as LITEFS_METHOD};
use crate::mesh::{Handlers, JoinAnswer, JoinHandler, JoinRequest, NoStreams, RpcHandler};
use crate::raft::{RaftHandlers, RaftNode};

/// What a node does beside replication. Each of these answers calls of its own.
#[derive(Clone)]
pub struct Services {
    pub applications: Arc<ApplicationService>,
    pub backups: Arc<Backups>,
    pub events: Arc<EventSource>,
    pub webhooks: Arc<Webhooks>,
    pub reports: Arc<Reports>,
    pub standings: Arc<Standings>,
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
    ) -> BoxFuture<'_, Result<Bytes, String>> {
        match method {
            COMMIT_METHOD => Box::pin(async move { self.writes.call(from, &request).await }),
            LITEFS_METHOD => {
                if let Some(litefs) = &self.litefs {
                    return litefs.call(from, method, request);
                }
                // The same words as from a version that does not know the method.
                let why = format!("there is no method {method}: the engine is embedded");
                Box::pin(std::future::ready(Err(why)))
            }
            SWITCHOVER..=HERE | HAND_OVER..=APPLICATIONS => {
                Box::pin(self.answer(from, method, request))
            }
            _ => self.raft.call(from, method, request),
        }
    }
}

impl Calls {
    /// What the node answers itself. A mesh carries errors as text.
    async fn answer(&self, from: NodeId, method: u8, request: Bytes) -> Result<Bytes, String> {
        let membership = &self.membership;
        let name_of = |node| membership.roster.now().name_of(node);
        match method {
            SWITCHOVER => membership.answer_switchover(&request).await,
            HAND_OVER => {
                let announced = membership.leaders.handover_announced(from, &request);
                announced.map(|()| Bytes::new()).map_err(text)
            }
            HISTORY => membership.leaders.report().map(Bytes::from).map_err(text),
            BACKUP => self.services.backups.answer(&request).await.map(Bytes::from),
            EVENTS => self.services.events.answer(&request).map(Bytes::from),
            CURSORS => self.services.webhooks.cursors.answer(&request).await.map(Bytes::from),
            REPORT => self.services.reports.answer().await.map(Bytes::from),
            STANDING => self.services.standings.answer(from, &request).await.map(Bytes::from),
            APPLICATIONS => {
                self.services.applications.answer(&request).await.map(Bytes::from).map_err(text)
            }
            CHECK => {
                let (name, timeout_ms): (DatabaseName, u64) =
                    postcard::from_bytes(&request).map_err(text)?;
                let copy = membership.check_copy(name, Duration::from_millis(timeout_ms)).await;
                serde_json::to_vec(&copy).map(Bytes::from).map_err(text)
            }
            ADMINISTER => membership.answer(&request).await.map_err(text),
            IDENTITY => {
                let shown = serde_json::to_vec(&membership.certificates.shown());
                shown.map(Bytes::from).map_err(text)
            }
            HERE => {
                let address = std::str::from_utf8(&request).map_err(text)?;
                check_member(&name_of(from), address)?;
                membership.mesh.look_for(from, address.to_owned());
                Ok(Bytes::new())
            }
            PAGE => membership.send_page(&request).await,
            LEAVE => {
                let why =
                    format!("{} says that this node was removed from the cluster", name_of(from));
                membership.removed.send_replace(Some(why));
                Ok(Bytes::new())
            }
            RENEW => {
                let request = std::str::from_utf8(&request).map_err(text)?;
                membership.renew(from, request).map(Bytes::from).map_err(text)
            }
            JOIN => {
                let request = serde_json::from_slice(&request).map_err(text)?;
                serde_json::to_vec(&membership.admit(request).await).map(Bytes::from).map_err(text)
            }
            _ => Err(format!("there is no method {method}")),
        }
    }
}

#[allow(clippy::needless_pass_by_value)] // for `map_err`
fn text(error: impl Display) -> String {
    error.to_string()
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
