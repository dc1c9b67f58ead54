//! The content of files. Equal pieces are stored once, so of a large file only what changed travels.

use std::collections::BTreeMap;

use rusqlite::params;
use sha2::{Digest, Sha256};

use super::entries::{Entry, FileId, PATH_BYTES_MAX, Permissions, REMOVED, ROOT, join};
use super::schema::Tables;
use crate::files::error::{FileError, Result};

pub type PieceId = i64;

pub const PIECE_BYTES: u64 = 64 << 10;
pub const FILE_BYTES_MAX: u64 = 16 << 30;

/// A piece of zeros, which is not stored.
pub const HOLE: PieceId = 0;

/// How long a removed entry stays; a piece that no file uses any more; and one that was sent ahead of its file.
const REMOVED_NS: i64 = 10_000_000_000;
const UNUSED_NS: i64 = 120_000_000_000;
const AHEAD_NS: i64 = 3_600_000_000_000;

/// How many entries, and how many pieces, one transaction deletes.
const EXPIRED_AT_ONCE: i64 = 128;

/// The folder for versions that lost against another one (nothing-discarded).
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

pub fn check_size(size: u64) -> Result<()> {
    if size > FILE_BYTES_MAX {
        let why = format!(
            "a file that is no database has at most {} GiB; split it",
            FILE_BYTES_MAX >> 30
        );
        return Err(FileError::refused(libc::EFBIG, why));
    }
    Ok(())
}

pub fn pack(pieces: &[PieceId]) -> Vec<u8> {
    pieces.iter().flat_map(|id| id.to_be_bytes()).collect()
}

pub fn unpack(bytes: &[u8]) -> Vec<PieceId> {
    bytes.as_chunks().0.iter().map(|id| PieceId::from_be_bytes(*id)).collect()
}

