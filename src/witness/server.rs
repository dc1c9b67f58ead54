//! The TLS server of a witness, the small third machine that lends its Raft vote to one of two nodes.
//!
//! Each node keeps one connection open, and sends requests one at a time. Every request must contain the witness's
//! secret, and the [`Store`] answers it.
//!
//! The port may face the internet. So a *stranger*, a connection that has not sent the secret yet, gets little time, and
//! only a few strangers are served at once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};

use crate::Store;
use crate::client::ANSWER_TIMEOUT;
use crate::messages::{AuthenticatedQuestion, Reply, encode};
use litefs_py_mesh::{Connection, PinnedServer, secret_sha256};

/// When more connections than this have yet to show the secret, the oldest one is closed.
const STRANGERS_MAX: usize = 32;
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A node's connection is closed after this long without a request. A running node asks every few seconds.
const IDLE_TIMEOUT: Duration = Duration::from_mins(1);
/// The pause after a failed accept.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// What the tasks of all connections share.
#[derive(Clone)]
struct Server {
    store: Arc<Mutex<Store>>,
    tls: PinnedServer,
    /// The hash of the secret. Comparing hashes takes a time that says nothing about the secret itself.
    secret_sha256: [u8; 32],
}

/// Accepts connections and answers their requests, until the future is dropped.
pub async fn serve(listener: TcpListener, store: Store) {
    let server = Server::new(store);
    let mut strangers = JoinSet::new();
    let mut nodes = JoinSet::new();
    // The tasks of the strangers, oldest first.
    let mut arrivals: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                let Ok((stream, _)) = accepted else {
                    sleep(RETRY_DELAY).await;
                    continue;
                };
                arrivals.retain(|task| !task.is_finished());
                if arrivals.len() >= STRANGERS_MAX && let Some(oldest) = arrivals.pop_front() {
                    oldest.abort();
                }
                let admit = server.clone().admit(stream);
                arrivals.push_back(strangers.spawn(timeout(FIRST_REQUEST_TIMEOUT, admit)));
            }
            Some(admitted) = strangers.join_next() => {
                // The task was not aborted, has not timed out, and has received the secret.
                if let Ok(Ok(Some((connection, request)))) = admitted {
                    nodes.spawn(server.clone().answer(connection, request));
                }
            }
            Some(_) = nodes.join_next() => {}
        }
    }
}

impl Server {
    fn new(store: Store) -> Self {
        let tls = store.tls.clone();
        let secret_sha256 = secret_sha256(&store.token().secret);
        Self { store: Arc::new(Mutex::new(store)), tls, secret_sha256 }
    }

    /// Performs the TLS handshake and reads the first request. Returns `None` unless that request has the secret.
    async fn admit(self, stream: TcpStream) -> Option<(Connection, AuthenticatedQuestion)> {
        let mut connection = self.tls.accept(stream).await.ok()?;
        let request = self.receive(&mut connection).await?;
        Some((connection, request))
    }

    /// Reads the next request. Returns `None` if the connection has ended, or the request is malformed or lacks the
    /// secret.
    async fn receive(&self, connection: &mut Connection) -> Option<AuthenticatedQuestion> {
        let frame = connection.receiver.recv().await.ok()??;
        let request: AuthenticatedQuestion = serde_json::from_slice(&frame).ok()?;
        if secret_sha256(&request.secret) == self.secret_sha256 {
            return Some(request);
        }
        connection.sender.send(encode(&Reply::WrongSecret).into()).await.ok()?;
        None
    }

    /// Answers `request` and all later ones of an admitted connection. The result is always `None`, and only allows `?`.
    async fn answer(
        self,
        mut connection: Connection,
        mut request: AuthenticatedQuestion,
    ) -> Option<()> {
        loop {
            let process = request.question.caller.as_ref().map(|caller| caller.process);
            let mut store = self.lock_store().await?;
            let answer = tokio::task::spawn_blocking(move || store.answer(request.question));
            let reply = Reply::Answer(answer.await.ok()?);
            // Send the reply and wait for the next request. After an idle timeout, the function just returns: the
            // witness has no sign that the node's process has ended, and forgets it by its own timer.
            let next = async {
                connection.sender.send(encode(&reply).into()).await.ok()?;
                self.receive(&mut connection).await
            };
            let Some(next) = timeout(IDLE_TIMEOUT, next).await.ok()? else {
                // The connection has ended, usually with the node's process. Make the store forget that process, so
                // that the node's next one, after a restart, is not suspected of being a copy that runs beside it.
                self.lock_store().await?.hang_up(process?);
                return None;
            };
            request = next;
        }
    }

    /// Locks the store, or returns `None` once the client has given up. While the disk hangs, each retry of a node would
    /// otherwise keep a connection and a thread.
    async fn lock_store(&self) -> Option<OwnedMutexGuard<Store>> {
        timeout(ANSWER_TIMEOUT, Arc::clone(&self.store).lock_owned()).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Client, Question, Witness};

    #[tokio::test]
    async fn requests_do_not_pile_up_behind_a_disk_that_hangs() {
        let directory = tempfile::tempdir().unwrap();
        let server = Server::new(Store::open(directory.path()).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let hanging_write = server.store.lock().await;
        let address = listener.local_addr().unwrap().to_string();
        let client = Client::new(&address, &hanging_write.token().to_string());
        let served = async {
            let (stream, _) = listener.accept().await.unwrap();
            let (connection, request) = server.clone().admit(stream).await.unwrap();
            timeout(IDLE_TIMEOUT, server.clone().answer(connection, request)).await
        };
        let (ended, answer) = tokio::join!(served, client.ask(Question::default()));
        assert!(ended.is_ok(), "the request still waits");
        assert!(answer.is_err());
    }
}
