//! Moves an open file's draft onto another base.
//!
//! A [`Draft`] is a committed version of a file, its *base*, plus the writes that only this node has. Content is a list
//! of the ids of *pieces* of 64 KiB: `base` has those of the base, and `pieces` those of the present content. `state`
//! has the metadata, with the file's size and version in `state.entry`, and the open FUSE handles.
//!
//! The base changes in three ways:
//!
//! | Method | The new base | The draft |
//! |---|---|---|
//! | [`Draft::rebase`] | Has other content, such as another node's changes | Is replaced by one without writes |
//! | [`Draft::rebase_after_own_commit`] | Is the version that this draft has become | Is replaced by one without writes |
//! | [`Draft::follow_packing`] | Is the same version, with new ids for its pieces | Stays, and takes those ids |
//!
//! Each draft is saved on the disk, so that the *next daemon*, the process after a restart, can continue it. A changed
//! or large draft has a file of its own, a *spool*, with its `state`, its ids and its written bytes. Any other has a
//! *slot* in a shared file. A spool's name has `instance`, which identifies the open version of the file, and `serial`,
//! which counts the drafts of that instance.

use std::io;

use super::{Draft, is_in_cluster};
use crate::open::spool::{IDS_PER_PAGE, Spool};
use crate::open::stored::encode;
use crate::tables::{Entry, PieceId};

impl Draft {
    /// Starts a new draft from this version, for the same programs. Returns the old draft, which can still be read.
    pub fn rebase(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let new = self.successor(entry, pieces);
        self.replace_with(new)
    }

    /// Like [`Self::rebase`], for a version with exactly the content of this draft.
    ///
    /// If the ids fill more than one page of the spool, the new draft reuses the spool, which saves writing them all
    /// again. A spool that may have been synced is never reused. The rewrite is not synced, so after a power loss the
    /// disk could still have the old draft, whose writes are committed already.
    pub fn rebase_after_own_commit(&mut self, entry: Entry, pieces: Vec<PieceId>) {
        let mut new = self.successor(entry, pieces);
        if new.pieces.len() > IDS_PER_PAGE
            && new.pieces.len() == self.pieces.len()
            && let Some(spool) = self.spool.as_mut().filter(|spool| !spool.may_have_been_synced())
        {
            match new.rewrite_spool(spool, &self.pieces) {
                Ok(()) => new.spool = self.spool.take(),
                Err(error) => tracing::debug!(%error, "a draft needs a new spool"),
            }
        }
        self.replace_with(new);
    }

    /// Rewrites the previous draft's spool, which has the ids `old_pieces`, for this draft. After each step, the spool
    /// describes the same content as before, so the daemon may be killed in between.
    fn rewrite_spool(&self, spool: &mut Spool, old_pieces: &[PieceId]) -> io::Result<()> {
        spool.change_piece_ids(old_pieces, &self.pieces)?;
        spool.write_state(&encode(&self.state)?)?;
        // The new ids refer to the cluster's copy of the written bytes, so the spool's copy can go.
        spool.drop_written_bytes()?;
        // The name gets the new base's version. If a power loss keeps the name but loses the state written above, the
        // two versions differ, and the next daemon discards the outdated draft.
        spool.add_version_to_name(self.instance, self.serial, self.state.entry.version)
    }

    /// Returns an unchanged draft of this version. It takes over what describes the programs that have the file open,
    /// and nothing that describes their writes.
    fn successor(&mut self, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let mut new = Self::new(&self.directory, self.instance, entry, pieces);
        // The higher serial number tells the next daemon which of the two drafts is the newer one.
        new.serial = self.serial + 1;
        new.state.handles = std::mem::take(&mut self.state.handles);
        new.state.handle_details = std::mem::take(&mut self.state.handle_details);
        // `rewrites` says that a handle was opened with `O_TRUNC` and has read no committed version since, so its writes
        // depend on no earlier content. A read-write handle loses the flag, because it can read the new base.
        for opener in new.state.handle_details.openers.values_mut() {
            opener.rewrites &= !opener.is_read_write;
        }
        // A program must not overwrite bytes from another node that it has not read. That holds in the new draft too.
        new.unread_changes = std::mem::take(&mut self.unread_changes);
        // This is the number of the last FUSE request that appended, so that a resent request does not append twice.
        new.state.last_append = self.state.last_append;
        // The stage says whether the draft may be committed. If the old one was barred from that, so is the new one.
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
    /// moves their content into *blocks*, immutable files of up to 4 MiB, without changing their version. The old
    /// pieces are deleted soon afterwards.
    pub fn follow_packing(&mut self, packed: Vec<PieceId>) -> io::Result<()> {
        if self.base.as_ref() == Some(&packed) {
            return Ok(());
        }
        // Only the pieces that the draft still shares with the base get new ids. Holes and local pieces keep theirs.
        for (id, packed_id) in self.pieces.iter_mut().zip(&packed) {
            if is_in_cluster(*id) {
                *id = *packed_id;
            }
        }
        self.base = Some(packed);
        if let Some(spool) = &self.spool {
            return spool.write_piece_ids(0, &self.pieces);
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
    use crate::tables::{HOLE, PIECE_BYTES};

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
            draft.rebase_after_own_commit(entry(2), vec![7; 1000]);
            let spool = draft.spool.as_ref().unwrap();
            assert_eq!(spool.base_version(), Some(2));
            assert_eq!(spool.piece_ids(entry(2).size).unwrap(), [7; 1000]);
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
