//! Makes a blank machine of a seed a member: it founds the cluster, or joins it.

use std::sync::atomic::Ordering;

use super::host::{OwnMachine, SeedOrigin};
use crate::backup::new_cluster::RestoreArgs;
use crate::join::{self, NodeSetup};
use crate::{Failure, block_on};
use litefs_py_base::engine::{MemberRole, Status};
use litefs_py_seed::Machine;
use litefs_py_seed::exchange::{self, Host, Step};

pub enum Entry {
    /// The node's configuration and its certificates are written.
    Done,
    /// It says for what.
    Waiting(String),
}

/// Whether the node is ready and votes.
pub fn has_joined(status: &Status) -> bool {
    let votes =
        status.members.iter().any(|it| it.id == status.id && it.role != MemberRole::Learner);
    status.not_ready.is_empty() && votes
}

/// Founds or joins the cluster if that is possible now.
pub fn enter(own: &OwnMachine) -> Result<Entry, Failure> {
    let OwnMachine { seed, settings, tls, machine, .. } = own;
    let others = seed.machines.iter().filter(|other| *other != machine);
    let states = block_on(async { Ok(exchange::ask_for_states(tls, others).await) })?;
    let step = exchange::next_step(machine, &seed.machines[0], &states);
    if let Step::Wait(why) = step {
        return Ok(Entry::Waiting(why));
    }
    seed.write_secrets()?;
    let setup = NodeSetup::with_settings(
        machine.name.clone(),
        machine.mesh_address(),
        own.target.config.clone(),
        settings.clone(),
    );
    let backup = match (&step, own.origin) {
        (Step::Found, SeedOrigin::Peers) => RestoreArgs::of_own_backup(settings, &seed.cluster)?,
        _ => RestoreArgs::default(),
    };
    own.is_entering.store(true, Ordering::SeqCst);
    let entered = if let Step::Join(members) = step {
        join_through(own, &members, &setup)
    } else {
        join::found(&setup, &seed.cluster, &backup).map(|_| None)
    };
    own.is_entering.store(false, Ordering::SeqCst);
    Ok(entered?.map_or(Entry::Done, Entry::Waiting))
}

/// Returns why no member lets this machine in yet, if that is so.
fn join_through(
    own: &OwnMachine,
    members: &[&Machine],
    setup: &NodeSetup,
) -> Result<Option<String>, Failure> {
    let mut refusal = None;
    for member in members {
        match block_on(async {
            Ok(exchange::ask_for_invitation(&own.tls, member, own.name()).await)
        })? {
            Ok(token) => {
                return join::enter(setup, &join::read_token(&token)?, &[member.mesh_address()])
                    .map(|_| None);
            }
            Err(why) => {
                refusal =
                    refusal.or(Some(format!("waiting to join through {}: {why}", member.name)));
            }
        }
    }
    Ok(refusal)
}
