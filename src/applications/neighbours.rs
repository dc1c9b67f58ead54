//! Checks a new definition of an application against those of all other applications in the cluster.
//!
//! A *definition* is the stored description from which the machines run an application. Any two applications can end up
//! on one machine, so they must not use the same port, path or Docker name. Two that depend on each other get a *tie*,
//! which makes the cluster keep them on the same machine. A tie comes from `--with`, or from a shared Docker network
//! unless one has `--apart`.

use std::collections::{BTreeMap, BTreeSet};

use crate::context::AppContext;
use crate::definition::{Adoption, Definition, HostResources, Store};
use crate::error::Error;
use litefs_py_base::applications::ApplicationState;

/// The applications to which one is tied, each with the reason as text for the user.
pub type Ties = BTreeMap<String, String>;

/// The definitions with which the other applications run. One that cannot be read is left out, with a warning.
fn others(context: &AppContext<'_>) -> Result<BTreeMap<String, Definition>, Error> {
    let mut all = BTreeMap::new();
    for (name, approval) in
        context.approvals()?.into_iter().filter(|(name, _)| name != context.app_name)
    {
        let store = Store::new(&context.config.mount.path, &name);
        match approval.definition.map(|id| store.read(&id)) {
            Some(Ok(definition)) => _ = all.insert(name, definition),
            Some(Err(error)) => {
                context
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
        let predecessors =
            all.get(next).into_iter().flat_map(|it| &it.options.with).map(String::as_str);
        waiting.extend(predecessors.filter(|it| seen.insert(*it)));
    }
    seen.contains(first)
}

/// Fails if the new `definition` collides with another application, or has an impossible `--with`. Otherwise records in
/// it the ties to the projects that share a network with it, and returns all ties.
///
/// `adoption` has the ports, paths and networks that were found by inspecting the application on this machine.
/// `replaced` is the definition that an update replaces.
pub fn check_conflicts_and_find_ties(
    context: &AppContext<'_>,
    adoption: &Adoption,
    definition: &mut Definition,
    replaced: Option<&Definition>,
) -> Result<Ties, Error> {
    let others = others(context)?;
    let resources = adoption.host_resources(definition);
    let mut ties = check_resources(context, definition, &resources, replaced, &others)?;
    check_no_dependents(context, definition, &others)?;
    // Only the ties from networks are stored with the results of the inspection. Those from `--with` are options.
    if let Some(observed) = &mut definition.observed {
        observed.ties = ties.keys().cloned().collect();
    }
    check_with_options(context, definition, replaced, &others)?;
    // The reason is shown to the user beside the other application, which starts before this one.
    ties.extend(
        definition.options.with.iter().map(|other| (other.clone(), "it starts first".to_owned())),
    );
    Ok(ties)
}

fn refuse<T>(context: &AppContext<'_>, why: &str) -> Result<T, Error> {
    Err(Error::Usage(format!("cannot run {}: {why}", context.app_name)))
}

/// Fails if another application has one of the `resources`. Returns the ties to those that share a network with it.
fn check_resources(
    context: &AppContext<'_>,
    definition: &Definition,
    resources: &HostResources,
    replaced: Option<&Definition>,
    others: &BTreeMap<String, Definition>,
) -> Result<Ties, Error> {
    // What the application had before an update is not checked again, or an old collision would block every update.
    let already_held = replaced.map_or_else(HostResources::default, Definition::host_resources);
    let mut ties = Ties::new();
    for (other, other_definition) in others {
        let other_resources = other_definition.host_resources();
        if let Some(claim) = resources.collision(&other_resources, &already_held) {
            return refuse(context, &format!("{other} has {claim}"));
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
                    return refuse(
                        context,
                        &format!(
                            "it shares the network {network} with {other}, but only one of them runs on every machine; let them reach each other through --listen, and give --apart"
                        ),
                    );
                }
            }
        }
    }
    Ok(ties)
}

/// Fails if the application is to run on every machine, although another one has `--with` it.
fn check_no_dependents(
    context: &AppContext<'_>,
    definition: &Definition,
    others: &BTreeMap<String, Definition>,
) -> Result<(), Error> {
    let name = context.app_name;
    let is_tied_to_this = |(_, other): &(&String, &Definition)| {
        other.options.with.iter().any(|partner| partner == name)
    };
    if let Some((other, _)) = others.iter().find(is_tied_to_this)
        && definition.options.every_machine
    {
        return refuse(context, &format!("{other} has --with {name}; remove that first"));
    }
    Ok(())
}

/// Fails if a `--with` names an application that is unknown, runs on every machine, or starts after this one.
fn check_with_options(
    context: &AppContext<'_>,
    definition: &Definition,
    replaced: Option<&Definition>,
    others: &BTreeMap<String, Definition>,
) -> Result<(), Error> {
    let known = context.status()?.applications;
    for other in &definition.options.with {
        let status = known.iter().find(|it| it.name == *other);
        // Only such an application has a list of instances.
        let runs_on_every_machine = status.is_some_and(|it| it.instances.is_some());
        // An option that the application has already may name one that has been removed since.
        let is_new_option = replaced.is_none_or(|it| !it.options.with.contains(other));
        if is_new_option && status.is_none() {
            return refuse(
                context,
                &format!("there is no application {other:?} for --with; add that first"),
            );
        } else if runs_on_every_machine {
            return refuse(
                context,
                &format!("{other} runs on every machine, so it needs no --with"),
            );
        } else if starts_after(others, other, context.app_name) {
            return refuse(
                context,
                &format!("{other} starts after it, so it cannot start after {other}"),
            );
        }
    }
    Ok(())
}

/// Fails if a complete definition, such as that of a clone, collides with another application.
pub fn check_collisions(context: &AppContext<'_>, definition: &Definition) -> Result<(), Error> {
    let resources = definition.host_resources();
    let already_held = HostResources::default();
    for (other, other_definition) in others(context)? {
        if let Some(claim) = resources.collision(&other_definition.host_resources(), &already_held)
        {
            return refuse(context, &format!("{other} has {claim}"));
        }
    }
    Ok(())
}

/// Moves the tied applications that run elsewhere to this machine. A new application starts where its data are, so they
/// have to come here.
pub fn move_tied_here(context: &AppContext<'_>, ties: &Ties) -> Result<(), Error> {
    let here = &context.config.node.name;
    for name in ties.keys() {
        let partner = context.status()?.applications.into_iter().find(|it| it.name == *name);
        if partner.is_some_and(|it| {
            it.state != ApplicationState::Stopped
                && it.node.as_ref().is_some_and(|node| node != here)
        }) {
            context.observer.print_line(&format!("moving {name} to this machine"));
            context.move_here(name)?;
        }
    }
    Ok(())
}
