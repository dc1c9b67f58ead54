//! Keeps a *draft*, an open file with the writes that only this node has, on the disk for the next daemon.
//!
//! A changed draft is in a *spool*, a file of its own, which has each write before that is answered. An unchanged draft
//! needs no spool, and is in a *slot* of a file that all drafts share. Both hold the draft's metadata, its `state`, and
//! the ids of its *pieces* (64 KiB of content each).
//!
//! Neither is normally synced, so they survive a restart of the daemon, but no power loss. The spool is synced only
//! when the draft cannot be *published* (committed as the file's next version) for now.

use std::io;

use super::Draft;
use crate::instance::FileInstance;
use crate::open::slots::SlotContent;
use crate::open::spool::Spool;
use crate::open::stage::Failure;
use crate::open::state::Change;
use crate::open::stored::encode;

impl Draft {
    /// Removes the draft's slot and spool, so that the next daemon does not find it.
    pub fn discard(&mut self) {
        self.clear_slot();
        if let Some(spool) = self.spool.take() {
            spool.remove();
        }
    }

    pub(super) fn clear_slot(&mut self) {
        if let Some(slot) = self.slot.take() {
            self.directory.slots.clear(slot);
        }
    }

    /// Returns the spool, and creates it if the draft has none yet.
    pub(super) fn ensure_spool(&mut self) -> io::Result<&mut Spool> {
        let spool = if let Some(spool) = self.spool.take() {
            spool
        } else {
            let spool = Spool::create(&self.directory.path, self.instance, self.serial)?;
            // A new spool has no ids yet, so this writes all of them.
            spool.change_piece_ids(&[], &self.pieces)?;
            spool.write_state(&encode(&self.state)?)?;
            self.clear_slot();
            spool
        };
        Ok(self.spool.insert(spool))
    }

    /// Writes the state to a slot if the draft is unchanged and small enough, and otherwise to the spool.
    pub(super) fn save(&mut self) -> io::Result<()> {
        let state = encode(&self.state)?;
        if self.spool.is_none() && self.state.change == Change::None {
            let FileInstance { file, number } = self.instance;
            let serial = self.serial;
            let state = state.clone();
            let pieces = self.pieces.clone();
            // `has_blocks` is always true, and remains only as a part of the stored format.
            let content = SlotContent { file, number, serial, has_blocks: true, state, pieces };
            let has_fitted = self.directory.slots.write(&mut self.slot, &content)?;
            if has_fitted {
                return Ok(());
            }
        }
        self.ensure_spool()?.write_state(&state)
    }

    /// Saves a change of the state that only the next daemon needs. A failure is only logged.
    pub fn save_best_effort(&mut self) {
        if let Err(error) = self.save() {
            tracing::debug!(%error, "the next daemon will not know of an open file");
        }
    }

    /// Keeps the draft from becoming the file's next version. Its writes go to `lost+found`, and its handles get EIO.
    pub fn fence(&mut self) {
        self.state.stage = self.state.stage.fenced();
        self.save_best_effort();
    }

    /// Gives up publishing the draft, because the file has lost its last name.
    pub fn mark_removed(&mut self) {
        self.state.stage = self.state.stage.removed();
        self.save_best_effort();
    }

    /// Marks the draft as overdue after a failed attempt to publish it, and syncs it, so that it survives a power loss.
    pub fn mark_overdue_and_sync(&mut self, failure: Failure) -> io::Result<()> {
        self.state.stage = self.state.stage.failed(failure);
        self.sync()
    }

    /// Makes the draft survive a power loss. Call it when the spool may stay the only copy of some bytes for long.
    pub fn sync(&mut self) -> io::Result<()> {
        self.save()?;
        self.ensure_spool()?.sync()
    }
}