impl Tables<'_> {
    pub fn pieces(&self, file: FileId) -> Result<Vec<PieceId>> {
        Ok(unpack(&self.content(file)?))
    }

    /// Zeros follow these bytes, up to the end of the piece or of the file.
    pub fn piece(&self, id: PieceId) -> Result<Vec<u8>> {
        if id == HOLE {
            return Ok(Vec::new());
        }
        self.value("SELECT bytes FROM piece_bytes WHERE id = ?", [id])?.ok_or(FileError::PieceGone)
    }

    /// How often files use it. `None`: it has expired.
    pub fn uses(&self, id: PieceId) -> Result<Option<i64>> {
        self.value("SELECT uses FROM pieces WHERE id = ?", [id])
    }

    pub fn store(&self, piece: &Piece) -> Result<PieceId> {
        let expires_ns = self.now_ns + AHEAD_NS;
        if let Some(id) = self.value("SELECT id FROM pieces WHERE sha256 = ?", [piece.sha256])? {
            self.run(
                "UPDATE pieces SET expires_ns = ? WHERE id = ? AND uses = 0",
                [expires_ns, id],
            )?;
            return Ok(id);
        }
        let id = self.next_number()?;
        self.run("INSERT INTO pieces VALUES (?, ?, 0, ?)", params![id, piece.sha256, expires_ns])?;
        self.run("INSERT INTO piece_bytes VALUES (?, ?)", params![id, piece.bytes])?;
        Ok(id)
    }

    /// Gives the file a new version. Rule 33: fails if one of its pieces has expired.
    pub fn set_content(&self, entry: &mut Entry, pieces: &[PieceId], size: u64) -> Result<()> {
        check_size(size)?;
        let mut changes = BTreeMap::<PieceId, i64>::new();
        for (id, change) in
            self.pieces(entry.id)?.iter().map(|id| (id, -1)).chain(pieces.iter().map(|id| (id, 1)))
        {
            *changes.entry(*id).or_default() += change;
        }
        for (id, change) in changes.into_iter().filter(|(id, change)| *id != HOLE && *change != 0) {
            if self.run(
                "UPDATE pieces SET uses = uses + ?, expires_ns = ? WHERE id = ?",
                [change, self.now_ns + UNUSED_NS, id],
            )? == 0
            {
                return Err(FileError::PieceGone);
            }
        }
        self.run("UPDATE entries SET content = ? WHERE id = ?", params![pack(pieces), entry.id])?;
        (entry.size, entry.version) = (size, self.next_number()?);
        self.update(entry)
    }

    /// Up to which size this node has appended the draft with this stamp.
    pub fn appended(&self, file: FileId, stamp: i64) -> Result<Option<u64>> {
        let size = self.value(
            "SELECT size FROM appends WHERE file = ? AND node = ? AND stamp = ?",
            [file, self.node, stamp],
        )?;
        Ok(size.map(i64::cast_unsigned))
    }

    /// `draft_size`: where these bytes end in the draft with this stamp.
    pub fn append(
        &self,
        entry: &mut Entry,
        bytes: &[u8],
        stamp: i64,
        draft_size: u64,
    ) -> Result<()> {
        let mut pieces = self.pieces(entry.id)?;
        let begun = pieces.split_off(pieces.len().min((entry.size / PIECE_BYTES) as usize));
        let mut tail = self.piece(begun.first().copied().unwrap_or(HOLE))?;
        tail.resize((entry.size % PIECE_BYTES) as usize, 0);
        tail.extend(bytes);
        for piece in tail.chunks(PIECE_BYTES as usize) {
            pieces.push(self.store(&Piece::new(piece.to_vec()))?);
        }
        self.run(
            "REPLACE INTO appends VALUES (?, ?, ?, ?)",
            [entry.id, self.node, stamp, draft_size.cast_signed()],
        )?;
        entry.stamp = stamp;
        self.set_content(entry, &pieces, entry.size + bytes.len() as u64)
    }

    /// Keeps a version as a file of its own, and returns its path. That repeats the folders of `path`, the file's own
    /// path. Pieces that have expired become zeros. `keeper`: the owner of these folders, who alone may enter them.
    pub fn set_aside(
        &self,
        version: &Entry,
        pieces: &[PieceId],
        path: &[u8],
        keeper: Permissions,
    ) -> Result<String> {
        let permissions = Permissions { mode: libc::S_IFDIR | 0o700, ..keeper };
        let (folders, name) =
            path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1));
        let end = &name[name.len().saturating_sub(200)..];
        let name = [format!("{:016x}-", version.stamp ^ version.version).as_bytes(), end].concat();
        // The path may be too long, or somebody's file may have the name of one of the folders.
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
        let left: Result<Vec<_>> =
            pieces.iter().map(|id| Ok(self.uses(*id)?.map_or(HOLE, |_| *id))).collect();
        entry.mtime_ns = version.mtime_ns;
        self.set_content(&mut entry, &left?, version.size)?;
        Ok(String::from_utf8_lossy(&self.path(entry.id)?).into_owned())
    }

    fn expired(&self) -> Result<(Vec<Entry>, Vec<PieceId>)> {
        let unused = "SELECT id FROM pieces WHERE uses = 0 AND expires_ns <= ? LIMIT ?";
        Ok((
            self.entries(
                "parent = ? AND ctime_ns <= ? LIMIT ?",
                [REMOVED, self.now_ns - REMOVED_NS, EXPIRED_AT_ONCE],
            )?,
            self.rows(unused, [self.now_ns, EXPIRED_AT_ONCE], |row| row.get(0))?,
        ))
    }

    pub fn has_expired(&self) -> Result<bool> {
        Ok(self.expired()? != Default::default())
    }

    /// Deletes some of what has expired.
    pub fn expire(&self) -> Result<()> {
        let (entries, pieces) = self.expired()?;
        for mut entry in entries {
            if entry.is_file() {
                self.set_content(&mut entry, &[], 0)?;
            }
            self.run("DELETE FROM entries WHERE id = ?", [entry.id])?;
            self.run("DELETE FROM appends WHERE file = ?", [entry.id])?;
            self.run("DELETE FROM lock_waiters WHERE file = ?", [entry.id])?;
        }
        for id in pieces {
            self.run("DELETE FROM pieces WHERE id = ?", [id])?;
            self.run("DELETE FROM piece_bytes WHERE id = ?", [id])?;
        }
        Ok(())
    }
}
