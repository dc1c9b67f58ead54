//! Gives an application's replicated files to the users that it runs as on this machine. `data` is always the
//! application's directory on the mount.

use std::io;
use std::path::Path;

use super::{Payload, PayloadKind};
use crate::accounts::User;
use crate::observation::Observed;
use crate::owners;

impl Payload {
    /// The observation, if it names users to whom the replicated files have to be given on each machine.
    pub fn observation_with_owners(&self) -> Option<&Observed> {
        self.mode
            .observation()
            .filter(|observed| !observed.users.is_empty() && !self.places.is_empty())
    }

    /// Gives the files in `data` to this machine's users, whose numbers may differ from those on other machines.
    pub(super) fn set_owners(&self, data: &Path) -> io::Result<()> {
        // With an observation, a record in `data` says which user's name each number stands for. Without that record,
        // the places of a service are given to the user of its units. The record is also missing at the first start
        // after an update has added the observation.
        let has_record =
            self.observation_with_owners().is_some() && data.join(owners::RECORD_FILE).exists();
        if !has_record && let Some(units) = self.units() {
            for place in &self.places {
                let Some(usual_path) = &place.usual_path else { continue };
                units.chown_to_service_user(&data.join(&place.path_on_mount), usual_path)?;
            }
        }
        // This renumbers the owners by the record, or writes the first record.
        if let Some(observed) = self.observation_with_owners() {
            owners::renumber_owners(data, observed, &[])?;
        }
        self.give_to_command_user(data)
    }

    /// The user of a command, if that is not the guard's.
    pub(crate) fn other_user(&self) -> Option<&User> {
        self.user
            .as_ref()
            .filter(|user| matches!(self.kind, PayloadKind::Command(_)) && !user.is_current())
    }

    /// Gives a command's places to the user of `--user`, or the whole of `data` if it has no places. This call blocks.
    fn give_to_command_user(&self, data: &Path) -> io::Result<()> {
        let Some(user) = self.other_user() else { return Ok(()) };
        if self.is_plain() {
            return owners::chown_tree(data, user.uid, user.gid);
        }
        let mut places = self.places.iter().map(|place| data.join(&place.path_on_mount));
        places.try_for_each(|top| owners::chown_tree(&top, user.uid, user.gid))
    }
}
