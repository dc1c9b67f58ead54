//! The protocol with which machines agree on who founds a cluster, before any cluster exists.
//!
//! All machines have the same *seed*, a secret that lists them and gives them a shared TLS identity. Each runs
//! [`serve`] on its node's port minus one. A *blank* machine, one without a node's configuration or data, asks all
//! others for their [`State`], and [`next_step`] decides from the answers whether it founds the cluster, joins it, or
//! waits. To join, it asks a member for an *invitation*, which is a join token. Each connection carries one [`Request`]
//! and one answer, in JSON.
//!
//! If the cluster replicates with LiteFS, only its primary can write. A member that has to migrate the schema asks for
//! that role in the same way.
//!
//! # Rules
//!
//! - **A cluster is founded only when all machines are blank.** Only the first machine of a seed founds the cluster, and
//!   only if every other machine has just answered that it is blank. A machine stops being blank before it asks for an
//!   invitation. Without this, a reinstalled machine founds a second cluster while the members are down.

use std::io;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::seed::Machine;
use litefs_py_mesh::{Connection, SharedTls};

/// The timeout for the handshake, and for a request that needs nothing but the machine's own files.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for a join token or a handover, which may have to wait for the cluster.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECTIONS_MAX: usize = 256;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// What one machine asks of another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Request {
    /// Asks for the state of the machine of this name, which has to be the one that answers.
    State(String),
    /// Asks for a join token for the blank machine of this name.
    Invite(String),
    /// Asks LiteFS's primary to pass its role to the member of this name.
    HandOver(String),
}

/// How far a machine has come in joining the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// It has neither a configuration nor the data of a node.
    Blank,
    /// It is founding or joining the cluster.
    Entering,
    /// It has the configuration of a node of the cluster. That node need not be running.
    Member,
}

/// The machine that answers. Each error is a sentence for the user of the machine that has asked.
pub trait Host {
    /// Returns this machine's name in the seed.
    fn name(&self) -> &str;

    fn state(&self) -> Result<State, String>;

    /// Returns a join token for the machine `name`.
    fn invite(&self, name: &str) -> impl Future<Output = Result<String, String>>;

    /// Makes the member `name` LiteFS's primary, if this one is the primary and can spare the role.
    fn hand_over(&self, name: &str) -> impl Future<Output = Result<(), String>>;
}

async fn send(connection: &mut Connection, message: &impl Serialize) -> io::Result<()> {
    connection.sender.send(serde_json::to_vec(message)?.into()).await.map_err(io::Error::other)
}

async fn receive<T: DeserializeOwned>(connection: &mut Connection) -> io::Result<T> {
    let frame = connection.receiver.recv().await.map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&frame.ok_or(io::ErrorKind::UnexpectedEof)?)?)
}

/// Answers the other machines until the future is dropped.
pub async fn serve(listener: TcpListener, tls: &SharedTls, host: &impl Host) {
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if open.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => open.push(timeout(CLUSTER_TIMEOUT, answer(stream, tls, host))),
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
            // A failure is ignored here. The machine that has asked reports it, and asks again.
            Some(_) = open.next() => {}
        }
    }
}

/// Accepts one connection, and answers its request.
async fn answer(stream: TcpStream, tls: &SharedTls, host: &impl Host) -> io::Result<()> {
    let mut connection = timeout(CONNECT_TIMEOUT, tls.accept(stream)).await??;
    match receive(&mut connection).await? {
        Request::State(name) => {
            // If two entries of the seed lead to this machine, it must not answer for both. The asker shows the error
            // after the name that it has asked for, as in "n2 (n1 has its address)".
            let state = if name == host.name() {
                host.state()
            } else {
                Err(format!("{} has its address", host.name()))
            };
            send(&mut connection, &state).await
        }
        Request::Invite(name) => send(&mut connection, &host.invite(&name).await).await,
        Request::HandOver(name) => send(&mut connection, &host.hand_over(&name).await).await,
    }?;
    connection.sender.close().await.map_err(io::Error::other)
}

/// Sends one request, and returns its answer. The error is the other machine's refusal, or says why it has not answered.
async fn ask<T: DeserializeOwned>(
    tls: &SharedTls,
    machine: &Machine,
    request: Request,
    time_limit: Duration,
) -> Result<T, String> {
    let answer = timeout(time_limit, async {
        let mut connection = tls.connect(&machine.exchange_address()).await?;
        send(&mut connection, &request).await?;
        receive::<Result<T, String>>(&mut connection).await
    });
    match answer.await.map_err(io::Error::from).flatten() {
        Ok(answer) => answer,
        Err(error) if error.kind() == io::ErrorKind::Other => Err(error.to_string()),
        Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
            Err("it is still starting, or has no valid seed".into())
        }
        Err(_) => Err(format!("no answer at {}", machine.exchange_address())),
    }
}

/// Asks a member for a join token.
pub async fn ask_for_invitation(
    tls: &SharedTls,
    member: &Machine,
    own_name: &str,
) -> Result<String, String> {
    ask(tls, member, Request::Invite(own_name.to_owned()), CLUSTER_TIMEOUT).await
}

/// Asks LiteFS's primary for its role.
pub async fn ask_for_handover(
    tls: &SharedTls,
    primary: &Machine,
    own_name: &str,
) -> Result<(), String> {
    ask(tls, primary, Request::HandOver(own_name.to_owned()), CLUSTER_TIMEOUT).await
}

/// Machines, each with its state or the reason why that is unknown.
pub type States<'a> = Vec<(&'a Machine, Result<State, String>)>;

/// Asks all these machines for their states at once.
pub async fn ask_for_states<'a>(
    tls: &SharedTls,
    machines: impl Iterator<Item = &'a Machine>,
) -> States<'a> {
    let one = async |machine: &'a Machine| {
        (machine, ask(tls, machine, Request::State(machine.name.clone()), CONNECT_TIMEOUT).await)
    };
    join_all(machines.map(one)).await
}

/// What a blank machine does next.
#[derive(Debug, PartialEq, Eq)]
pub enum Step<'a> {
    /// It founds the cluster.
    CreateCluster,
    /// It joins through one of these members.
    Join(Vec<&'a Machine>),
    /// It asks again later. The text says what it waits for.
    Wait(String),
}

/// Decides what the blank machine `own` does. `founder` is the seed's first machine, and `others` has the state of every
/// machine but `own`. One that has not answered does not count as blank, because it may be a member that is down.
pub fn next_step<'a>(own: &Machine, founder: &Machine, others: &States<'a>) -> Step<'a> {
    let members = others.iter().filter(|(_, state)| *state == Ok(State::Member));
    let members: Vec<_> = members.map(|(machine, _)| *machine).collect();
    if !members.is_empty() {
        return Step::Join(members);
    }
    let not_blank = others.iter().filter_map(|(Machine { name, .. }, state)| match state {
        Ok(State::Blank) => None,
        Ok(_) => Some(format!("{name} (it is being set up)")),
        Err(why) => {
            cov_mark::hit!(silent_machine_is_not_blank);
            Some(format!("{name} ({why})"))
        }
    });
    match &not_blank.collect::<Vec<_>>()[..] {
        [] if own == founder => Step::CreateCluster,
        [] => Step::Wait(format!("waiting for {} to found the cluster", founder.name)),
        not_blank => Step::Wait(format!("waiting for {}", not_blank.join(" and "))),
    }
}
