//! Records in a new definition that the application's program may have been replaced, although no hash shows it. A
//! rollback past such an update cannot bring the earlier code back. There are two signs:
//!
//! - The user has given a new `--app-version`.
//! - Nothing at all has changed, and the update has no other purpose. The user can then only mean to deploy new code.
//!
//! The record is `unseen_revision`. It gets a number that is different for each update, and is otherwise inherited. So
//! it differs between two definitions exactly if such an update lies between them.

use super::{Update, UpdateRequest};
use crate::definition::{Adoption, Definition};

impl Update<'_> {
    /// Sets the `unseen_revision` of the new definition.
    pub(super) fn mark_if_program_replaced(
        &self,
        definition: &mut Definition,
        adoption: &Adoption,
    ) {
        let may_mean_code = self.may_mean_code(adoption);
        set_unseen_revision(definition, &self.present, may_mean_code, self.approval.revision);
    }

    /// Whether an update that changes nothing else is meant to deploy a program that was replaced at the same path.
    /// That requires code outside the definition, as a command or a service has. An update has another purpose if it
    /// has `--pull` for a Compose project, takes over started containers, or states this machine's `--app-version`.
    fn may_mean_code(&self, adoption: &Adoption) -> bool {
        let UpdateRequest { common, pull, adopts_started_containers: as_started, .. } =
            self.request;
        let is_compose_project = adoption.bundle.is_some();
        let is_pull = *pull && is_compose_project;
        adoption.has_outside_code() && !is_pull && !as_started && common.given.app_version.is_none()
    }
}

fn set_unseen_revision(
    definition: &mut Definition,
    present: &Definition,
    may_mean_code: bool,
    revision: u64,
) {
    let has_new_version = definition.given_options.app_version.is_some()
        && definition.given_options.app_version != present.given_options.app_version;
    let is_unchanged = definition.has_same_input_as(present)
        && definition.image_references() == present.image_references();
    let inherited = present.code_fingerprint.as_ref().map_or(0, |code| code.last_unhashed_deploy);
    let is_replaced = has_new_version || (is_unchanged && may_mean_code);
    definition.code_fingerprint.get_or_insert_default().last_unhashed_deploy =
        if is_replaced { revision } else { inherited };
}

/// Whether the new definition differs only by the hashes of its programs (`code`), which one of version 0.5 lacks.
/// Adding those is not worth a restart.
pub fn only_adds_program_hashes(definition: &Definition, present: &Definition) -> bool {
    present.code_fingerprint.is_none()
        && definition.code_fingerprint.as_ref().is_some_and(|code| code.last_unhashed_deploy == 0)
        && Definition { code_fingerprint: None, ..definition.clone() }.is_same_as(present)
}

#[cfg(test)]
mod tests {
    use super::*;
    use litefs_py_guard::Options;

    #[test]
    fn an_update_without_any_visible_change_has_replaced_the_code() {
        let definition = |word: &str, version: Option<&str>| {
            let given = Options { app_version: version.map(str::to_owned), ..Options::default() };
            Definition::new("n1", given, vec![word.to_owned()])
        };
        let is_replaced = |mut new: Definition, may_mean_code| {
            let present = definition("shop", Some("1"));
            set_unseen_revision(&mut new, &present, may_mean_code, 7);
            present.why_code_is_replaced(&new, "/none".as_ref()).is_some()
        };
        assert!(is_replaced(definition("shop", Some("1")), true));
        assert!(is_replaced(definition("shop", Some("2")), false));
        assert!(!is_replaced(definition("shop", Some("1")), false));
        assert!(!is_replaced(definition("other", Some("1")), true));
    }
}
