//! Words the plan of an [`Update`], which the user confirms.

use std::fmt::Write;

use super::{DefinitionSource, Update};
use crate::deployment::{Strategy, check_can_save};
use crate::error::Error;
use crate::{backup, plan};

/// A sentence of the plan. A client may reach the new release through a connection that the release has opened itself,
/// so a failed update that has opened one is not taken back.
const OWN_CONNECTIONS: &str = "If it connects to anything but itself before that, clients may come that way, so it stays until you roll it back.";

impl Update<'_> {
    /// The plan as text for the user. It is empty for a stored definition, which [`Self::stored`] describes.
    pub fn describe(&self) -> Result<String, Error> {
        let DefinitionSource::Inspected { definition, adoption, ties } = &self.source else {
            return Ok(String::new());
        };
        let Self { context, present, .. } = self;
        let settings = adoption.settings();
        let mut text = plan::describe_adoption(context, adoption, ties);
        if settings.every_machine != present.options.every_machine {
            text += &plan::describe_mode(settings);
        }
        // The plan has to say whether the earlier code could come back. So a copy of the definition gets the mark that
        // `run` sets.
        let mut definition = (**definition).clone();
        self.mark_if_program_replaced(&mut definition, adoption);
        let replacement = present.why_code_is_replaced(&definition, &settings.app_directory());
        text += &self.strategy.describe(context, replacement.is_some());
        if self.strategy == Strategy::Roll {
            return Ok(text);
        }
        check_can_save(context, settings)?;
        // In the first two arms, a client may have reached the failed release, so it is not taken back.
        let after_failure = match (adoption.obstacle_to_holding_clients(), replacement) {
            _ if self.request.adopts_started_containers => {
                "It has run already, so it stays even if it does not pass.".to_owned()
            }
            (Some(why), _) => format!(
                "Its clients cannot be made to wait for its first check, because {why}. If it does not pass, it stays until you roll it back."
            ),
            (None, Some(_)) => format!(
                "Clients wait until it has passed its first check. If it does not pass, the data from before the update come back, and it stays down until you have brought the earlier code back.\n{OWN_CONNECTIONS}"
            ),
            (None, None) => format!(
                "Clients wait until it has passed its first check. If it does not pass, the present definition runs again, with the data from before the update.\n{OWN_CONNECTIONS}"
            ),
        };
        // Writing to a string cannot fail.
        let _ = writeln!(
            text,
            "{} will be stopped, saved, and started with the new definition. It has {:?} to pass (--start-timeout).\n{after_failure}",
            context.app_name, settings.start_timeout
        );
        if adoption.ports().next().is_some() {
            text += "Give --force if its ports change on purpose.\n";
        }
        if context.has_backup() {
            let excluded = backup::excluded(&context.node.mount()?, &settings.options.directory);
            text += &plan::section(
                "Never going back, because of backup.exclude",
                excluded.iter().map(|it| it.display().to_string()),
            );
        }
        Ok(text)
    }

    /// Tells the user where the original files are kept, for the directories that the update has copied to the mount.
    pub fn describe_originals(&self) -> String {
        match &self.source {
            DefinitionSource::Inspected { adoption, .. } => plan::describe_originals(adoption),
            DefinitionSource::Stored(_) => String::new(),
        }
    }
}
