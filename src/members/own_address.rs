//! Tells the cluster when the configuration gives this node a new address. The *roster* is this node's copy of the Raft
//! log's list of members, and has no `index` while it only comes from the configuration.

use super::endpoints::NewAddressCall;
use super::membership::{MembershipManager, unavailable};
use litefs_py_base::durable;
use litefs_py_base::members::{MemberRefusal, MemberRequest};
use litefs_py_mesh::Call;
use litefs_py_store::off_worker;
use std::time::Duration;

/// How long the leader may take to change this node's address in the log.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long another node may take to note this node's new address (`NewAddressCall`).
const NEW_ADDRESS_TIMEOUT: Duration = Duration::from_secs(1);
/// The file in the data directory with the address that this node has announced.
const ANNOUNCED_FILE: &str = "address";

/// Tells the cluster this node's address, if its configuration has a new one. Returns `false` while the log does not
/// list this node, so that the caller tries again.
///
/// The address that was announced last is kept in a file. So an unchanged configuration does not undo a change that an
/// operator has made in the log since.
pub(super) async fn announce_address(manager: &MembershipManager) -> Result<bool, MemberRefusal> {
    let MembershipManager { own_id, config, mesh, roster, .. } = manager;
    let configured = config.members.iter().find(|member| member.id == config.node.id);
    let member_list = roster.current();
    let Some(configured) = configured else { return Ok(false) };
    let Some(listed) = member_list.members.get(own_id) else { return Ok(false) };
    if member_list.index.is_none() {
        return Ok(false);
    }
    let path = config.data_dir.join(ANNOUNCED_FILE);
    // `off_worker` runs blocking I/O without holding up the other tasks of this thread.
    if off_worker(|| std::fs::read_to_string(&path))
        .is_ok_and(|announced| announced.trim() == configured.address)
    {
        return Ok(true);
    }
    if listed.address != configured.address {
        // Changing the address in the log needs a majority, and there may be none until the others find this node. So
        // they are told directly first.
        let others = roster.others(*own_id).into_iter().filter(|id| manager.mesh.is_up(*id));
        let calls = others
            .map(|id| NewAddressCall::call(mesh, id, &configured.address, NEW_ADDRESS_TIMEOUT));
        futures::future::join_all(calls).await;
        let name = listed.name.clone();
        let address = configured.address.clone();
        manager.administer(MemberRequest::SetAddress { name, address }, ANNOUNCE_TIMEOUT).await?;
        tracing::info!(before = listed.address, now = configured.address, "this node has moved");
    }
    let written = off_worker(|| durable::write(&path, configured.address.as_bytes()));
    written.map_err(|error| unavailable(format!("cannot write {}: {error}", path.display())))?;
    Ok(true)
}
