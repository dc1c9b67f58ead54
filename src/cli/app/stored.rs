//! `--definition`: uses a definition that is already on the mount.
//!
//! Rule 163: it may come from the backup of a cluster that still runs, so its floating address is taken only on request.

use super::cluster::Cluster;
use super::{plan, settings};
use crate::{Exit, Failure, block_on};
use litefs_py_guard::definition::Definition;
use litefs_py_guard::{Options, check_address};

/// What the command line says beside `--definition`.
pub struct Choice<'a> {
    pub given: &'a Options,
    pub no_address: bool,
    pub yes: bool,
}

/// The definition with the address that the command line asks for. `present` is the application's own definition.
fn readdressed(
    stored: &Definition,
    choice: &Choice<'_>,
    present: Option<&Definition>,
) -> Result<Definition, Failure> {
    let Options { address, interface, .. } = choice.given.clone();
    let refuse = |why: String| Err(Failure::new(Exit::Usage, why));
    let allowed =
        Options { address, interface: address.and(interface.clone()), ..Options::default() };
    if *choice.given != allowed {
        return refuse("--definition takes no other option of the application than --address, with --interface".into());
    }
    if choice.no_address {
        return Ok(stored.with_address(None, None));
    }
    match (address, stored.options.address) {
        (Some(new), Some(old)) if new.ip == old.ip => {
            let address = if new.prefix_len.is_some() { new } else { old };
            let interface = interface.or(stored.options.interface.clone());
            Ok(stored.with_address(Some(address), interface.as_deref()))
        }
        (Some(_), _) => Ok(stored.with_address(address, interface.as_deref())),
        (None, Some(old)) if present.and_then(|it| it.options.address) != Some(old) => {
            refuse(format!(
                "the definition has the address {old}, which its original may still use; give --address {old} to take it, another --address, or --no-address"
            ))
        }
        (None, _) => Ok(stored.clone()),
    }
}

/// Whether the command would result in this definition.
pub fn leads_to(
    cluster: &Cluster<'_>,
    choice: &Choice<'_>,
    id: &str,
    present: &Definition,
) -> bool {
    let stored = cluster.store().read(id);
    stored.is_ok_and(|it| readdressed(&it, choice, Some(present)).as_ref() == Ok(present))
}

/// Asks whether root approves the definition, and returns it with the id to approve.
pub fn choose(
    cluster: &Cluster<'_>,
    choice: &Choice<'_>,
    id: &str,
    present: Option<&Definition>,
) -> Result<(String, Definition), Failure> {
    let stored = cluster.store().read(id)?;
    let definition = readdressed(&stored, choice, present)?;
    let settings = settings::of_definition(cluster.name, &definition, &cluster.config)?;
    let ip_of = |it: &Definition| it.options.address.map(|address| address.ip);
    if ip_of(&definition) != present.and_then(ip_of) {
        block_on(async { Ok(check_address(&settings).await?) })?;
    }
    // It has the application's secrets, so it is printed only for somebody to read.
    if !choice.yes {
        plan::ask_to_confirm(&plan::of_definition(id, &definition))?;
    }
    let id =
        if definition == stored { id.to_owned() } else { cluster.store().write(&definition)? };
    Ok((id, definition))
}
