//! Dispatches what other nodes send over the *mesh*, the TLS connections between the nodes.
//!
//! A remote call is identified by a one-byte method number. The module that makes a call declares it with the macro
//! `calls!`, which defines its number and the encoding of its request and its answer. [`Calls`] passes the numbers of
//! the write path, of LiteFS, of the membership and of Raft to their crates, and [`answer`] handles those of the node's
//! own [`Services`]. [`handlers`] adds the handlers for byte streams and for nodes that want to join.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;

use super::applications::{APPLICATIONS_METHOD, LogCall, OperateCall, RestartCall};
use super::backup::BACKUP_METHOD;
use super::cluster_settings::SettingsCall;
use super::events::EventsCall;
use super::health::{HealthCall, NodeInfoCall, PositionsCall, ReportCall, own_report};
use super::incidents::{IncidentsCall, NotifyTestCall};
use super::parts::Parts;
use super::scrub::{CheckCall, PageCall};
use super::services::Services;
use super::upgrade::LegacyMetadataCall;
use litefs_py_base::NodeId;
use litefs_py_commit::{Service, WRITE_METHOD};
use litefs_py_litefs::{LITEFS_METHOD, Litefs};
use litefs_py_members::MembershipManager;
use litefs_py_mesh::{
    Call, HandlerError, Handlers, JoinAnswer, JoinHandler, JoinRequest, NoStreams, RpcHandler,
    unknown_method,
};
use litefs_py_raft::RaftHandlers;

/// The numbers of the calls that [`answer`] answers.
const METHODS: [u8; 16] = [
    CheckCall::NUMBER,
    PageCall::NUMBER,
    BACKUP_METHOD,
    EventsCall::NUMBER,
    ReportCall::NUMBER,
    NodeInfoCall::NUMBER,
    APPLICATIONS_METHOD,
    OperateCall::NUMBER,
    SettingsCall::NUMBER,
    LegacyMetadataCall::NUMBER,
    LogCall::NUMBER,
    RestartCall::NUMBER,
    IncidentsCall::NUMBER,
    NotifyTestCall::NUMBER,
    HealthCall::NUMBER,
    PositionsCall::NUMBER,
];

/// The handler of all remote calls.
struct Calls {
    /// The supervisor of LiteFS, with `engine: litefs`.
    litefs: Option<Arc<Litefs>>,
    raft: RaftHandlers,
    /// Answers the calls of the write path, such as forwarded transactions and requests for write locks.
    writes: Service,
    membership: Arc<MembershipManager>,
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
            WRITE_METHOD => Box::pin(async move { self.writes.call(from, &request).await }),
            LITEFS_METHOD => {
                if let Some(litefs) = &self.litefs {
                    return litefs.call(from, method, request);
                }
                // The text begins like the answer of a release that does not know the method, so that callers treat both alike.
                let why = format!("{}: the engine is embedded", unknown_method(method));
                Box::pin(std::future::ready(Err(HandlerError::failed(why))))
            }
            _ if MembershipManager::METHODS.contains(&method) => {
                Box::pin(async move { self.membership.answer(from, method, &request).await })
            }
            _ if METHODS.contains(&method) => {
                Box::pin(async move { answer(&self.services, from, method, &request).await })
            }
            _ => self.raft.call(from, method, request),
        }
    }
}

