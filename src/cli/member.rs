//! `litefs-py member`: lists and changes the members of the Raft cluster.
//!
//! A member is a *voter*, or a *learner* that replicates without voting. A *witness* stores no data, and only decides
//! which of two nodes may continue alone. Each subcommand is one request to a running node, which passes changes on to
//! the leader. The leader's answer is a [`Told`]. If a change cannot be made at once, the leader only accepts it, and
//! `member list` shows it as waiting until it is made.

use super::output::{eprint_line, json, or_dash, print, table};
use super::progress::while_showing;
use super::target::NodeArgs;
use super::{Failure, can_stop};
use litefs_py_api::Request;
use litefs_py_api::requests::{
    AddBody, AddMember, AddWitness, AddressBody, DemoteMember, Json, ListMembers, PromoteMember,
    RemoveMember, RemoveWitness, SetMemberAddress, Timeout, WitnessBody,
};
use litefs_py_base::members::Told;

/// The arguments of `litefs-py member`.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List the members of the cluster.
    List(CommonArgs),
    /// Check whether the cluster can do without a machine now. The exit code is 0 if it can, and 75 if it cannot yet.
    CanStop(can_stop::Args),
    /// Add a node that already has a certificate of this cluster. Other nodes use `join`.
    Add {
        /// The name in the node's certificate.
        name: String,
        /// The address at which the other nodes reach its mesh port, as `host:port`.
        address: String,
        /// Add the node as a learner, which replicates but does not vote and has a read-only mount.
        #[arg(long)]
        learner: bool,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Change a node's address. A node also announces a new address by itself when its own configuration has one.
    Address {
        /// The name of the member.
        name: String,
        /// The new address of its mesh port, as `host:port`.
        address: String,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Remove a node, whether it is running or not. The cluster refuses it from then on, and its data is set aside.
    Remove(Named),
    /// Make a learner a voter, or cancel the removal or demotion of a voter while it waits.
    Promote(Named),
    /// Make a voter a learner, or cancel the promotion of a learner while it waits.
    Demote(Named),
    /// Add a witness, with which either of two nodes can work alone. Repeat the command to change its address.
    AddWitness {
        /// The address at which the nodes reach `litefs-py witness`, as `host:port`.
        address: String,
        /// The token that the witness has printed.
        #[arg(long, env = "LITEFS_PY_WITNESS_TOKEN", hide_env_values = true)]
        token: String,
        #[command(flatten)]
        common: CommonArgs,
    },
    /// Remove the witness, whether it is running or not.
    RemoveWitness(CommonArgs),
}

/// The arguments of a subcommand that acts on one member.
#[derive(Debug, clap::Args)]
struct Named {
    /// The name of the member.
    name: String,
    #[command(flatten)]
    common: CommonArgs,
}

/// The node to ask, and the output format. `token`, `ca` and `files` take them too.
#[derive(Debug, clap::Args)]
pub struct CommonArgs {
    #[command(flatten)]
    pub target: NodeArgs,
    /// Print JSON.
    #[arg(long)]
    pub json: bool,
}

pub fn run(args: &Args) -> Result<(), Failure> {
    let timeout = Timeout::DEFAULT;
    let text = match &args.command {
        Command::List(common) => list(common)?,
        Command::CanStop(args) => return can_stop::run(args),
        Command::Add { name, address, learner, common } => {
            let body =
                Json(AddBody { name: name.clone(), address: address.clone(), learner: *learner });
            change(common, &AddMember { body, timeout }, "was added")?
        }
        Command::Address { name, address, common } => {
            let body = Json(AddressBody { address: address.clone() });
            let request = SetMemberAddress { name: name.clone(), body, timeout };
            change(common, &request, &format!("is reached at {address}"))?
        }
        Command::Remove(Named { name, common }) => {
            change(common, &RemoveMember { name: name.clone(), timeout }, "was removed")?
        }
        Command::Promote(Named { name, common }) => {
            change(common, &PromoteMember { name: name.clone(), timeout }, "votes now")?
        }
        Command::Demote(Named { name, common }) => {
            change(common, &DemoteMember { name: name.clone(), timeout }, "is a learner now")?
        }
        Command::AddWitness { address, token, common } => {
            let body = Json(WitnessBody { address: address.clone(), token: token.clone() });
            change(common, &AddWitness { body, timeout }, "was added")?
        }
        Command::RemoveWitness(common) => {
            change(common, &RemoveWitness { timeout }, "was removed")?
        }
    };
    print(&text)
}

/// Returns the table of the members, and prints the changes that are waiting.
fn list(common: &CommonArgs) -> Result<String, Failure> {
    let members = common.target.send_blocking(&ListMembers {})?;
    if common.json {
        return json(&members);
    }
    // The waiting changes go to standard error, because scripts search standard output for names and roles.
    for member in &members {
        if let Some(change) = &member.waiting {
            eprint_line(&change.describe(&member.name));
        }
    }
    let rows: Vec<[String; 6]> = members
        .iter()
        .map(|member| {
            [
                member.id.to_string(),
                member.name.clone(),
                member.role.as_str().to_owned(),
                member.address.clone(),
                if member.reachable { "yes" } else { "no" }.to_owned(),
                or_dash(member.lag),
            ]
        })
        .collect();
    // The prefix `>` aligns a column to the right.
    Ok(table([">ID", "NAME", "ROLE", "ADDRESS", "REACHABLE", ">LAG"], &rows))
}

/// Requests a change, and returns the text to print. `done` ends the sentence for a completed one, such as "was added".
fn change(
    common: &CommonArgs,
    request: &impl Request<Answer = Told>,
    done: &str,
) -> Result<String, Failure> {
    let answer = ask(common, request)?;
    if common.json {
        return json(&answer);
    }
    Ok(match answer {
        Told::Done { name, id } => format!("{name} (number {id}) {done}\n"),
        Told::Witness { address, note } => {
            let note = note.map_or_default(|note| format!("; {note}"));
            format!("the witness at {address} {done}{note}\n")
        }
        Told::Accepted { what } => format!("{what}\n"),
        other => json(&other)?,
    })
}

/// Sends a request that the leader answers, and shows a progress line meanwhile.
pub fn ask(common: &CommonArgs, request: &impl Request<Answer = Told>) -> Result<Told, Failure> {
    while_showing("waiting for the cluster", || common.target.send_blocking(request))
}
