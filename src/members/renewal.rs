//! Keeps this node's certificate and its trusted CAs in line with the cluster's CA, the `authority` in the replicated
//! state.

use super::caretaker::POLL_INTERVAL;
use super::endpoints::RenewCall;
use super::membership::{MembershipManager, unavailable};
use litefs_py_base::members::MemberRefusal;
use litefs_py_mesh::{Call, Identity, new_key_and_request};
use litefs_py_supervision::Job;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How often the certificate is checked, and how long the leader may take to sign a new one.
const CERTIFICATE_INTERVAL: Duration = Duration::from_secs(5);

/// Renews this node's certificate whenever that is due, until the node stops.
pub async fn keep_certificate(manager: Arc<MembershipManager>) {
    let renew = || async {
        update_trusted_cas(&manager);
        // An expired certificate is replaced by an interim one first, so that the node can reach the leader.
        manager.update_interim_certificate();
        renew_certificate_if_due(&manager).await
    };
    sleep(POLL_INTERVAL).await;
    Job::new("renewing the certificate", CERTIFICATE_INTERVAL).repeat(renew).await;
}

/// Trusts the CAs that the log lists.
pub(super) fn update_trusted_cas(manager: &MembershipManager) {
    let state = manager.raft.state();
    let Some(authority) = state.registry().authority() else { return };
    let trusted = authority.trusted_pem();
    if trusted == manager.certificates.ca_pem() {
        return;
    }
    match manager.certificates.trust(&manager.mesh, &trusted) {
        Ok(()) => tracing::info!("the trusted CAs changed"),
        // The old CA signed this node's certificate, which has to be renewed first.
        Err(error) => tracing::debug!(%error, "the trusted CAs cannot change yet"),
    }
}

/// Renews the certificate if it expires soon, or is not from the CA that signs now. Without a CA in the log, the
/// certificates come from elsewhere, and nothing is done.
async fn renew_certificate_if_due(manager: &MembershipManager) -> Result<(), MemberRefusal> {
    let state = manager.raft.state();
    let Some(authority) = state.registry().authority() else { return Ok(()) };
    if manager.certificates.is_due(&authority.signs.certificate_pem) {
        replace_certificate(manager).await?;
        tracing::info!("this node's certificate was renewed");
    }
    Ok(())
}

/// Creates a new key, asks the leader to sign a certificate for it, and begins to use both.
async fn replace_certificate(manager: &MembershipManager) -> Result<(), MemberRefusal> {
    let (key_pem, request) = new_key_and_request().map_err(unavailable)?;
    let leader = manager.leader()?;
    let chain_pem = if leader == manager.own_id {
        manager.renew(manager.own_id, &request)?
    } else {
        let answer = RenewCall::call(&manager.mesh, leader, &request, CERTIFICATE_INTERVAL);
        answer.await.map_err(unavailable)?
    };
    let identity = Identity { chain_pem, key_pem };
    manager.certificates.install_identity(&manager.mesh, identity).map_err(unavailable)
}

/// Gives the cluster its CA's key, if the configuration has it and the cluster does not.
pub(super) async fn adopt_configured_ca(manager: &MembershipManager) {
    let held = manager.raft.state().registry().authority().is_some();
    if held || manager.certificates.configured_ca().is_none() {
        return;
    }
    if let Err(error) = manager.ensure_authority().await {
        tracing::debug!(%error, "the cluster does not hold its CA's key yet");
    }
}
