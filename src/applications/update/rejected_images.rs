//! Keeps `app update --pull` from deploying an image again that has failed, or that the user has rolled back.

use std::collections::BTreeSet;

use super::Update;
use crate::definition::Definition;
use crate::deployment::Deployed;
use crate::error::Error;
use litefs_py_base::releases::{Release, ReleaseHistory, ReleaseKind, ReleaseOutcome};

impl Update<'_> {
    /// For `--pull`: returns [`Deployed::Nothing`] if the definition has the images of a rejected release, and `None`
    /// if it can be deployed. Fails if skipping it would also hold back other changes.
    pub(super) fn skip_rejected_images(
        &self,
        definition: &Definition,
    ) -> Result<Option<Deployed>, Error> {
        let name = self.context.app_name;
        let history = self.context.history()?;
        let store = self.context.definition_store();
        for release in rejected(&history).rev() {
            let Some(Ok(earlier)) = release.definition.as_ref().map(|id| store.read(id)) else {
                continue;
            };
            if !repeats_images(
                &definition.image_references(),
                &earlier.image_references(),
                &self.present.image_references(),
            ) {
                continue;
            }
            let fate = if release.has_taken_effect() { "rolled back" } else { "taken back" };
            let why = format!(
                "{name} skips the newest image, because release {} had it, and was {fate}; litefs-py app update {name} without --pull tries it again",
                release.number
            );
            if definition.has_same_input_as(&earlier) || definition.has_same_input_as(&self.present)
            {
                return Ok(Some(Deployed::Nothing { why }));
            }
            return Err(Error::Conflict(format!(
                "{why}; the other changes were not deployed either"
            )));
        }
        Ok(None)
    }
}

/// The updates that were taken back, and those that came before a rollback.
fn rejected(history: &ReleaseHistory) -> impl DoubleEndedIterator<Item = &Release> {
    let last_rollback =
        history.effective().filter(|it| it.kind == ReleaseKind::Rollback).map(|it| it.number).max();
    history.releases.iter().filter(move |release| {
        release.kind == ReleaseKind::Update
            && (release.outcome == ReleaseOutcome::TakenBack
                || last_rollback.is_some_and(|number| release.number < number))
    })
}

/// Whether the `new` images would repeat an `earlier`, rejected release. That is so if the earlier release had images
/// that the `present` one lacks, and the new set has all of those.
fn repeats_images(
    new: &BTreeSet<&str>,
    earlier: &BTreeSet<&str>,
    present: &BTreeSet<&str>,
) -> bool {
    let mut brought = earlier.difference(present).peekable();
    brought.peek().is_some() && brought.all(|image| new.contains(image))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_history::history_of;

    #[test]
    fn a_release_is_rejected_if_it_was_taken_back_or_a_rollback_has_followed() {
        use ReleaseKind::{Add, Rollback, Update};
        use ReleaseOutcome::{Passed, TakenBack};
        let steps = [
            (Add, Passed),
            (Update, Passed),
            (Rollback, Passed),
            (Update, TakenBack),
            (Update, Passed),
            (Rollback, TakenBack),
        ];
        let history = history_of(steps);
        assert_eq!(rejected(&history).map(|it| it.number).collect::<Vec<_>>(), [2, 4]);
    }

    #[test]
    fn a_pull_is_skipped_only_if_it_brings_all_that_a_rejected_release_has_brought() {
        let repeats = |new: [&str; 2], earlier: [&str; 2]| {
            repeats_images(&new.into(), &earlier.into(), &["a1", "b1"].into())
        };
        assert!(repeats(["a2", "b1"], ["a2", "b1"]) && repeats(["a2", "b2"], ["a2", "b1"]));
        assert!(!repeats(["a3", "b2"], ["a2", "b2"]), "the other image may have been at fault");
        assert!(!repeats(["a2", "b1"], ["a1", "b1"]), "that release had no image of its own");
    }
}
