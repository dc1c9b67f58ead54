//! The content of files. Equal pieces are stored once, so of a large file only what changed travels.

use std::collections::BTreeMap;
use std::time::Duration;

use rusqlite::params;
use sha2::{Digest, Sha256};

use super::entries::{Entry, FileId, PATH_BYTES_MAX, Permissions, ROOT, join};
use super::layout::{HOLE, PieceId, RANGE_PIECES, block_of, decode, encode, is_loose, is_patch};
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
            Self::Two | Self::Three => 256 << 30,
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

impl Tables<'_> {
    pub fn pieces(&self, file: FileId) -> Result<Vec<PieceId>> {
        Ok(decode(&self.content(file)?, (self.format().file_bytes_max() / PIECE_BYTES) as usize))
    }

    /// Zeros follow these bytes, up to the end of the piece or of the file.
    pub fn piece(&self, id: PieceId) -> Result<Vec<u8>> {
        if id == HOLE {
            return Ok(Vec::new());
        }
        if is_patch(id) {
            let (base, patches) = self.unpatched(id)?;
            let mut piece = self.piece(base)?;
            for patch in patches {
                patch.apply_to(&mut piece);
            }
            return Ok(piece);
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
        if let Some(id) = self.with_hash(piece.sha256)? {
            self.run(
                "UPDATE pieces SET expires_ns = ? WHERE id = ? AND uses = 0",
                [expires_ns, id],
            )?;
            return Ok(id);
        }
        let id = self.next_number()?;
        self.insert_piece(id, Some(piece.sha256), &piece.bytes, expires_ns).map(|()| id)
    }

    /// The id of the piece that has these bytes, or else a new one.
    pub fn id_for(&self, bytes: &[u8]) -> Result<PieceId> {
        self.with_hash(Sha256::digest(bytes).into())?.map_or_else(|| self.next_number(), Ok)
    }

    fn with_hash(&self, sha256: [u8; 32]) -> Result<Option<PieceId>> {
        self.value("SELECT id FROM pieces WHERE sha256 = ?", [sha256])
    }

    /// Stores a piece under the id from [`Self::id_for`]. Since then, that piece may have expired, or an equal one may have
    /// been stored.
    pub(super) fn store_as(&self, id: PieceId, bytes: &[u8]) -> Result<()> {
        if self.uses(id)?.is_some() {
            return Ok(());
        }
        let sha256 = Sha256::digest(bytes).into();
        let unique = self.with_hash(sha256)?.is_none().then_some(sha256);
        self.insert_piece(id, unique, bytes, self.expires_ns())
    }

    fn insert_piece(
        &self,
        id: PieceId,
        sha256: Option<[u8; 32]>,
        bytes: &[u8],
        expires_ns: i64,
    ) -> Result<()> {
        self.run("INSERT INTO pieces VALUES (?, ?, 0, ?)", params![id, sha256, expires_ns])?;
        self.run("INSERT INTO piece_bytes VALUES (?, ?)", params![id, bytes]).map(drop)
    }

    /// The `expires_ns` of a piece whose last use ends now.
    pub(super) fn expires_ns(&self) -> i64 {
        (self.now_ns + self.expiry_ns) | 1
    }

    /// Rule 33: fails if the piece has expired. Rule 85: the first and the last use of a patch count for its base.
    fn add_uses(&self, id: PieceId, change: i64) -> Result<()> {
        if let Some((block, _)) = block_of(id) {
            return self.add_uses_of_block(block, change);
        }
        if id == HOLE {
            return Ok(());
        }
        let add = "UPDATE pieces SET uses = uses + ?, expires_ns = ? WHERE id = ?";
        if self.run(add, [change, self.expires_ns(), id])? == 0 {
            return Err(FileError::PieceGone);
        }
        if is_patch(id) && self.uses(id)? == Some(change.max(0)) {
            self.add_uses(self.base_of(id)?, change.signum())?;
        }
        Ok(())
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
        let mut of_pieces = BTreeMap::<PieceId, i64>::new();
        let mut of_blocks = BTreeMap::<BlockId, i64>::new();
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
        // The new uses come first, so that the chain beneath a new patch is not released in between.
        let added = of_pieces.iter().filter(|(_, change)| **change > 0);
        for (id, change) in added.chain(of_pieces.iter().filter(|(_, change)| **change < 0)) {
            self.add_uses(*id, *change)?;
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

    pub(super) fn note_appended(&self, file: FileId, stamp: i64, draft_size: u64) -> Result<()> {
        let values = [file, self.node, stamp, draft_size.cast_signed()];
        self.run("REPLACE INTO appends VALUES (?, ?, ?, ?)", values).map(drop)
    }

    /// `draft_size` is where these bytes end in the draft with this stamp.
    pub fn append(
        &self,
        entry: &mut Entry,
        bytes: &[u8],
        (stamp, draft_size): (i64, u64),
    ) -> Result<()> {
        let mut pieces = self.pieces(entry.id)?;
        let index = (entry.size / PIECE_BYTES) as usize;
        let mut tail = self.piece(pieces.get(index).copied().unwrap_or(HOLE))?;
        tail.resize((entry.size % PIECE_BYTES) as usize, 0);
        tail.extend(bytes);
        pieces.truncate(index);
        for piece in tail.chunks(PIECE_BYTES as usize) {
            pieces.push(self.store(&Piece::new(piece.to_vec()))?);
        }
        self.note_appended(entry.id, stamp, draft_size)?;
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
