//! The HTTP server that stands in for Consul. It listens on a private socket, for the LiteFS of this node only.
//!
//! LiteFS becomes the primary, the only node that takes writes, by acquiring a *lease* for a Consul session, and stays
//! that while it renews the session. This server keeps the lease in the daemons' Raft log. Our patch of LiteFS adds two
//! routes: `/candidate` asks whether the node may become primary, and `/promote` makes it the primary.
//!
//! LiteFS's requests have no timeout of their own, and one that hangs would leave a primary writable for ever. So every
//! Consul request is answered within [`timing::answer`], whatever Raft does. In doubt, the answer is the one that
//! cannot lead to two primaries: a lease is granted only when the log has granted it, and a session that no quorum has
//! confirmed for too long has ended (`renewal_reply` in `lease/holding.rs`).
//!
//! [`serve`] sets up the routes. [`respond`] enforces the time limit, and passes each Consul request to
//! [`Litefs::decide`]. [`Litefs`] is the daemon's supervisor of this node's LiteFS process. This file uses these of its
//! fields:
//!
//! - `raft.state().lease()` is the lease as the log has it. Its *holder* is the primary's node and session.
//! - `local_lease.confirmation` says how recently a quorum has confirmed this node's session, or that it has ended.
//! - `local_lease.requested` has the sessions for which this node has asked the log for the lease.
//! - `attachment.allowed_tenure` names the primary from which this node's LiteFS may replicate.
//! - `tunnels` has the local sockets through which this node's LiteFS reaches that of the primary.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request as HttpRequest, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use tokio::net::UnixListener;
use tokio::time::{Instant, timeout};

use super::protocol::{Reply, Request, primary, routes};
use crate::node::Litefs;
use crate::timing;
use litefs_py_base::clock::unix_ms;
use litefs_py_base::hex;
use litefs_py_logic::cluster::{Holder, LeaseChange, SessionEnd};

/// How long `litefs run -promote` waits for the promotion.
const PROMOTION_TIMEOUT: Duration = Duration::from_mins(1);

type Refusal = (StatusCode, &'static str);

/// Answers requests until the future is dropped.
pub async fn serve(listener: UnixListener, litefs: Arc<Litefs>) {
    // Consul's routes only parse, and the middleware `respond` does the work. The two routes after it bypass it.
    let router = routes()
        .layer(from_fn_with_state(Arc::clone(&litefs), respond))
        .route(
            "/candidate",
            get(async |State(litefs): State<Arc<Litefs>>| check_candidate(&litefs))
                .with_state(Arc::clone(&litefs)),
        )
        .route("/promote", post(promote).with_state(litefs));
    if let Err(error) = axum::serve(listener, router).await {
        tracing::error!(%error, "cannot answer LiteFS");
    }
}

/// Answers `/candidate`: 200 if this node may become the primary, and 409 otherwise.
fn check_candidate(litefs: &Litefs) -> Result<(), Refusal> {
    let why = "this node is a learner, or has litefs.candidate: false";
    if litefs.is_candidate() { Ok(()) } else { Err((StatusCode::CONFLICT, why)) }
}

/// Answers `/promote` once this node is the primary.
async fn promote(State(litefs): State<Arc<Litefs>>) -> Result<(), Refusal> {
    check_candidate(&litefs)?;
    let why = "this node has not become the primary in time; its log says why";
    let promoted = timeout(PROMOTION_TIMEOUT, litefs.promote("LiteFS's /promote")).await;
    promoted.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, why))
}

/// The middleware around the routes of `protocol`, which only parse: decides on the parsed request, within the time
/// limit.
async fn respond(State(litefs): State<Arc<Litefs>>, request: HttpRequest, parse: Next) -> Response {
    let within = timing::answer(litefs.settings.ttl);
    let answered = async {
        let mut parsed = parse.run(request).await;
        // A response without a parsed request is the route's refusal of an invalid one.
        let Some(request) = parsed.extensions_mut().remove::<Request>() else { return parsed };
        // The limits are staggered: the wait for the leader ends first, so that `decide` can still reply. If `decide`
        // overruns all the same, there is time left to send the safe `late_reply`.
        let decided =
            timeout(within * 9 / 10, litefs.decide(request.clone(), within * 8 / 10)).await;
        let reply = decided.unwrap_or_else(|_| litefs.late_reply(&request));
        tracing::trace!(?request, ?reply, "answer to LiteFS");
        reply.into_response()
    };
    let unavailable = |_| Reply::Unavailable("no answer in time".to_owned()).into_response();
    timeout(within, answered).await.unwrap_or_else(unavailable)
}

impl Litefs {
    /// Carries out a request. `within` limits the wait for the Raft leader.
    async fn decide(self: &Arc<Self>, request: Request, within: Duration) -> Reply {
        match request {
            Request::Register => Reply::Done,
            Request::ClusterId => {
                Reply::Value(self.raft.state().lease().cluster_id().map(str::to_owned))
            }
            Request::SetClusterId(cluster_id) => {
                // The outer result says whether the leader has answered, and the inner one whether the log has accepted it.
                match self.propose(LeaseChange::Identify { cluster_id }, within).await {
                    Ok(Ok(())) => Reply::Done,
                    Ok(Err(refused)) => Reply::Unavailable(refused.to_string()),
                    Err(error) => Reply::Unavailable(error.to_string()),
                }
            }
            Request::Primary => self.primary_reply().await,
            // The other nodes need not know a session before it holds the lease.
            Request::CreateSession => Reply::Session(hex(&rand::random::<[u8; 16]>())),
            Request::Acquire { session } => self.acquire(session, within).await,
            Request::Renew { session } => self.renewal_reply(&session, within).await,
            Request::Release { session } => self.release(session, within).await,
            Request::Destroy { session } => {
                self.release(session, within).await;
                Reply::Done
            }
        }
    }

