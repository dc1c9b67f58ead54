//! Makes a draft the next version of its file.
//!
//! The pieces of a large file go ahead in transactions of their own. The last one changes the entry, so other nodes see
//! whole versions. A try whose outcome stayed open can be repeated: the tree knows the draft by its stamp.

use super::error::{FileError, Result};
use super::open::{Change, DraftState, LOCAL, OpenFile};
use super::state::Files;
use super::tables::{Entry, PIECE_BYTES, Piece, PieceId, Tables};

/// How many pieces go into one transaction. It then fits into an entry of the log, and delays no COMMIT for long.
const PIECES_AT_ONCE: usize = 12;

enum Outcome {
    /// `replaced`: where the version is kept that had come in between.
    Published {
        entry: Entry,
        pieces: Vec<PieceId>,
        replaced: Option<String>,
    },
    SetAside(String),
    Nameless,
}

impl Files {
    /// Returns when a majority has what was written. Rule 34: after an error the draft stays, and is tried again.
    pub(super) fn publish(&self, open: &OpenFile) -> Result<()> {
        let _writer = open.writer.lock();
        let state = open.draft.lock().state.clone();
        if !state.is_unpublished() {
            return Ok(());
        }
        let outcome = self.send(open, &state);
        let mut draft = open.draft.lock();
        match outcome {
            Ok(Outcome::Published { entry, pieces, replaced }) => {
                if let Some(kept) = replaced {
                    tracing::warn!(
                        kept,
                        "two programs have changed a file at once; the earlier version is set aside"
                    );
                }
                let size = entry.size;
                draft.rebase(entry, pieces);
                if size != state.entry.size {
                    self.drop_cache_soon(open.instance, size);
                }
                Ok(())
            }
            Ok(Outcome::Nameless) => {
                draft.state.is_nameless = true;
                draft.note();
                Ok(())
            }
            Ok(Outcome::SetAside(kept)) => {
                (draft.state.is_nameless, draft.state.is_fenced) = (true, true);
                draft.note();
                tracing::warn!(
                    kept,
                    "what a program wrote cannot become the file's next version, and is set aside"
                );
                Err(FileError::Errno(libc::EIO))
            }
            Err(error) => {
                draft.keep()?;
                Err(error)
            }
        }
    }

    fn send(&self, open: &OpenFile, state: &DraftState) -> Result<Outcome> {
        let is_gone = |tables: &Tables<'_>| Ok(tables.named(state.entry.id)?.is_none());
        if !state.is_overdue && self.tree.read(is_gone)? && self.tree.change(is_gone)? {
            return Ok(Outcome::Nameless);
        }
        if state.change == Change::Appended
            && let Some(outcome) = self.append(open, state)?
        {
            return Ok(outcome);
        }
        // A piece that was there already may expire meanwhile, and is sent the second time. One that this node lacks, too,
        // is lost.
        for _ in 0..2 {
            match self.replace(open, state) {
                Err(FileError::PieceGone) => {}
                outcome => return outcome,
            }
        }
        self.replace(open, &DraftState { is_fenced: true, ..state.clone() })
    }

    /// The entry that may take the draft as its next version.
    fn target(
        &self,
        tables: &Tables<'_>,
        open: &OpenFile,
        state: &DraftState,
    ) -> Result<Option<Entry>> {
        self.check_lease(state.entry.id)?;
        let is_fenced = state.is_fenced || open.draft.lock().state.is_fenced;
        let Some(entry) = tables.named(state.entry.id)?.filter(|_| !is_fenced) else {
            return Ok(None);
        };
        Ok(self.database_at(&tables.path(entry.id)?)?.is_none().then_some(entry))
    }

    /// Adds what was appended to the newest version, whoever made that.
    fn append(&self, open: &OpenFile, state: &DraftState) -> Result<Option<Outcome>> {
        let own = &state.entry;
        loop {
            let step = self.tree.add(|tables| {
                let Some(mut entry) = self.target(tables, open, state)? else { return Ok(None) };
                let start = tables.appended(own.id, own.stamp)?.unwrap_or(state.base_size);
                let bytes = open.draft.lock().read(
                    &self.tree,
                    start,
                    PIECES_AT_ONCE as u64 * PIECE_BYTES,
                )?;
                let end = start + bytes.len() as u64;
                entry.mtime_ns = own.mtime_ns;
                tables.append(&mut entry, &bytes, own.stamp, end)?;
                Ok(Some((
                    end,
                    Outcome::Published { entry, pieces: tables.pieces(own.id)?, replaced: None },
                )))
            })?;
            if step.as_ref().is_none_or(|(end, _)| *end >= own.size) {
                return Ok(step.map(|(_, outcome)| outcome));
            }
        }
    }

    fn replace(&self, open: &OpenFile, state: &DraftState) -> Result<Outcome> {
        let (own, pieces) = (&state.entry, open.draft.lock().pieces.clone());
        let read = |offset| open.draft.lock().read(&self.tree, offset, PIECE_BYTES);
        self.send_pieces(pieces, read, |tables, pieces| {
            let Some(mut entry) = self.target(tables, open, state)? else {
                // After a power loss, a draft may come back that was published.
                let is_needless = match tables.named(own.id)? {
                    Some(entry) => {
                        state.handles.is_empty()
                            && entry.size == own.size
                            && tables.pieces(own.id)? == pieces
                    }
                    None => !state.is_overdue,
                };
                return if is_needless {
                    Ok(Outcome::Nameless)
                } else {
                    tables.set_aside(own, &pieces, self.defaults).map(Outcome::SetAside)
                };
            };
            let theirs = tables.pieces(own.id)?;
            let is_conflict = entry.version != own.version
                && entry.stamp != own.stamp
                && entry.size > 0
                && theirs != pieces;
            let replaced = is_conflict
                .then(|| tables.set_aside(&entry, &theirs, self.defaults))
                .transpose()?;
            (entry.mtime_ns, entry.stamp) = (own.mtime_ns, own.stamp);
            tables.set_content(&mut entry, &pieces, own.size)?;
            Ok(Outcome::Published { entry, pieces, replaced })
        })
    }

    /// Stores the pieces that are [`LOCAL`]. `read` gives each one by its offset, in order. `finish` runs in the last
    /// transaction, with the ids of all.
    pub(super) fn send_pieces<T>(
        &self,
        mut pieces: Vec<PieceId>,
        mut read: impl FnMut(u64) -> Result<Vec<u8>>,
        finish: impl Fn(&Tables<'_>, Vec<PieceId>) -> Result<T>,
    ) -> Result<T> {
        let mut batch: Vec<(usize, Piece)> = Vec::new();
        let store = |tables: &Tables<'_>, batch: &[(usize, Piece)]| -> Result<Vec<_>> {
            batch.iter().map(|(index, piece)| Ok((*index, tables.store(piece)?))).collect()
        };
        for index in 0..pieces.len() {
            if batch.len() == PIECES_AT_ONCE {
                for (index, id) in self.tree.add(|tables| store(tables, &batch))? {
                    pieces[index] = id;
                }
                batch.clear();
            }
            if pieces[index] == LOCAL {
                batch.push((index, Piece::new(read(index as u64 * PIECE_BYTES)?)));
            }
        }
        self.tree.add(|tables| {
            let mut pieces = pieces.clone();
            for (index, id) in store(tables, &batch)? {
                pieces[index] = id;
            }
            finish(tables, pieces)
        })
    }
}
