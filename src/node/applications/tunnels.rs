//! Carries a client's connection through the mesh, to the machine that runs the application.
//!
//! The first frame names the application and the epoch. An empty frame answers that the instance has accepted the
//! connection. From then on, the bytes are those of the client and the application.

use std::time::Duration;

use bytes::Bytes;
use tokio::io::copy_bidirectional;
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::guards::Guards;
use super::leader::Leader;
use super::messages::unavailable;
use crate::api::ByteStream;
use crate::core::applications::ApplicationError;
use crate::mesh::{Connection, Purpose};

const OPEN_TIMEOUT: Duration = Duration::from_secs(5);

/// The last answers of an instance that has ended may still be on their way.
const LINGER_TIME: Duration = Duration::from_secs(1);

/// Connects to the instance of this epoch.
pub async fn open(
    leader: &Leader,
    name: &str,
    epoch: u64,
) -> Result<Box<dyn ByteStream>, ApplicationError> {
    let holder = leader.applications().holder_in(name, epoch);
    let holder = holder.ok_or_else(|| unavailable("that epoch is not the present one"))?;
    let open = async {
        let connected = leader.membership.mesh.connect(holder, Purpose::Application).await;
        let mut connection = connected.map_err(|error| unavailable(&error))?;
        let request = postcard::to_allocvec(&(name, epoch)).map_err(|error| unavailable(&error))?;
        connection.sender.send(request.into()).await.map_err(|error| unavailable(&error))?;
        match connection.receiver.recv().await {
            Ok(Some(_)) => Ok(Box::new(connection.into_stream()) as Box<dyn ByteStream>),
            _ => Err(unavailable("the instance does not accept connections")),
        }
    };
    timeout(OPEN_TIMEOUT, open)
        .await
        .map_err(|_| unavailable("its machine did not answer in time"))?
}

/// Serves a tunnel that another node has opened. Rule 60: it leads only to the instance on this machine, never to
/// another forwarder, and it ends with the epoch.
pub async fn serve(leader: &Leader, guards: &Guards, mut connection: Connection) -> Option<()> {
    let accept = async {
        let request = connection.receiver.recv().await.ok()??;
        let (name, epoch): (String, u64) = postcard::from_bytes(&request).ok()?;
        let instance = TcpStream::connect(guards.address_of(&name, epoch)?).await.ok()?;
        instance.set_nodelay(true).ok()?;
        connection.sender.send(Bytes::new()).await.ok()?;
        Some((name, epoch, instance))
    };
    let (name, epoch, mut instance) = timeout(OPEN_TIMEOUT, accept).await.ok()??;
    let mut client = connection.into_stream();
    let epoch_ends = async {
        leader.until(|all| all.holder_in(&name, epoch).is_none()).await;
        tokio::time::sleep(LINGER_TIME).await;
    };
    tokio::select! {
        copied = copy_bidirectional(&mut client, &mut instance) => copied.ok().map(drop),
        () = epoch_ends => None,
    }
}
