//! Gives an open file a new draft when its version changes.
//!
//! A *draft* is a version of a file, its *base*, plus the writes that only this node has. Content is a list of *pieces*
//! of 64 KiB. After a commit, the same programs go on with a new, unchanged draft of the new version. The old draft is
//! removed from the disk, where it was saved in a *spool* (a file of its own) or a *slot* (of a shared file).

use std::io;

use super::Draft;
use crate::open::spool::{IDS_PER_PAGE, Spool};
use crate::open::stored::encode;
use crate::tables::{Entry, HOLE, PieceId};

impl Draft {
    /// Starts a new draft from this version, for the same programs. Returns the old draft, which can still be read.
    pub fn rebase(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let new = self.successor(entry, pieces);
        self.replace_with(new)
    }

    /// Like [`Self::rebase`], for a version with exactly the content of this draft. The new draft of a large file
    /// reuses the spool, which saves writing the ids of all pieces into a new one. A spool that was synced is not
    /// reused, so that its removal is synced too.
    pub fn advance(&mut self, entry: Entry, pieces: Vec<PieceId>) {
        let mut new = self.successor(entry, pieces);
        if new.pieces.len() > IDS_PER_PAGE
            && new.pieces.len() == self.pieces.len()
            && let Some(spool) = self.spool.as_mut().filter(|spool| !spool.may_be_on_disk())
        {
            match new.move_into(spool, &self.pieces) {
                Ok(()) => new.spool = self.spool.take(),
                Err(error) => tracing::debug!(%error, "a draft needs a new spool"),
            }
        }
        self.replace_with(new);
    }

    /// Rewrites the previous draft's spool, which has the ids `old_pieces`, for this draft. After each step, the spool
    /// describes the same content as before, so the daemon may be killed in between.
    fn move_into(&self, spool: &mut Spool, old_pieces: &[PieceId]) -> io::Result<()> {
        spool.change_pieces(old_pieces, &self.pieces)?;
        spool.write_state(&encode(&self.state)?)?;
        spool.truncate(0)?;
        spool.add_version_to_name(self.instance, self.serial, self.state.entry.version)
    }

    /// Returns a new draft of this version, which takes over the handles and all else that outlasts a rebase.
    fn successor(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let mut new = Self::new(&self.directory, self.instance, entry, pieces);
        new.serial = self.serial + 1;
        new.state.handles = std::mem::take(&mut self.state.handles);
        new.state.users = std::mem::take(&mut self.state.users);
        // A handle that was opened with `O_TRUNC` `rewrites` the file: its writes depend on no earlier version. That
        // ends for a handle that can also read, because it can read the new base.
        for opener in new.state.users.openers.values_mut() {
            opener.rewrites &= !opener.is_read_write;
        }
        new.unread_changes = std::mem::take(&mut self.unread_changes);
        new.state.last_append = self.state.last_append;
        new.state.stage = self.state.stage.rebased();
        new
    }

    /// Saves `new`, puts it in this draft's place, and removes the old slot and spool. Returns the old draft.
    fn replace_with(&mut self, mut new: Self) -> Self {
        new.save_best_effort();
        let mut old = std::mem::replace(self, new);
        old.clear_slot();
        old.spool.iter().for_each(Spool::remove);
        old
    }

    /// Switches to `packed`, the new ids of the base's pieces. In the background, the leader *packs* large files: it
    /// moves their content into blocks, without changing their version. The old pieces are deleted soon afterwards.
    pub fn follow_packing(&mut self, packed: Vec<PieceId>) -> io::Result<()> {
        if self.base.as_ref() == Some(&packed) {
            return Ok(());
        }
        // The draft's pieces that are in the cluster are those that it still shares with the base.
        for (id, packed_id) in self.pieces.iter_mut().zip(&packed).filter(|(id, _)| **id > HOLE) {
            *id = *packed_id;
        }
        self.base = Some(packed);
        if let Some(spool) = &self.spool {
            return spool.write_pieces(0, &self.pieces);
        }
        if self.slot.is_some() {
            self.save_best_effort();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::instance::FileInstance;
    use crate::open::state::Change;
    use crate::state::Start;
    use crate::tables::PIECE_BYTES;

    #[test]
    fn a_spool_that_was_passed_on_brings_no_published_draft_back_after_a_power_loss() {
        for (start, versions) in [(Start::ResumedMount, vec![1]), (Start::NewMount, vec![])] {
            let directory = tempfile::tempdir().unwrap();
            let (drafts, _) = Draft::load_all(directory.path(), Start::NewMount).unwrap();
            let entry = |version| Entry { size: 1000 * PIECE_BYTES, version, ..Entry::default() };
            let instance = FileInstance { file: 5, number: 0 };
            let mut draft = Draft::new(&drafts, instance, entry(1), vec![HOLE; 1000]);
            draft.state.change = Change::Other;
            draft.save().unwrap();
            let published = encode(&draft.state).unwrap();
            draft.advance(entry(2), vec![7; 1000]);
            let spool = draft.spool.as_ref().unwrap();
            assert_eq!(spool.version(), Some(2));
            assert_eq!(spool.pieces(entry(2).size).unwrap(), [7; 1000]);
            spool.write_state(&published).unwrap();
            // A draft that a resumed mount has kept must not be taken for stale later.
            for start in [start, Start::NewMount] {
                let (_, found) = Draft::load_all(directory.path(), start).unwrap();
                let found: Vec<_> = found.iter().map(|draft| draft.state.entry.version).collect();
                assert_eq!(found, versions);
            }
        }
    }
}
