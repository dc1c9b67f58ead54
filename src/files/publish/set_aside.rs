//! Stores a *draft*, the writes to an open file that only this node had, in `lost+found`, because it must not become the
//! file's next version.

use super::Publisher;
use super::outcome::{Outcome, Version};
use super::routes::was_removed;
use crate::error::Result;
use crate::merge::Upload;
use crate::open::{Change, DraftState};
use crate::tables::{Entry, PieceId, Tables};

/// What the programs of a draft get after it was set aside.
pub(super) enum Afterwards {
    ContinueWith(Version),
    FailWithEio,
}

impl Publisher {
    /// Stores the draft in `lost+found`, unless it has nothing worth keeping.
    pub(super) fn set_draft_aside(
        &self,
        tables: &Tables<'_>,
        state: &DraftState,
        upload: &Upload,
        afterwards: Afterwards,
    ) -> Result<Outcome> {
        let draft_entry = &state.entry;
        let pieces = upload.store(tables)?;
        let newest_entry = tables.entries().get_unless_removed(draft_entry.id)?;
        let is_needless = self.is_needless(tables, state, &pieces, newest_entry.as_ref())?;
        let path = if newest_entry.is_some() {
            tables.entries().path(draft_entry.id)?
        } else {
            state.handle_details.path.clone()
        };
        if is_needless {
            return Ok(Outcome::Discarded);
        }
        let path =
            tables.contents().set_aside(draft_entry, &pieces, &path, self.context.tree.defaults)?;
        let newest = match afterwards {
            Afterwards::ContinueWith(version) => Some(version),
            Afterwards::FailWithEio => None,
        };
        Ok(Outcome::SetAside { path, newest })
    }

    /// Whether nothing is lost if the draft with these `pieces` is dropped. `newest_entry` is `None` if the file has no
    /// name.
    fn is_needless(
        &self,
        tables: &Tables<'_>,
        state: &DraftState,
        pieces: &[PieceId],
        newest_entry: Option<&Entry>,
    ) -> Result<bool> {
        let draft_entry = &state.entry;
        let is_closed = state.handles.is_empty();
        let is_empty = draft_entry.size == 0;
        Ok(match newest_entry {
            // After a power loss, a draft may come back that was published already. The file then has its content.
            Some(entry) => {
                let was_appended =
                    state.change == Change::Appended && entry.stamp == draft_entry.stamp;
                let file_has_content = entry.size == draft_entry.size
                    && (was_appended || tables.entries().pieces(draft_entry.id)? == pieces);
                is_closed && (file_has_content || is_empty)
            }
            // A removal drops the draft too, unless a failed attempt has destined that for `lost+found`.
            None if was_removed(&self.context.tree, tables, draft_entry.id, state.origin)? => {
                !state.stage.is_set_aside_on_removal()
            }
            // The file's name was never committed.
            None => is_closed && is_empty,
        })
    }
}
