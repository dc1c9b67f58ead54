//! The content of files. Equal pieces are stored once, so of a large file only what changed travels.

use std::collections::BTreeMap;
use std::time::Duration;

use rusqlite::params;
use sha2::{Digest, Sha256};

use super::entries::{Entry, FileId, PATH_BYTES_MAX, Permissions, ROOT, join};
use super::layout::{
    HOLE, PieceId, RANGE_PIECES, block_of, decode, encode, is_loose, pieces_of_range, to_bytes,
};
use super::schema::{Format, Tables};
use crate::error::{FileError, Result};
use litefs_py_blocks::{BlockId, PIECE_BYTES};

/// How long a piece stays that was sent ahead of its file.
pub(super) const AHEAD: Duration = Duration::from_hours(1);

const SECOND_NS: i64 = 1_000_000_000;

/// The `expires_ns` of a piece that was sent ahead is a whole second, and that of any other piece is odd. So a node can
/// tell them apart without knowing the writer's clock.
pub(super) fn is_sent_ahead(expires_ns: i64) -> bool {
    expires_ns % SECOND_NS == 0
}

/// The directory for versions that lost against another one (nothing-discarded).
const ASIDE: &[u8] = b"lost+found";

pub struct Piece {
    bytes: Vec<u8>,
    sha256: [u8; 32],
}

impl Piece {
    pub fn new(bytes: Vec<u8>) -> Self {
        Self { sha256: Sha256::digest(&bytes).into(), bytes }
    }

    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl Format {
    pub const fn file_bytes_max(self) -> u64 {
        match self {
            Self::One => 16 << 30,
            Self::Two => 256 << 30,
        }
    }

    pub fn check_size(self, size: u64) -> Result<()> {
        if size > self.file_bytes_max() {
            let why = format!(
                "an ordinary file has at most {} GiB; split it",
                self.file_bytes_max() >> 30
            );
            return Err(FileError::refused(libc::EFBIG, why));
        }
        Ok(())
    }
}

/// What a piece that can grow has in place of a hash.
fn growing_mark(id: PieceId, epoch: u64) -> Vec<u8> {
    to_bytes(&[id, epoch.cast_signed()])
}

impl Tables<'_> {
    pub fn pieces(&self, file: FileId) -> Result<Vec<PieceId>> {
        Ok(decode(&self.content(file)?, (self.format().file_bytes_max() / PIECE_BYTES) as usize))
    }

    /// Zeros follow these bytes, up to the end of the piece or of the file.
    pub fn piece(&self, id: PieceId) -> Result<Vec<u8>> {
        if id == HOLE {
            return Ok(Vec::new());
        }
        if let Some((block, index)) = block_of(id) {
            return Ok((self.read_block)(&self.block(block)?.ok_or(FileError::PieceGone)?, index)?);
        }
        self.value("SELECT bytes FROM piece_bytes WHERE id = ?", [id])?.ok_or(FileError::PieceGone)
    }

    /// How often files use it, or its block. `None`: it has expired.
    pub fn uses(&self, id: PieceId) -> Result<Option<i64>> {
        match block_of(id) {
            Some((block, _)) => self.uses_of_block(block),
            None => self.value("SELECT uses FROM pieces WHERE id = ?", [id]),
        }
    }

    pub fn store(&self, piece: &Piece) -> Result<PieceId> {
        let expires_ns = (self.now_ns / SECOND_NS + AHEAD.as_secs().cast_signed()) * SECOND_NS;
        if let Some(id) = self.value("SELECT id FROM pieces WHERE sha256 = ?", [piece.sha256])? {
            self.run(
                "UPDATE pieces SET expires_ns = ? WHERE id = ? AND uses = 0",
                [expires_ns, id],
            )?;
            return Ok(id);
        }
        self.insert_piece(self.next_number()?, &piece.sha256, &piece.bytes, expires_ns)
    }

    fn insert_piece(
        &self,
        id: PieceId,
        sha256: &[u8],
        bytes: &[u8],
        expires_ns: i64,
    ) -> Result<PieceId> {
        self.run("INSERT INTO pieces VALUES (?, ?, 0, ?)", params![id, sha256, expires_ns])?;
        self.run("INSERT INTO piece_bytes VALUES (?, ?)", params![id, bytes])?;
        Ok(id)
    }

    /// Rule 85: whether appends may fill the zeros of this piece. It has no hash, by which another file could come to
    /// share it, and no second use. It is from this epoch, so no writer on another node has begun with it. Packing
    /// compares ids only, so its range must not be one that is packed.
    fn may_grow(&self, pieces: &[PieceId], index: usize, epoch: Option<u64>) -> Result<bool> {
        let (Some(id), Some(epoch)) = (pieces.get(index), epoch) else { return Ok(false) };
        let query = "SELECT sha256 = ? AND uses = 1 FROM pieces WHERE id = ?";
        let range = pieces_of_range(index / RANGE_PIECES, pieces.len());
        let is_private = self.value(query, params![growing_mark(*id, epoch), id])? == Some(true);
        Ok(is_private && !is_loose(&pieces[range]))
    }

    /// Gives the file a new version. Rule 33: fails if one of its pieces has expired.
    pub fn set_content(&self, entry: &mut Entry, pieces: &[PieceId], size: u64) -> Result<()> {
        self.format().check_size(size)?;
        self.set_pieces(entry.id, pieces)?;
        (entry.size, entry.version) = (size, self.next_number()?);
        self.update(entry)
    }

