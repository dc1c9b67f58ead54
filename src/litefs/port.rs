//! `litefs.port`, on which scripts and `litefs run` expect LiteFS's HTTP API.
//!
//! That API has no authentication, so LiteFS listens on a private socket. The daemon has the port, and passes on the
//! connections of those users who may write to the mount (Rule 184).

use std::io;
use std::net::Ipv4Addr;
use std::time::Duration;

use tokio::io::{AsyncWriteExt, copy, copy_bidirectional, sink};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::access::Access;
use super::sockets::Socket;
use litefs_py_base::local_user::LocalUser;

/// The delay after a connection could not be accepted.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// How long a refused client may take to read the answer. Closing before that would reset the connection.
const REFUSAL_TIMEOUT: Duration = Duration::from_secs(1);

const REFUSAL: &str = "HTTP/1.1 403 Forbidden\r\nConnection: close\r\n\r\n\
                       this port answers only users who may write to the mount; see mount.owner, group and mode\n";

pub async fn open(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await
}

/// Serves until the future is dropped. It looks up one user at a time, so that a flood occupies only one thread.
pub async fn serve(listener: TcpListener, access: Access, litefs: Socket) {
    loop {
        match listener.accept().await {
            Ok((client, _)) if user_of(&client).await.is_some_and(|it| access.opens_port(&it)) => {
                tokio::spawn(pass_on(client, litefs.clone()));
            }
            Ok((client, _)) => drop(tokio::spawn(timeout(REFUSAL_TIMEOUT, refuse(client)))),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on litefs.port");
                sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn user_of(client: &TcpStream) -> Option<LocalUser> {
    let (from, to) = (client.peer_addr().ok()?, client.local_addr().ok()?);
    tokio::task::spawn_blocking(move || LocalUser::of_connection(from, to)).await.ok()?
}

async fn pass_on(mut client: TcpStream, litefs: Socket) -> io::Result<()> {
    client.set_nodelay(true)?;
    copy_bidirectional(&mut client, &mut litefs.connect().await?).await.map(drop)
}

async fn refuse(mut client: TcpStream) -> io::Result<()> {
    client.write_all(REFUSAL.as_bytes()).await?;
    client.shutdown().await?;
    copy(&mut client, &mut sink()).await.map(drop)
}
