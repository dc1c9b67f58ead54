//! An open file as programs on this node see it: the version that they opened, and what they have written since.
//!
//! Each change is in the spool before it is answered. The kernel repeats what a killed daemon had not answered.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::spool::{Instance, Spool};
use crate::files::error::{FileError, Result};
use crate::files::tables::{Entry, HOLE, PIECE_BYTES, PieceId, check_size, now_ns};
use crate::files::tree::{Tree, check_reserve};

/// A piece that is in the spool.
pub const LOCAL: PieceId = -1;

/// Drafts leave this much of the disk to the log and the databases.
const FREE_BYTES_MIN: u64 = 256 << 20;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Change {
    #[default]
    None,
    /// By `O_TRUNC`, and nothing was written since.
    Emptied,
    /// With `O_APPEND` alone.
    Appended,
    Rewritten,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DraftState {
    /// Its version is the one that was opened. Size, time and stamp are the draft's own.
    pub entry: Entry,
    pub base_size: u64,
    pub change: Change,
    /// Whether each handle may write.
    pub handles: BTreeMap<u64, bool>,
    /// A close or a sync has failed.
    pub is_overdue: bool,
    /// Nothing of it is published any more.
    pub is_nameless: bool,
    /// It must not become the file's next version: its lock is lost, or its program never closed it.
    pub is_fenced: bool,
    /// The last request that appended.
    pub last_append: u64,
}

impl DraftState {
    pub fn is_unpublished(&self) -> bool {
        self.change != Change::None && !self.is_nameless
    }
}

pub struct Draft {
    pub(in crate::files) state: DraftState,
    pub(in crate::files) pieces: Vec<PieceId>,
    folder: PathBuf,
    instance: Instance,
    serial: u64,
    /// `None`: the disk had no room for it. Programs can still read.
    spool: Option<Spool>,
}

impl Draft {
    pub fn new(folder: &Path, instance: Instance, entry: Entry, pieces: Vec<PieceId>) -> Self {
        let state = DraftState {
            base_size: entry.size,
            entry: Entry { stamp: rand::random(), ..entry },
            ..DraftState::default()
        };
        Self { state, pieces, folder: folder.to_owned(), instance, serial: 0, spool: None }
    }

    /// Those that the last daemon left.
    pub fn load_all(folder: &Path) -> io::Result<Vec<Self>> {
        let mut drafts: Vec<Self> = Vec::new();
        for (instance, serial) in Spool::list(folder)?.into_iter().rev() {
            let spool = Spool::open(folder, instance, serial, false)?;
            match postcard::from_bytes::<DraftState>(&spool.state()?) {
                Ok(state) if drafts.last().is_none_or(|later| later.instance != instance) => {
                    let pieces = spool.pieces(state.entry.size)?;
                    drafts.push(Self {
                        state,
                        pieces,
                        folder: folder.to_owned(),
                        instance,
                        serial,
                        spool: Some(spool),
                    });
                }
                _ => spool.remove(false),
            }
        }
        Ok(drafts)
    }

    pub fn instance(&self) -> Instance {
        self.instance
    }

    /// Begins anew with this version, for the same programs.
    pub fn rebase(&mut self, entry: Entry, pieces: Vec<PieceId>) {
        let mut new = Self::new(&self.folder, self.instance, entry, pieces);
        new.serial = self.serial + 1;
        new.state.handles = std::mem::take(&mut self.state.handles);
        (new.state.last_append, new.state.is_fenced) =
            (self.state.last_append, self.state.is_fenced);
        new.note();
        std::mem::replace(self, new).discard();
    }

    pub fn discard(&mut self) {
        if let Some(spool) = self.spool.take() {
            spool.remove(self.state.is_overdue);
        }
    }

    fn spool(&mut self) -> io::Result<&Spool> {
        let spool = if let Some(spool) = self.spool.take() {
            spool
        } else {
            let spool = Spool::open(&self.folder, self.instance, self.serial, true)?;
            spool.write_pieces(0, &self.pieces)?;
            spool
        };
        Ok(self.spool.insert(spool))
    }

    fn save(&mut self) -> io::Result<()> {
        let state = postcard::to_allocvec(&self.state).map_err(io::Error::other)?;
        self.spool()?.write_state(&state)
    }

    /// Saves a change of the state that no program depends on while this daemon runs.
    pub fn note(&mut self) {
        if let Err(error) = self.save() {
            tracing::debug!(%error, "the next daemon will not know of an open file");
        }
    }

    /// Rule 34: from now on it survives a power loss, until it is published.
    pub fn keep(&mut self) -> io::Result<()> {
        self.state.is_overdue = true;
        self.save()?;
        self.spool()?.sync()
    }

    /// Returns fewer bytes only at the end of the file.
    pub fn read(&self, tree: &Tree, offset: u64, len: u64) -> Result<Vec<u8>> {
        let mut bytes = vec![0; len.min(self.state.entry.size.saturating_sub(offset)) as usize];
        let (mut rest, mut at) = (bytes.as_mut_slice(), offset);
        while !rest.is_empty() {
            let within = (at % PIECE_BYTES) as usize;
            let (part, after) = rest.split_at_mut(rest.len().min(PIECE_BYTES as usize - within));
            match self.pieces.get((at / PIECE_BYTES) as usize).copied().unwrap_or(HOLE) {
                HOLE => {}
                LOCAL => self.spool.as_ref().ok_or(FileError::PieceGone)?.read(at, part)?,
                id => {
                    let piece = tree.read(|tables| tables.piece(id))?;
                    let stored =
                        piece.get(within..piece.len().min(within + part.len())).unwrap_or_default();
                    part[..stored.len()].copy_from_slice(stored);
                }
            }
            (at, rest) = (at + part.len() as u64, after);
        }
        Ok(bytes)
    }

    /// Copies a piece into the spool, unless it is there.
    pub fn make_local(&mut self, tree: &Tree, index: usize) -> Result<()> {
        let Some(id) = self.pieces.get(index).copied().filter(|id| *id != LOCAL) else {
            return Ok(());
        };
        check_reserve(&self.folder, FREE_BYTES_MIN)?;
        if id != HOLE {
            let bytes = tree.read(|tables| tables.piece(id))?;
            self.spool()?.write(index as u64 * PIECE_BYTES, &bytes)?;
        }
        self.spool()?.write_pieces(index, &[LOCAL])?;
        self.pieces[index] = LOCAL;
        Ok(())
    }

    pub fn write(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        self.put(tree, offset, bytes)?;
        self.changed(Change::Rewritten)
    }

    /// Returns where the bytes begin.
    pub fn append(&mut self, tree: &Tree, request: u64, bytes: &[u8]) -> Result<u64> {
        if self.state.last_append != request {
            self.put(tree, self.state.entry.size, bytes)?;
            self.state.last_append = request;
            let only_appends = matches!(self.state.change, Change::None | Change::Appended);
            self.changed(if only_appends { Change::Appended } else { Change::Rewritten })?;
        }
        Ok(self.state.entry.size.saturating_sub(bytes.len() as u64))
    }

    fn put(&mut self, tree: &Tree, offset: u64, bytes: &[u8]) -> Result<()> {
        let (size, end) = (self.state.entry.size, offset.saturating_add(bytes.len() as u64));
        self.resize(size.max(end))?;
        let mut touched = offset / PIECE_BYTES..end.div_ceil(PIECE_BYTES);
        let done = touched.try_for_each(|index| self.make_local(tree, index as usize));
        let done = done.and_then(|()| Ok(self.spool()?.write(offset, bytes)?));
        if done.is_err() {
            self.resize(size)?;
        }
        done
    }

    pub fn truncate(&mut self, tree: &Tree, size: u64, change: Change) -> Result<()> {
        if size < self.state.entry.size && !size.is_multiple_of(PIECE_BYTES) {
            self.make_local(tree, (size / PIECE_BYTES) as usize)?;
        }
        self.resize(size)?;
        self.changed(change)
    }

    fn resize(&mut self, size: u64) -> Result<()> {
        check_size(size)?;
        let (old, new) = (self.pieces.len(), size.div_ceil(PIECE_BYTES) as usize);
        if size < self.state.entry.size {
            self.spool()?.truncate(size)?;
        }
        self.spool()?.write_pieces(old, &vec![HOLE; new.saturating_sub(old)])?;
        self.pieces.resize(new, HOLE);
        self.state.entry.size = size;
        Ok(())
    }

    fn changed(&mut self, change: Change) -> Result<()> {
        (self.state.change, self.state.entry.mtime_ns) = (change, now_ns());
        Ok(self.save()?)
    }
}
