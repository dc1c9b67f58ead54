//! The server that stands in for Consul. It listens on 127.0.0.1, for the LiteFS of this node
//! only.
//!
//! LiteFS's requests have no time limit of their own. A request that hangs would leave a primary
//! writable for ever. So every request is answered within [`timing::answer`], whatever the Raft
//! group does, with the safe answer if there is no better one (bounded-answer, one-primary): a
//! lease is granted only if that is certain, and a session that was not confirmed for too long has
//! ended.
//!
//! The server generates a new token at each start, which only LiteFS's configuration file has
//! (authenticated-access).

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request as HttpRequest, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{Reply, Request, primary, routes};
use crate::node::Litefs;
use crate::timing;
use litefs_py_base::clock::unix_ms;
use litefs_py_base::hex;
use litefs_py_logic::cluster::{End, Holder, LeaseChange};

/// How long the head of a request may take to arrive.
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// The most connections that may be open at a time.
const CONNECTIONS_MAX: usize = 64;
/// The delay after a connection could not be accepted.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// The open port and its token.
pub struct ConsulServer {
    listener: TcpListener,
    token: String,
}

impl ConsulServer {
    /// Opens a free port on 127.0.0.1.
    pub async fn open() -> std::io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        Ok(Self { listener, token: hex(&rand::random::<[u8; 16]>()) })
    }

    /// The URL for LiteFS's configuration, with the token.
    pub fn url(&self) -> std::io::Result<String> {
        let port = self.listener.local_addr()?.port();
        Ok(format!("http://litefs:{}@127.0.0.1:{port}", self.token))
    }

    /// Answers requests until the future is dropped.
    pub async fn serve(self, litefs: Arc<Litefs>) {
        let router = routes().layer(from_fn_with_state((litefs, self.token), respond));
        // `axum::serve` would limit neither the connections nor their time, and any local user can open some.
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            let stream = match self.listener.accept().await {
                Ok((stream, _)) if connections.len() < CONNECTIONS_MAX => stream,
                Ok(_) => continue,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection from LiteFS");
                    sleep(RETRY_DELAY).await;
                    continue;
                }
            };
            let service = TowerToHyperService::new(router.clone());
            connections.spawn(async move {
                let served = hyper::server::conn::http1::Builder::new()
                    .timer(TokioTimer::new())
                    .header_read_timeout(HEAD_TIMEOUT)
                    .serve_connection(TokioIo::new(stream), service)
                    .await;
                if let Err(error) = served {
                    tracing::debug!(%error, "a connection from LiteFS ended");
                }
            });
        }
    }
}

async fn respond(
    State((litefs, token)): State<(Arc<Litefs>, String)>,
    request: HttpRequest,
    parse: Next,
) -> Response {
    if request.headers().get("X-Consul-Token").is_none_or(|given| *given != token) {
        return Reply::Forbidden.into_response();
    }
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
        match self.tunnels.port(holder.node).await {
            Ok(port) => Reply::Value(Some(primary(&self.name_of(holder.node), port))),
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
        let may_write = self.has_engine() && !self.is_retiring();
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