    /// Changes where the content is, and nothing that programs see.
    pub fn set_pieces(&self, file: FileId, pieces: &[PieceId]) -> Result<()> {
        let old = self.pieces(file)?;
        let (mut of_pieces, mut of_blocks) =
            (BTreeMap::<PieceId, i64>::new(), BTreeMap::<BlockId, i64>::new());
        for index in 0..old.len().max(pieces.len()) {
            let [before, now] = [&old, pieces].map(|all| all.get(index).copied().unwrap_or(HOLE));
            for (id, change) in [(before, -1), (now, 1)] {
                match block_of(id) {
                    _ if before == now || id == HOLE => {}
                    Some((block, _)) => *of_blocks.entry(block).or_default() += change,
                    None => *of_pieces.entry(id).or_default() += change,
                }
            }
        }
        for (id, change) in of_pieces.into_iter().filter(|(_, change)| *change != 0) {
            let add = "UPDATE pieces SET uses = uses + ?, expires_ns = ? WHERE id = ?";
            if self.run(add, [change, (self.now_ns + self.expiry_ns) | 1, id])? == 0 {
                return Err(FileError::PieceGone);
            }
        }
        for (id, change) in of_blocks.into_iter().filter(|(_, change)| *change != 0) {
            self.add_uses_of_block(id, change)?;
        }
        let content = encode(pieces, self.has_blocks());
        self.run("UPDATE entries SET content = ? WHERE id = ?", params![content, file])?;
        if old.len().max(pieces.len()) > 1 {
            self.note_looseness(file, pieces)?;
        }
        Ok(())
    }

    /// Lists a file in `loose_files`, or takes it off. A range that keeps changing is not packed at once.
    pub(super) fn note_looseness(&self, file: FileId, pieces: &[PieceId]) -> Result<()> {
        if !self.has_blocks() {
            return Ok(());
        }
        if pieces.chunks(RANGE_PIECES).any(is_loose) {
            let due_ns = self.now_ns + self.expiry_ns / 4;
            self.run("INSERT OR IGNORE INTO loose_files VALUES (?, ?)", [file, due_ns]).map(drop)
        } else {
            self.run("DELETE FROM loose_files WHERE file = ?", [file]).map(drop)
        }
    }

    /// Up to which size this node has appended the draft with this stamp.
    pub fn appended(&self, file: FileId, stamp: i64) -> Result<Option<u64>> {
        let size = self.value(
            "SELECT size FROM appends WHERE file = ? AND node = ? AND stamp = ?",
            [file, self.node, stamp],
        )?;
        Ok(size.map(i64::cast_unsigned))
    }

    /// `draft_size` is where these bytes end in the draft with this stamp.
    ///
    /// With the `epoch` of a sole writer, the file's last piece is padded with zeros, and later appends overwrite those. SQLite then
    /// changes only the pages that differ (`btreeOverwriteCell`, btree.c). Readers of earlier versions stop at their own
    /// size, so they see no change.
    pub fn append(
        &self,
        entry: &mut Entry,
        bytes: &[u8],
        (stamp, draft_size): (i64, u64),
        epoch: Option<u64>,
    ) -> Result<()> {
        let (mut pieces, index) = (self.pieces(entry.id)?, (entry.size / PIECE_BYTES) as usize);
        let last = pieces.get(index).copied().unwrap_or(HOLE);
        let mut tail = self.piece(last)?;
        let room = if self.may_grow(&pieces, index, epoch)? { tail.len() } else { 0 };
        tail.resize((entry.size % PIECE_BYTES) as usize, 0);
        tail.extend(bytes);
        if tail.len() <= room {
            tail.resize(room, 0);
            self.run("UPDATE piece_bytes SET bytes = ? WHERE id = ?", params![tail, last])?;
        } else {
            pieces.truncate(index);
            for mut piece in tail.chunks(PIECE_BYTES as usize).map(<[u8]>::to_vec) {
                pieces.push(
                    if let Some(epoch) = epoch.filter(|_| piece.len() < PIECE_BYTES as usize) {
                        piece.resize(piece.len().next_power_of_two(), 0);
                        let id = self.next_number()?;
                        self.insert_piece(id, &growing_mark(id, epoch), &piece, 0)?
                    } else {
                        self.store(&Piece::new(piece))?
                    },
                );
            }
        }
        self.run(
            "REPLACE INTO appends VALUES (?, ?, ?, ?)",
            [entry.id, self.node, stamp, draft_size.cast_signed()],
        )?;
        entry.stamp = stamp;
        self.set_content(entry, &pieces, entry.size + bytes.len() as u64)
    }

    /// Stores a version as a separate file in `lost+found`, and returns its new path. That repeats the directories of
    /// `path`, the file's own path. `owner` owns these directories, and nobody else may enter them.
    pub fn set_aside(
        &self,
        version: &Entry,
        pieces: &[PieceId],
        path: &[u8],
        owner: Permissions,
    ) -> Result<String> {
        let permissions = Permissions { mode: libc::S_IFDIR | 0o700, ..owner };
        let (folders, name) =
            path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1));
        let end = &name[name.len().saturating_sub(200)..];
        let name = [format!("{:016x}-", version.stamp ^ version.version).as_bytes(), end].concat();
        // The path may be too long, or somebody's file may have the name of one of the directories.
        let within = join(ASIDE, folders);
        let places = [&within[..], ASIDE]
            .into_iter()
            .filter(|place| place.len() + name.len() < PATH_BYTES_MAX);
        let folder = places
            .map(|place| self.make_folders(place, permissions))
            .find_map(Result::ok)
            .unwrap_or(ROOT);
        let mut entry = match self.child(folder, &name)?.filter(Entry::is_file) {
            Some(entry) => entry,
            None => self.insert(folder, &name, version.permissions, b"")?,
        };
        entry.mtime_ns = version.mtime_ns;
        self.set_content(&mut entry, pieces, version.size)?;
        Ok(String::from_utf8_lossy(&self.path(entry.id)?).into_owned())
    }
}
