//! Carries the connection of `litefs-py app exec` to the machine on which an application runs.
//!
//! There, the *watchdog*, a process that supervises the running instance, listens on a Unix socket and runs the
//! command. The request names the instance by its *epoch*, the number of the grant that lets that machine run the
//! application.
//!
//! # Rules
//!
//! - **Only root runs commands.** A node opens such a connection only for a ticket in its data directory, which
//!   `ApplicationService` checks, or for another node. Only an application that was added with `litefs-py app add` has
//!   the socket, so no other one takes commands. Without it, whoever has the API's token runs code as root.

use std::path::PathBuf;
use std::time::Duration;

use tokio::io::copy_bidirectional;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::coordinator::Coordinator;
use super::log_file::DEV_APPLICATIONS_VARIABLE;
use super::messages::unavailable;
use litefs_py_api::ByteStream;
use litefs_py_base::ShortPath;
use litefs_py_base::applications::{ApplicationError, EXEC_SOCKET, INSTALLATIONS_DIRECTORY};
use litefs_py_mesh::{Connection, Purpose};

/// The prefix of the first frame, which distinguishes this connection from a client's tunnel. The first frame of a
/// tunnel begins with the length of a name, which is never 0.
pub const MARK: &[u8] = &[0];

const OPEN_TIMEOUT: Duration = Duration::from_secs(10);

type Result<T> = std::result::Result<T, ApplicationError>;

/// Connects to the watchdog on this machine, if this node still has the grant of `epoch`.
async fn open_here(coordinator: &Coordinator, name: &str, epoch: u64) -> Result<UnixStream> {
    let me = coordinator.context.peers.own_id();
    if coordinator.applications().node_of_epoch(name, epoch) != Some(me) {
        return Err(unavailable(&format!("{name} has just moved; try again")));
    }
    let root = std::env::var_os(DEV_APPLICATIONS_VARIABLE);
    let root = root.map_or_else(|| INSTALLATIONS_DIRECTORY.into(), PathBuf::from);
    let path = root.join(name).join(EXEC_SOCKET);
    let connected =
        async { UnixStream::connect(ShortPath::for_socket(&path)?.as_path()).await }.await;
    connected.map_err(|error| {
        ApplicationError::Refused(format!(
            "{name} takes no commands on {} ({error}); if its guard is from before an upgrade, restart that",
            coordinator.context.peers.name_of(me)
        ))
    })
}

/// Connects to the watchdog of the instance of `epoch`, on whichever machine that runs.
pub async fn open(
    coordinator: &Coordinator,
    name: &str,
    epoch: u64,
) -> Result<Box<dyn ByteStream>> {
    let holder = coordinator.applications().node_of_epoch(name, epoch);
    let Some(holder) = holder.filter(|holder| *holder != coordinator.context.peers.own_id()) else {
        return Ok(Box::new(open_here(coordinator, name, epoch).await?));
    };
    let ask = async {
        let mut connection =
            coordinator.context.peers.connect(holder, Purpose::Application).await.ok()?;
        let request = [MARK, &serde_json::to_vec(&(name, epoch)).ok()?].concat();
        connection.sender.send(request.into()).await.ok()?;
        let answer = connection.receiver.recv().await.ok()??;
        Some((serde_json::from_slice::<Result<()>>(&answer).ok()?, connection))
    };
    let Ok(Some((answer, connection))) = timeout(OPEN_TIMEOUT, ask).await else {
        let machine = coordinator.context.peers.name_of(holder);
        return Err(unavailable(&format!("{machine} does not answer; try again")));
    };
    answer?;
    Ok(Box::new(connection.into_stream()))
}

/// Serves another node's [`open`], until the connection ends. `request` is the first frame without [`MARK`]. Returns
/// `None` after any failure.
pub async fn serve(
    coordinator: &Coordinator,
    request: &[u8],
    mut connection: Connection,
) -> Option<()> {
    let (name, epoch): (String, u64) = serde_json::from_slice(request).ok()?;
    let opened = open_here(coordinator, &name, epoch).await;
    let answer = serde_json::to_vec(&opened.as_ref().map(drop)).ok()?;
    connection.sender.send(answer.into()).await.ok()?;
    copy_bidirectional(&mut connection.into_stream(), &mut opened.ok()?).await.ok().map(drop)
}
