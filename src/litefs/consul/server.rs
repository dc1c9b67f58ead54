//! The server that stands in for Consul. It listens on a private socket, for the LiteFS of this
//! node only.
//!
//! LiteFS's requests have no time limit of their own. A request that hangs would leave a primary
//! writable for ever. So every request is answered within [`timing::answer`], whatever the Raft
//! group does, with the safe answer if there is no better one (bounded-answer, one-primary): a
//! lease is granted only if that is certain, and a session that was not confirmed for too long has
//! ended.
//!
//! Our patch makes LiteFS also ask here whether its node is a candidate, and to promote it.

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
use litefs_py_logic::cluster::{End, Holder, LeaseChange};

/// How long `litefs run -promote` waits for the promotion.
const PROMOTION_TIMEOUT: Duration = Duration::from_mins(1);

type Refusal = (StatusCode, &'static str);

/// Answers requests until the future is dropped.
pub async fn serve(listener: UnixListener, litefs: Arc<Litefs>) {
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

fn check_candidate(litefs: &Litefs) -> Result<(), Refusal> {
    let why = "this node is a learner, or has litefs.candidate: false";
    if litefs.is_candidate() { Ok(()) } else { Err((StatusCode::CONFLICT, why)) }
}

async fn promote(State(litefs): State<Arc<Litefs>>) -> Result<(), Refusal> {
    check_candidate(&litefs)?;
    let why = "this node has not become the primary in time; its log says why";
    let promoted = timeout(PROMOTION_TIMEOUT, litefs.promote("LiteFS's /promote")).await;
    promoted.map_err(|_| (StatusCode::SERVICE_UNAVAILABLE, why))
}

async fn respond(State(litefs): State<Arc<Litefs>>, request: HttpRequest, parse: Next) -> Response {
    let within = timing::answer(litefs.settings.ttl);
    let answered = async {
        let mut parsed = parse.run(request).await;
        let Some(request) = parsed.extensions_mut().remove::<Request>() else { return parsed };
        // Leave some time to send the answer.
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
    async fn decide(self: &Arc<Self>, request: Request, within: Duration) -> Reply {
        match request {
            Request::Register => Reply::Done,
            Request::ClusterId => {
                Reply::Value(self.raft.state().lease().cluster_id().map(str::to_owned))
            }
            Request::SetClusterId(cluster_id) => {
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

    /// Answers which node is primary. Until the databases were compared with the primary's, it answers that none is
    /// (nothing-discarded).
    async fn primary_reply(&self) -> Reply {
        let state = self.raft.state();
        let allowed = *self.attachment.allowed.lock();
        let holder = state.lease().holder().filter(|holder| holder.node != self.me);
        let Some(holder) = holder.filter(|holder| allowed == Some(holder.tenure)) else {
            return Reply::Value(None);
        };
        match self.tunnels.open(holder.node).await {
            Ok(socket) => Reply::Value(Some(primary(&self.name_of(holder.node), &socket))),
            Err(error) => Reply::Unavailable(error.to_string()),
        }
    }

    /// Requests the lease. Grants it only if the log says so (one-primary).
    async fn acquire(&self, session: String, within: Duration) -> Reply {
        let state = self.raft.state();
        let lease = state.lease();
        let holds = |holder: &Holder| holder.node == self.me && holder.session == session;
        let ended =
            self.lease.confirmation.lock().has_ended(&session) && lease.holder().is_some_and(holds);
        let may_write = self.has_engine() && self.is_eligible() && !self.is_retiring();
        if ended || !may_write || !lease.is_free_for(self.me, &session) {
            return Reply::Refused;
        }
        if lease.holder().is_some_and(holds) {
            // LiteFS asks again for a lease that it has. Nothing changes in the log.
            return Reply::Done;
        }
        let requested = session.clone();
        let asked = Instant::now();
        self.lease.requested.lock().insert(requested.clone());
        let ttl_ms = u64::try_from(self.settings.ttl.as_millis()).unwrap_or(u64::MAX);
        let node = self.me;
        let now_ms = unix_ms();
        let change = LeaseChange::Acquire { node, session, ttl_ms, now_ms };
        match self.propose(change, within).await {
            Ok(Ok(())) => {
                self.lease.confirmation.lock().grant(&requested, asked);
                Reply::Done
            }
            Ok(Err(_)) => {
                self.lease.requested.lock().remove(&requested);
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
        // LiteFS stops being primary now, before the next status shows it.
        self.process.status.lock().primary = false;
        let requested = self.lease.requested.lock().contains(&session);
        let state = self.raft.state();
        let holder = state.lease().holder().filter(|holder| holder.session == session);
        // After a switchover, another node has it.
        let others = holder.is_some_and(|holder| holder.node != self.me);
        if others || (!requested && holder.is_none()) {
            return Reply::Refused;
        }
        let node = self.me;
        let now_ms = unix_ms();
        let change =
            LeaseChange::End { node, session: session.clone(), end: End::Released, now_ms };
        let done = self.propose(change, within).await;
        if done.is_ok() {
            self.lease.requested.lock().remove(&session);
        }
        if matches!(done, Ok(Ok(()))) { Reply::Done } else { Reply::Refused }
    }

    /// The safe answer to a request that took too long.
    fn late_reply(&self, request: &Request) -> Reply {
        match request {
            Request::Acquire { .. } | Request::Release { .. } => Reply::Refused,
            Request::Renew { session } => self.end_holding(session),
            _ => Reply::Unavailable("no answer in time".to_owned()),
        }
    }
}