/// Decodes a call to one of the node's services, runs it, and encodes the answer. A call arrives here only if its number
/// is in [`METHODS`].
async fn answer(
    services: &Services,
    from: NodeId,
    method: u8,
    request: &[u8],
) -> Result<Bytes, HandlerError> {
    let own_health = &services.exchange.own;
    match method {
        CheckCall::NUMBER => {
            let (name, timeout_ms) = CheckCall::read_request(request)?;
            let copy = services.scrubber.check_copy(name, Duration::from_millis(timeout_ms));
            CheckCall::write_answer(&copy.await)
        }
        PageCall::NUMBER => {
            let wanted = PageCall::read_request(request)?;
            PageCall::write_answer(&services.scrubber.read_page(wanted).await?)
        }
        BACKUP_METHOD => services.backups.answer(request).await,
        EventsCall::NUMBER => {
            let id = u64::from_be_bytes(EventsCall::read_request(request)?);
            EventsCall::write_answer(&services.events.own_records_after(id))
        }
        SettingsCall::NUMBER => {
            let followed = services.settings.follow_log(SettingsCall::read_request(request)?).await;
            SettingsCall::write_answer(&followed.map_err(HandlerError::failed)?)
        }
        ReportCall::NUMBER => {
            ReportCall::write_answer(&own_report(own_health).await.map_err(HandlerError::failed)?)
        }
        NodeInfoCall::NUMBER => {
            // A node announces its restart, so that the leader keeps its write locks for its next daemon.
            let theirs = NodeInfoCall::read_request(request)?;
            services.exchange.update_lock_grace_period(from, &theirs);
            NodeInfoCall::write_answer(&own_health.node_info_message())
        }
        APPLICATIONS_METHOD => services.applications.answer(request).await,
        OperateCall::NUMBER => {
            let request = OperateCall::read_request(request)?;
            OperateCall::write_answer(&services.applications.operate_as_leader(&request).await)
        }
        LegacyMetadataCall::NUMBER => {
            let files = services.upgrade.own_metadata().await;
            LegacyMetadataCall::write_answer(&files.map_err(HandlerError::failed)?)
        }
        LogCall::NUMBER => LogCall::write_answer(&LogCall::read_request(request)?.answer().await),
        RestartCall::NUMBER => {
            let request = RestartCall::read_request(request)?;
            RestartCall::write_answer(&services.applications.restart_here(&request).await)
        }
        IncidentsCall::NUMBER => {
            services.incidents.merge(IncidentsCall::read_request(request)?);
            IncidentsCall::write_answer(&())
        }
        NotifyTestCall::NUMBER => {
            NotifyTestCall::write_answer(&services.incidents.notifier.test().await)
        }
        HealthCall::NUMBER => {
            HealthCall::write_answer(&own_health.answer(HealthCall::read_request(request)?).await)
        }
        PositionsCall::NUMBER => {
            PositionsCall::write_answer(&services.exchange.comparison.positions())
        }
        _ => Err(HandlerError::UnknownMethod(method)),
    }
}

/// Answers nodes that want to join.
struct Joins(Arc<MembershipManager>);

impl JoinHandler for Joins {
    fn join(&self, request: JoinRequest) -> BoxFuture<'_, JoinAnswer> {
        Box::pin(self.0.join(request))
    }
}

