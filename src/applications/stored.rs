//! Implements `--definition ID` of `app add` and `app update`, which runs a definition that is on the mount already, for
//! example after a restore.
//!
//! # Rules
//!
//! - **A floating address is taken only on request.** A stored definition may come from the backup of a cluster that
//!   still runs, so it brings its address only if the user asks for that. Likewise, while an application has no active
//!   machine, a guard that finds the address in use is no standby, and does not probe it again by itself. Without this,
//!   a copy for tests could take the address while production moves to another machine, and get production's orders.

use crate::context::{AppContext, block_on};
use crate::definition::Definition;
use crate::error::Error;
use crate::request::Request;
use crate::{plan, settings};
use litefs_py_guard::{Options, check_address};

/// The definition with the address that the command line asks for. `present` is the application's own definition.
fn readdressed(
    stored: &Definition,
    choice: &Request,
    present: Option<&Definition>,
) -> Result<Definition, Error> {
    let Options { address, interface, .. } = choice.given.clone();
    let refuse = |why: String| Err(Error::Usage(why));
    let allowed =
        Options { address, interface: address.and(interface.clone()), ..Options::default() };
    if choice.given != allowed {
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
pub(crate) fn leads_to(
    context: &AppContext<'_>,
    choice: &Request,
    id: &str,
    present: &Definition,
) -> bool {
    let stored = context.definition_store().read(id);
    stored.is_ok_and(|it| readdressed(&it, choice, Some(present)).is_ok_and(|it| it == *present))
}

/// A definition that was found on the mount, with the address that it is to have.
pub struct StoredDefinition {
    id: String,
    pub(crate) definition: Definition,
    is_readdressed: bool,
}

impl StoredDefinition {
    /// Reads the definition `id`, and gives it the requested address. Fails if that is new to the application, and in
    /// use.
    pub(crate) fn find(
        context: &AppContext<'_>,
        request: &Request,
        id: &str,
        present: Option<&Definition>,
    ) -> Result<Self, Error> {
        let stored = context.definition_store().read(id)?;
        let definition = readdressed(&stored, request, present)?;
        let settings = settings::from_definition(context, &definition)?;
        let ip_of = |it: &Definition| it.options.address.map(|address| address.ip);
        if ip_of(&definition) != present.and_then(ip_of) {
            block_on(check_address(&settings))?;
        }
        Ok(Self { id: id.to_owned(), is_readdressed: definition != stored, definition })
    }

    /// Shows the whole definition for root to approve, including the application's secrets.
    pub fn describe(&self) -> String {
        plan::describe_stored(&self.id, &self.definition)
    }

    /// Stores the definition if its address was changed, and returns the id to approve.
    pub(crate) fn store(&self, context: &AppContext<'_>) -> Result<String, Error> {
        if self.is_readdressed {
            Ok(context.definition_store().write(&self.definition)?)
        } else {
            Ok(self.id.clone())
        }
    }
}