    /// Tells a replica which node is the primary, and opens a tunnel to that node's LiteFS.
    ///
    /// A replica overwrites its databases that differ from the primary's. So `crate::attachment` first saves copies of
    /// them, and the answer is "no primary" until it is done. It then sets `allowed_tenure` to the holder's
    /// `period_number`. That number rises whenever a node takes the lease, so each new primary needs a new check.
    async fn primary_reply(&self) -> Reply {
        let state = self.raft.state();
        let allowed = *self.attachment.allowed_tenure.lock();
        let holder = state.lease().holder().filter(|holder| holder.node != self.node_id);
        let Some(holder) = holder.filter(|holder| allowed == Some(holder.period_number)) else {
            return Reply::Value(None);
        };
        match self.tunnels.open(holder.node).await {
            Ok(socket) => Reply::Value(Some(primary(&self.name_of(holder.node), &socket))),
            Err(error) => Reply::Unavailable(error.to_string()),
        }
    }

    /// Proposes to the Raft log that this session gets the lease. Replies `Done` only if the log has granted it.
    async fn acquire(&self, session: String, within: Duration) -> Reply {
        let state = self.raft.state();
        let lease = state.lease();
        let is_this_session =
            |holder: &Holder| holder.node == self.node_id && holder.session == session;
        // LiteFS was told that this session has ended, but the log still names it as the holder. It must not be revived.
        let is_ending = self.local_lease.confirmation.lock().has_ended(&session)
            && lease.holder().is_some_and(is_this_session);
        // The cluster must replicate with LiteFS, and not with the daemon's own engine. This node must be a Raft voter
        // that may be primary, and must not be stopping.
        let may_write =
            self.cluster_admits_litefs() && self.is_voting_candidate() && !self.is_retiring();
        if is_ending || !may_write || !lease.is_free_for(self.node_id, &session) {
            return Reply::Refused;
        }
        if lease.holder().is_some_and(is_this_session) {
            // LiteFS asks again for a lease that it has. Nothing changes in the log.
            return Reply::Done;
        }
        let requested_at = Instant::now();
        // If the proposal times out, LiteFS is refused, but the log may still grant the lease later. The session then stays
        // in this set, so that `release` knows that it has to end that lease.
        self.local_lease.requested.lock().insert(session.clone());
        let ttl_ms = u64::try_from(self.settings.ttl.as_millis()).unwrap_or(u64::MAX);
        let node = self.node_id;
        let now_ms = unix_ms();
        let change = LeaseChange::Acquire { node, session: session.clone(), ttl_ms, now_ms };
        match self.propose(change, within).await {
            Ok(Ok(())) => {
                // The grant counts as the first confirmation by a quorum. Renewals are judged by its age.
                self.local_lease.confirmation.lock().grant(&session, requested_at);
                Reply::Done
            }
            Ok(Err(_)) => {
                self.local_lease.requested.lock().remove(&session);
                Reply::Refused
            }
            Err(error) => {
                let why = error.to_string();
                tracing::debug!(why, "refusing a lease request whose outcome is unknown");
                Reply::Refused
            }
        }
    }

    /// Releases the lease if the session has it, or may have it.
    async fn release(&self, session: String, within: Duration) -> Reply {
        // LiteFS has stopped being primary. Update the cached status without waiting for the next poll.
        self.process.status.lock().primary = false;
        let was_requested = self.local_lease.requested.lock().contains(&session);
        let state = self.raft.state();
        let holder = state.lease().holder().filter(|holder| holder.session == session);
        // A switchover passes the session on to another node, whose lease must not be ended from here.
        let held_by_other_node = holder.is_some_and(|holder| holder.node != self.node_id);
        if held_by_other_node || (!was_requested && holder.is_none()) {
            return Reply::Refused;
        }
        let node = self.node_id;
        let now_ms = unix_ms();
        let change =
            LeaseChange::End { node, session: session.clone(), end: SessionEnd::Released, now_ms };
        let decision = self.propose(change, within).await;
        // Once the log has decided, either way, the session can no longer hold the lease unnoticed.
        if decision.is_ok() {
            self.local_lease.requested.lock().remove(&session);
        }
        if matches!(decision, Ok(Ok(()))) { Reply::Done } else { Reply::Refused }
    }

    /// Returns the safe answer to a request that could not be decided in time.
    fn late_reply(&self, request: &Request) -> Reply {
        match request {
            Request::Acquire { .. } | Request::Release { .. } => Reply::Refused,
            Request::Renew { session } => self.mark_session_ended(session),
            _ => Reply::Unavailable("no answer in time".to_owned()),
        }
    }
}
