//! The control socket of `litefs-py dev`, the command that runs a whole cluster as child processes on one machine.
//!
//! `dev kill` and `dev restart` are separate processes, and ask the running `dev` over a Unix socket in the cluster's
//! directory. On each connection the client sends one [`Request`] and gets one [`Reply`], each as a line of JSON.
//! [`listen`] is the server, which passes each request to the main loop of `dev` (the supervisor), and [`send`] is the
//! client.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot};

use super::layout::Layout;
use crate::{Exit, Failure, file_failure};
use litefs_py_api::bind_socket;
use litefs_py_base::ShortPath;

/// The longest line, in bytes.
const LINE_BYTES_MAX: u64 = 64 << 10;

/// How long a request may take to arrive.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a node may take to stop, start and catch up.
const ANSWER_TIMEOUT: Duration = Duration::from_mins(3);

/// What a client asks for. Each variant has the name of a node, or `witness`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Request {
    Restart(String),
    Kill(String),
}

/// The answer to a request: the id of the process that was started or killed, or the reason for a failure.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Reply {
    Pid(u32),
    Error(String),
}

/// Why a request on the socket failed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("no request arrived")]
    Timeout,
    #[error(transparent)]
    Read(#[from] std::io::Error),
    #[error(transparent)]
    Malformed(#[from] serde_json::Error),
    #[error("litefs-py dev is stopping")]
    Stopping,
    #[error("{}", .0.message)]
    Failed(Failure),
}

/// A request on its way to the supervisor, with the channel for the process id that answers it.
pub struct PendingRequest {
    pub request: Request,
    pub reply: oneshot::Sender<Result<u32, Failure>>,
}

/// Listens on the socket, and passes requests to the returned receiver until that is dropped.
pub fn listen(layout: &Layout) -> Result<mpsc::Receiver<PendingRequest>, Failure> {
    let path = layout.control_socket();
    let listener = bind_socket(&path, None)
        .and_then(UnixListener::from_std)
        .map_err(|error| file_failure("listen on", &path, &error))?;
    let (requests, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                () = requests.closed() => return,
                accepted = listener.accept() => {
                    if let Ok((stream, _)) = accepted {
                        tokio::spawn(serve(stream, requests.clone()));
                    } else {
                        // An error such as a lack of descriptors would repeat at once.
                        tokio::time::sleep(Duration::from_millis(50)).await;
                    }
                }
            }
        }
    });
    Ok(receiver)
}

/// Handles one connection, and writes its reply.
async fn serve(mut stream: UnixStream, requests: mpsc::Sender<PendingRequest>) {
    let reply = match answer(&mut stream, requests).await {
        Ok(pid) => Reply::Pid(pid),
        Err(error) => Reply::Error(error.to_string()),
    };
    if let Ok(line) = serde_json::to_string(&reply) {
        // The client may have disconnected.
        let _ = stream.write_all((line + "\n").as_bytes()).await;
    }
}

/// Reads a request, passes it to the supervisor, and waits for the result.
async fn answer(
    stream: &mut UnixStream,
    requests: mpsc::Sender<PendingRequest>,
) -> Result<u32, RequestError> {
    let line = tokio::time::timeout(REQUEST_TIMEOUT, read_line(stream))
        .await
        .map_err(|_| RequestError::Timeout)??;
    let request: Request = serde_json::from_str(&line)?;
    let (reply, done) = oneshot::channel();
    requests.send(PendingRequest { request, reply }).await.map_err(|_| RequestError::Stopping)?;
    done.await.map_err(|_| RequestError::Stopping)?.map_err(RequestError::Failed)
}

async fn read_line(stream: &mut UnixStream) -> std::io::Result<String> {
    let mut line = String::new();
    BufReader::new(stream.take(LINE_BYTES_MAX)).read_line(&mut line).await?;
    Ok(line)
}

/// Sends a request to the running `dev`, and returns the id of the process that it has started or killed.
pub async fn send(layout: &Layout, request: &Request) -> Result<u32, Failure> {
    let path = layout.control_socket();
    let failed = |error: &dyn std::fmt::Display| {
        let why = format!("no litefs-py dev runs in {}: {error}", layout.dir().display());
        Failure::new(Exit::Unavailable, why)
    };
    // The path of a Unix socket has a length limit, which the directory's path may exceed. `ShortPath` is a short alias.
    let short = ShortPath::for_socket(&path).map_err(|error| failed(&error))?;
    let mut stream = UnixStream::connect(short.as_path()).await.map_err(|error| failed(&error))?;
    let exchange = async {
        let request = serde_json::to_string(request)?;
        stream.write_all((request + "\n").as_bytes()).await?;
        read_line(&mut stream).await
    };
    let line = tokio::time::timeout(ANSWER_TIMEOUT, exchange)
        .await
        .map_err(|_| {
            Failure::new(
                Exit::TryAgain,
                format!("litefs-py dev has not answered within {ANSWER_TIMEOUT:?}"),
            )
        })?
        .map_err(|error| failed(&error))?;
    match serde_json::from_str(&line).map_err(|error| failed(&error))? {
        Reply::Pid(pid) => Ok(pid),
        Reply::Error(why) => Err(Failure::new(Exit::Unavailable, why)),
    }
}
