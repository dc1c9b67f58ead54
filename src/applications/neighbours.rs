//! Checks a new definition of an application against those of all other applications in the cluster.
//!
//! A *definition* is the stored description from which the machines run an application. Any two applications can end up
//! on one machine, so they must not use the same port, path or Docker name. Two that depend on each other get a *tie*,
//! which makes the cluster keep them on the same machine. A tie comes from `--with`, or from a shared Docker network
//! unless one has `--apart`.

use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::Cluster;
use crate::definition::{Adoption, Definition, HostResources, Store};
use crate::error::Error;
use litefs_py_base::applications::ApplicationState;

/// The applications to which one is tied, each with the reason as text for the user.
pub type Ties = BTreeMap<String, String>;

/// The definitions with which the other applications run. One that cannot be read is left out, with a warning.
fn others(cluster: &Cluster<'_>) -> Result<BTreeMap<String, Definition>, Error> {
    let mut all = BTreeMap::new();
    for (name, approval) in
        cluster.approvals()?.into_iter().filter(|(name, _)| name != cluster.app_name)
    {
        let store = Store::new(&cluster.config.mount.path, &name);
        match approval.definition.map(|id| store.read(&id)) {
            Some(Ok(definition)) => _ = all.insert(name, definition),
            Some(Err(error)) => {
                cluster
                    .observer
                    .print_line(&format!("warning: {name} may collide with it: {error}"));
            }
            None => {}
        }
    }
    Ok(all)
}

/// Whether `name` starts after `first`, by a chain of one or more `--with` options.
fn starts_after(all: &BTreeMap<String, Definition>, name: &str, first: &str) -> bool {
    let mut seen = BTreeSet::new();
    let mut waiting = vec![name];
    while let Some(next) = waiting.pop() {
        let earlier = all.get(next).into_iter().flat_map(|it| &it.options.with).map(String::as_str);
        waiting.extend(earlier.filter(|it| seen.insert(*it)));
    }
    seen.contains(first)
}

/// Fails if the new `definition` collides with another application, or has an impossible `--with`. Otherwise records in
/// it the ties to the projects that share a network with it, and returns all ties.
///
/// `adoption` is the result of inspecting the application on this machine. `last` is the definition that an update
/// replaces.
pub fn check_and_tie(
    cluster: &Cluster<'_>,
    adoption: &Adoption,
    definition: &mut Definition,
    last: Option<&Definition>,
) -> Result<Ties, Error> {
    let name = cluster.app_name;
    let refuse = |why: String| Err(Error::Usage(format!("cannot run {name}: {why}")));
    let others = others(cluster)?;
    let resources = adoption.host_resources(definition);
    // What the application had before an update is not checked again, or an old collision would block every update.
    let earlier = last.map_or_else(HostResources::default, Definition::host_resources);

    // Check for collisions, and tie the applications that share a network.
    let mut ties = Ties::new();
    for (other, other_definition) in &others {
        let other_resources = other_definition.host_resources();
        if let Some(claim) = resources.collision(&other_resources, &earlier) {
            return refuse(format!("{other} has {claim}"));
        }
        if let Some(network) = resources.shared_network(&other_resources)
            && !definition.options.apart
            && !other_definition.options.apart
        {
            match (definition.options.every_machine, other_definition.options.every_machine) {
                (false, false) => {
                    ties.insert(other.clone(), format!("they share the network {network}"));
                }
                // Both run on every machine, so they are together anyway.
                (true, true) => {}
                _ => {
                    return refuse(format!(
                        "it shares the network {network} with {other}, but only one of them runs on every machine; let them reach each other through --listen, and give --apart"
                    ));
                }
            }
        }
    }

    // An application on every machine cannot be what another one is tied to.
    let is_tied_to_this = |(_, other): &(&String, &Definition)| {
        other.options.with.iter().any(|partner| partner == name)
    };
    if let Some((other, _)) = others.iter().find(is_tied_to_this)
        && definition.options.every_machine
    {
        return refuse(format!("{other} has --with {name}; remove that first"));
    }
    // Only the ties from networks are stored here. Those from `--with` are in the options already.
    if let Some(observed) = &mut definition.observed {
        observed.ties = ties.keys().cloned().collect();
    }

    // Check each `--with`. One that the last definition had may name an application that has been removed since.
    let known = cluster.status()?.applications;
    for other in &definition.options.with {
        let was_there_before = last.is_some_and(|last| last.options.with.contains(other));
        if !was_there_before && known.iter().all(|it| it.name != *other) {
            return refuse(format!("there is no application {other:?} for --with; add that first"));
        } else if known.iter().any(|it| it.name == *other && it.instances.is_some()) {
            return refuse(format!("{other} runs on every machine, so it needs no --with"));
        } else if starts_after(&others, other, name) {
            return refuse(format!("{other} starts after it, so it cannot start after {other}"));
        }
        ties.insert(other.clone(), "it starts first".to_owned());
    }
    Ok(ties)
}

/// Fails if a complete definition, such as that of a clone, collides with another application.
pub fn check_collisions(cluster: &Cluster<'_>, definition: &Definition) -> Result<(), Error> {
    let resources = definition.host_resources();
    let earlier = HostResources::default();
    for (other, other_definition) in others(cluster)? {
        if let Some(claim) = resources.collision(&other_definition.host_resources(), &earlier) {
            return Err(Error::Usage(format!(
                "cannot run {}: {other} has {claim}",
                cluster.app_name
            )));
        }
    }
    Ok(())
}

/// Moves the tied applications that run elsewhere to this machine. A new application starts where its data are, so they
/// have to come here.
pub fn move_tied_here(cluster: &Cluster<'_>, ties: &Ties) -> Result<(), Error> {
    let here = &cluster.config.node.name;
    for name in ties.keys() {
        let partner = cluster.status()?.applications.into_iter().find(|it| it.name == *name);
        if partner.is_some_and(|it| {
            it.state != ApplicationState::Stopped
                && it.node.as_ref().is_some_and(|node| node != here)
        }) {
            cluster.observer.print_line(&format!("moving {name} to this machine"));
            cluster.move_here(name)?;
        }
    }
    Ok(())
}
