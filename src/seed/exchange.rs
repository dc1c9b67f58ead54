//! What the machines of a seed ask each other, and what a blank machine does with the answers. Each connection has one
//! question and one answer, in JSON.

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

/// The limit for the handshake, and for a question that needs nothing but the machine's own files.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// An invitation or a handover may have to wait for the cluster.
const CLUSTER_TIMEOUT: Duration = Duration::from_secs(30);
const CONNECTIONS_MAX: usize = 256;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
enum Question {
    /// To the machine of this name.
    State(String),
    /// From the blank machine of this name.
    Invite(String),
    /// From the member of this name, which wants to become LiteFS's primary.
    HandOver(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// It has neither a configuration nor the data of a node.
    Blank,
    /// It is founding or joining the cluster.
    Entering,
    Member,
}

/// The answering side. Each error is a sentence for the user of the machine that has asked.
pub trait Host {
    fn name(&self) -> &str;

    fn state(&self) -> Result<State, String>;

    /// Returns a join token for this machine.
    fn invite(&self, name: &str) -> impl Future<Output = Result<String, String>>;

    /// Makes that member LiteFS's primary, if this one is the primary and can spare the role.
    fn hand_over(&self, name: &str) -> impl Future<Output = Result<(), String>>;
}

async fn send(connection: &mut Connection, message: &impl Serialize) -> io::Result<()> {
    connection.sender.send(serde_json::to_vec(message)?.into()).await.map_err(io::Error::other)
}

async fn receive<T: DeserializeOwned>(connection: &mut Connection) -> io::Result<T> {
    let frame = connection.receiver.recv().await.map_err(io::Error::other)?;
    Ok(serde_json::from_slice(&frame.ok_or(io::ErrorKind::UnexpectedEof)?)?)
}

/// Answers the other machines until it is dropped.
pub async fn serve(listener: TcpListener, tls: &SharedTls, host: &impl Host) {
    let mut open = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if open.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, _)) => open.push(timeout(CLUSTER_TIMEOUT, answer(stream, tls, host))),
                Err(_) => sleep(ACCEPT_RETRY_DELAY).await,
            },
            // The machine that has asked reports a failure, and asks again.
            Some(_) = open.next() => {}
        }
    }
}

async fn answer(stream: TcpStream, tls: &SharedTls, host: &impl Host) -> io::Result<()> {
    let mut connection = timeout(CONNECT_TIMEOUT, tls.accept(stream)).await??;
    match receive(&mut connection).await? {
        Question::State(name) => {
            // One machine must not answer for two.
            let other = || Err(format!("{} has its address", host.name()));
            send(&mut connection, &if name == host.name() { host.state() } else { other() }).await
        }
        Question::Invite(name) => send(&mut connection, &host.invite(&name).await).await,
        Question::HandOver(name) => send(&mut connection, &host.hand_over(&name).await).await,
    }?;
    connection.sender.close().await.map_err(io::Error::other)
}

async fn ask<T: DeserializeOwned>(
    tls: &SharedTls,
    machine: &Machine,
    question: Question,
    time: Duration,
) -> Result<T, String> {
    let answer = timeout(time, async {
        let mut connection = tls.connect(&machine.exchange_address()).await?;
        send(&mut connection, &question).await?;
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
    ask(tls, member, Question::Invite(own_name.to_owned()), CLUSTER_TIMEOUT).await
}

/// Asks LiteFS's primary for its role.
pub async fn ask_for_handover(
    tls: &SharedTls,
    primary: &Machine,
    own_name: &str,
) -> Result<(), String> {
    ask(tls, primary, Question::HandOver(own_name.to_owned()), CLUSTER_TIMEOUT).await
}

pub type States<'a> = Vec<(&'a Machine, Result<State, String>)>;

/// Asks all these machines at once.
pub async fn ask_for_states<'a>(
    tls: &SharedTls,
    machines: impl Iterator<Item = &'a Machine>,
) -> States<'a> {
    let one = async |machine: &'a Machine| {
        (machine, ask(tls, machine, Question::State(machine.name.clone()), CONNECT_TIMEOUT).await)
    };
    join_all(machines.map(one)).await
}

#[derive(Debug, PartialEq, Eq)]
pub enum Step<'a> {
    Found,
    /// Through one of these members.
    Join(Vec<&'a Machine>),
    Wait(String),
}

/// What a blank machine does. `others` has the state of every other machine of the seed.
///
/// Rule 83: it founds the cluster only if all of them are blank, or it might found a second one while the members are down.
pub fn next_step<'a>(own: &Machine, founder: &Machine, others: &States<'a>) -> Step<'a> {
    let members = others.iter().filter(|(_, state)| *state == Ok(State::Member));
    let members: Vec<_> = members.map(|(machine, _)| *machine).collect();
    if !members.is_empty() {
        return Step::Join(members);
    }
    let missing = others.iter().filter_map(|(Machine { name, .. }, state)| match state {
        Ok(State::Blank) => None,
        Ok(_) => Some(format!("{name} (it is being set up)")),
        Err(why) => {
            cov_mark::hit!(silent_machine_is_not_blank);
            Some(format!("{name} ({why})"))
        }
    });
    match &missing.collect::<Vec<_>>()[..] {
        [] if own == founder => Step::Found,
        [] => Step::Wait(format!("waiting for {} to found the cluster", founder.name)),
        missing => Step::Wait(format!("waiting for {}", missing.join(" and "))),
    }
}