/// Collects the handlers for each kind of connection, with which the mesh begins to listen.
pub fn handlers(parts: &Parts, writes: Service, services: Services) -> Handlers {
    let raft = parts.context.raft.handlers();
    let litefs = parts.litefs.clone();
    let membership = Arc::clone(&parts.context.membership);
    Handlers {
        raft: raft.raft(),
        // Byte streams: Raft's large transfers, LiteFS's replication, the connections that are forwarded to an
        // application, and the content of large files.
        bulk: raft.bulk(),
        litefs: litefs
            .as_ref()
            .map_or_else(|| Arc::new(NoStreams) as _, |litefs| litefs.tunnel_handler()),
        application: Arc::clone(&services.applications) as _,
        blocks: parts.context.blocks.handler(),
        joins: Arc::new(Joins(Arc::clone(&membership))),
        rpc: Arc::new(Calls { litefs, raft, writes, membership, services }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The test of Raft's own calls pins them to numbers below 64.
    #[test]
    fn no_two_handlers_share_a_number() {
        let mut all =
            [&METHODS[..], &MembershipManager::METHODS, &[WRITE_METHOD, LITEFS_METHOD]].concat();
        all.sort_unstable();
        assert!(all[0] >= 64 && all.is_sorted_by(|one, next| one < next), "{all:?}");
    }

    #[test]
    fn the_wire_format_is_unchanged() {
        CheckCall::assert_wire(66, b"\x04a.db\xf4\x03", br#"{"state":"missing"}"#);
        PageCall::assert_wire(72, br#"{"name":"a.db","incarnation":3,"pgno":2}"#, &[0, 255, 7]);
        EventsCall::assert_wire(83, &[0, 0, 0, 0, 0, 0, 1, 2], &[1, 5, 6, 0]);
        ReportCall::assert_wire(85, b"", REPORT.as_bytes());
        let standing = br#"{"standing":null,"settings":{}}"#;
        NodeInfoCall::assert_wire(86, standing, standing);
        let files = concat!(
            r#"{"approvals":{"web":{"revision":2,"definition":"ab"}},"#,
            r#""claims":{"known":[{"term":1,"random":2}],"abandoned":[],"forked":[],"inherited":null},"#,
            r#""cursors":{"url":{"term":2,"id":9}},"settings":{"a":{"value":1,"version":[5,2]}}}"#,
        );
        LegacyMetadataCall::assert_wire(102, b"null", files.as_bytes());
        let log = br#"{"Ok":{"lines":[{"time_ms":1,"text":"up"}],"cursor":"c","is_kept":true}}"#;
        LogCall::assert_wire(91, br#"{"name":"web","request":{"after":null,"lines":5}}"#, log);
        let restart = br#"{"name":"web","epoch":7,"time":{"secs":1,"nanos":0}}"#;
        RestartCall::assert_wire(110, restart, br#"{"Ok":null}"#);
        let unchanged = concat!(
            r#"{"health":null,"stamp":7,"held_ms":4000,"sync_ms":1,"unix_ms":2,"witness_unix_ms":null,"#,
            r#""data":{"entry":{"term":2,"index":9},"digest":5}}"#,
        );
        HealthCall::assert_wire(92, br#"{"Change":7}"#, unchanged.as_bytes());
        let incidents = concat!(
            r#"[{"incident":{"kind":"member_lost","subject":"b","level":"at_risk","text":"t","next_step":"n","#,
            r#""since_ms":1,"until_ms":null,"seen_by":"a"},"described_ms":0,"told":{"0f":{"begun":"at_risk"}}}]"#,
        );
        IncidentsCall::assert_wire(120, incidents.as_bytes(), b"null");
        NotifyTestCall::assert_wire(
            121,
            b"null",
            br#"[{"node":"a","receiver":"r","failure":null}]"#,
        );
        PositionsCall::assert_wire(93, b"", b"\x09\x01\x04a.db\x03\x02\x07\x80\x20\x01\x08");
    }

    const REPORT: &str = concat!(
        r#"{"status":{"cluster":"c","id":1,"name":"a","version":"0.5.0","cluster_version":4,"unfinished_upgrade":[],"uptime_seconds":5,"role":"primary","#,
        r#""raft_role":"leader","term":2,"leader":"a","quorum":{"ok":true,"age_ms":1},"applied_index":9,"#,
        r#""committed_index":9,"lag_ms":0,"serving":true,"not_ready":[],"stuck":null,"members":[],"#,
        r#""indeterminate":[],"snapshots":[],"work":[],"backups":[],"unpublished_files":[],"unpublished_age_ms":0,"#,
        r#""blocks":{"format":2,"bytes":0,"missing_bytes":0,"lost_bytes":0,"unreachable_bytes":0,"#,
        r#""unreadable_files":[],"under_replicated_bytes":0,"missing_bytes_by_member":{}},"webhooks":[],"config_differences":[],"data_differences":[],"catch_up_failures":[],"#,
        r#""applications":[],"drained":[],"witness":null,"safety":{"level":"safe","problems":[]}},"#,
        r#""disk_bytes":8,"disk_free_bytes":4,"certificates_expire_seconds":{"ca":7},"locked":[],"diverged":[]}"#,
    );
}
