//! A node's client for its witness, the third machine that lends its Raft vote to one of two nodes.
//!
//! A request reads the witness's record, which names the holder of the vote, and may *swap* it (compare-and-swap). The
//! TLS connection stays open between requests, so that borrowing the vote takes one round trip. The operator's token
//! authenticates both sides: it pins the witness's certificate, and has the secret that each request must contain.

use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::messages::{AuthenticatedQuestion, Reply, encode};
use crate::{Answer, Question, Token, TokenError};
use litefs_py_base::engine::BoxedFuture;
use litefs_py_mesh::{Connection, connect_pinned};

/// Why a node cannot use its witness. After an error, a requested swap may have happened, or may still happen.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum WitnessError {
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("cannot reach the witness at {address}: {why}")]
    Unreachable { address: String, why: String },
    #[error(
        "the program at {0} does not have the key of the token: it is another witness, or its data directory was \
         emptied; add it with the token that it prints now"
    )]
    OtherKey(String),
    #[error("the witness at {0} refuses the token's secret; copy the token again")]
    WrongSecret(String),
    #[error(
        "the witness belongs to another cluster, named {0}; start one for this cluster, or empty its data directory if that \
         cluster no longer uses it"
    )]
    OtherCluster(String),
    #[error("the witness cannot write to its data directory: {0}")]
    Disk(String),
    #[error("the witness runs a release before 0.4.0, which cannot serve this one; upgrade it")]
    TooOld,
}

/// The time limit of a request. It is enough to connect across an ocean, and for a sync on an SD card.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(4);

/// A witness as a node sees it. [`Client`] reaches a real one, and tests have implementations of their own.
pub trait Witness: Send + Sync {
    /// Sends one request, and waits for the answer.
    fn ask(&self, question: Question) -> BoxedFuture<'_, Result<Answer, WitnessError>>;
}

/// The connection to one witness, which is opened when it is needed.
pub struct Client {
    address: String,
    /// The parsed token. If it is invalid, each request fails with that error.
    token: Result<Token, TokenError>,
    /// The idle connection. A request takes it, and puts it back only after the reply.
    connection: Mutex<Option<Connection>>,
}

impl Client {
    pub fn new(address: &str, token: &str) -> Self {
        Self { address: address.to_owned(), token: token.parse(), connection: Mutex::default() }
    }

    /// Frees the witness from the cluster that has registered it under `id`, by emptying its record. The witness then
    /// lends nothing, and any cluster may add it. This does nothing if the record belongs to another cluster.
    pub async fn release(&self, id: u64) -> Result<(), WitnessError> {
        let mut answer = self.ask(Question::default()).await?;
        // The swap fails if the record has changed since it was read, so repeat it until the owner is gone.
        while answer.record.owner.as_ref().is_some_and(|owner| owner.id == id) {
            let swap = Some(answer.record.emptied());
            answer = self.ask(Question { swap, ..Question::default() }).await?;
            if let Some(why) = answer.fault.take()
                && !answer.is_swapped
            {
                return Err(WitnessError::Disk(why));
            }
        }
        Ok(())
    }

    fn unreachable(&self, why: &dyn std::fmt::Display) -> WitnessError {
        WitnessError::Unreachable { address: self.address.clone(), why: why.to_string() }
    }

    /// Sends the question over the idle connection, or over a new one if there is none or it fails.
    async fn request(&self, question: Question) -> Result<Answer, WitnessError> {
        let token = self.token.clone()?;
        let request = AuthenticatedQuestion { secret: token.secret, question };
        let idle = self.connection.lock().take();
        // The idle connection is dead if the witness was restarted, so any failure leads to a new connection. Sending a
        // swap twice is harmless, because it succeeds only once.
        if let Some(connection) = idle
            && let Ok(Reply::Answer(answer)) = self.exchange(connection, &request).await
        {
            return Ok(answer);
        }
        let failed = |error: io::Error| self.unreachable(&error);
        let stream = TcpStream::connect(&self.address).await.map_err(failed)?;
        let connection = connect_pinned(stream, token.certificate_sha256)
            .await
            .map_err(|error| self.unreachable(&format!("no witness answers there ({error})")))?;
        // `None` means that the server's certificate is not the one that the token pins.
        let connection = connection.ok_or_else(|| WitnessError::OtherKey(self.address.clone()))?;
        match self.exchange(connection, &request).await.map_err(failed)? {
            Reply::Answer(answer) => Ok(answer),
            Reply::WrongSecret => Err(WitnessError::WrongSecret(self.address.clone())),
        }
    }

    /// Sends a request and reads its reply. On success, keeps the connection for the next request.
    async fn exchange(
        &self,
        mut connection: Connection,
        request: &AuthenticatedQuestion,
    ) -> io::Result<Reply> {
        connection.sender.send(encode(request).into()).await.map_err(io::Error::other)?;
        let frame = connection.receiver.recv().await.map_err(io::Error::other)?;
        let reply = serde_json::from_slice(&frame.ok_or(io::ErrorKind::UnexpectedEof)?)?;
        *self.connection.lock() = Some(connection);
        Ok(reply)
    }
}

impl Witness for Client {
    fn ask(&self, question: Question) -> BoxedFuture<'_, Result<Answer, WitnessError>> {
        Box::pin(async move {
            let answer = timeout(ANSWER_TIMEOUT, self.request(question)).await;
            answer.map_err(|_| self.unreachable(&format!("no answer within {ANSWER_TIMEOUT:?}")))?
        })
    }
}
