//! The content of files. Equal pieces are stored once, so of a large file only what changed travels.

use std::collections::BTreeSet;
use std::time::Duration;

use rusqlite::params;
use sha2::{Digest, Sha256};

use super::blocks::BlockTable;
use super::layout::{HOLE, PieceId, block_of, is_patch, patch_id, row_of};
use super::patches::Patch;
use super::transaction::Transaction;
use crate::error::{FileError, Result};
use litefs_py_blocks::PIECE_BYTES;
use litefs_py_store::OwnTransaction;

/// A chain is never this long, because each patch has a weight ([`super::layout::patch_id`]).
const CHAIN_MAX: usize = 256;

/// How long a piece stays that was sent ahead of its file.
pub(super) const AHEAD: Duration = Duration::from_hours(1);

const SECOND_NS: i64 = 1_000_000_000;

/// The `expires_ns` of a piece that was sent ahead is a whole second, and that of any other piece is odd. So a node can
/// tell them apart without knowing the writer's clock.
pub(super) fn is_sent_ahead(expires_ns: i64) -> bool {
    expires_ns % SECOND_NS == 0
}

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

/// The hash by which equal files share a piece of a record. Each hash changes another page of a large index, which a piece
/// below the size of a page could never make up for.
fn shared_hash(bytes: &[u8]) -> Option<[u8; 32]> {
    (bytes.len() >= OwnTransaction::PAGE_SIZE as usize).then(|| Sha256::digest(bytes).into())
}

fn damaged(id: PieceId) -> FileError {
    FileError::refused(
        libc::EIO,
        format!("the tree of files is damaged: the patch {id} cannot be read"),
    )
}

/// The tables `pieces`, `piece_bytes` and `patches`. It passes on what concerns a piece of a block.
pub struct Pieces<'a> {
    transaction: &'a Transaction<'a>,
    blocks: BlockTable<'a>,
}

impl<'a> Pieces<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction, blocks: BlockTable::new(transaction) }
    }

    /// Zeros follow these bytes, up to the end of the piece or of the file.
    pub fn read(&self, id: PieceId) -> Result<Vec<u8>> {
        if id == HOLE {
            return Ok(Vec::new());
        }
        if is_patch(id) {
            let (base, patches) = self.unpatched(id)?;
            let mut piece = self.read(base)?;
            for patch in patches {
                patch.apply_to(&mut piece);
            }
            return Ok(piece);
        }
        if let Some((block, index)) = block_of(id) {
            let block = self.blocks.get(block)?.ok_or(FileError::PieceGone)?;
            return self.transaction.read_piece(&block, index);
        }
        self.transaction
            .value("SELECT bytes FROM piece_bytes WHERE id = ?", [id])?
            .ok_or(FileError::PieceGone)
    }

    /// How often files use it, or its block. `None`: it has expired.
    pub fn uses(&self, id: PieceId) -> Result<Option<i64>> {
        match block_of(id) {
            Some((block, _)) => self.blocks.uses(block),
            None => self.transaction.value("SELECT uses FROM pieces WHERE id = ?", [id]),
        }
    }

    pub fn store(&self, piece: &Piece) -> Result<PieceId> {
        let expires_ns =
            (self.transaction.now_ns() / SECOND_NS + AHEAD.as_secs().cast_signed()) * SECOND_NS;
        if let Some(id) = self.with_hash(piece.sha256)? {
            self.transaction.run(
                "UPDATE pieces SET expires_ns = ? WHERE id = ? AND uses = 0",
                [expires_ns, id],
            )?;
            return Ok(id);
        }
        let id = self.transaction.next_number()?;
        self.insert_piece(id, Some(piece.sha256), &piece.bytes, expires_ns).map(|()| id)
    }

    /// The id of the piece that has these bytes, or else a new one.
    pub fn id_for(&self, bytes: &[u8]) -> Result<PieceId> {
        let equal = shared_hash(bytes).map(|sha256| self.with_hash(sha256)).transpose()?.flatten();
        equal.map_or_else(|| self.transaction.next_number(), Ok)
    }

    fn with_hash(&self, sha256: [u8; 32]) -> Result<Option<PieceId>> {
        self.transaction.value("SELECT id FROM pieces WHERE sha256 = ?", [sha256])
    }

    /// Stores a piece under the id from [`Self::id_for`]. Since then, that piece may have expired, or an equal one may have
    /// been stored.
    pub(super) fn store_as(&self, id: PieceId, bytes: &[u8]) -> Result<()> {
        if self.uses(id)?.is_some() {
            return Ok(());
        }
        let unique = match shared_hash(bytes) {
            Some(sha256) if self.with_hash(sha256)?.is_none() => Some(sha256),
            _ => None,
        };
        self.insert_piece(id, unique, bytes, self.expires_ns())
    }

    fn insert_piece(
        &self,
        id: PieceId,
        sha256: Option<[u8; 32]>,
        bytes: &[u8],
        expires_ns: i64,
    ) -> Result<()> {
        self.transaction
            .run("INSERT INTO pieces VALUES (?, ?, 0, ?)", params![id, sha256, expires_ns])?;
        self.transaction.run("INSERT INTO piece_bytes VALUES (?, ?)", params![id, bytes]).map(drop)
    }

    fn expires_ns(&self) -> i64 {
        self.transaction.replaced_stamp()
    }

    /// Rule 33: fails if the piece has expired, because nobody has its content. Rule 85: the first and the last use of a
    /// patch count for its base, so that the base does not expire beneath a file.
    pub(super) fn add_uses(&self, id: PieceId, change: i64) -> Result<()> {
        if let Some((block, _)) = block_of(id) {
            return self.blocks.add_uses(block, change);
        }
        if id == HOLE {
            return Ok(());
        }
        let add = "UPDATE pieces SET uses = uses + ?, expires_ns = ? WHERE id = ?";
        if self.transaction.run(add, [change, self.expires_ns(), id])? == 0 {
            cov_mark::hit!(expired_piece_is_refused);
            return Err(FileError::PieceGone);
        }
        if is_patch(id) && self.uses(id)? == Some(change.max(0)) {
            cov_mark::hit!(patch_uses_its_base);
            self.add_uses(self.base_of(id)?, change.signum())?;
        }
        Ok(())
    }

    /// Gives a new patch the use that its base had in a file, so that the base's row stays as it is. Returns false if this
    /// is no such patch.
    pub(super) fn take_over_use(&self, id: PieceId, base: PieceId) -> Result<bool> {
        let take = "UPDATE pieces SET uses = 1
            WHERE id = ?1 AND uses = 0 AND (SELECT base FROM patches WHERE id = ?1) = ?2";
        Ok(is_patch(id) && self.transaction.run(take, [id, base])? > 0)
    }

    /// The piece `id`, made of `new_base` in place of `base`, which has the same content. `None`: it is neither `base` nor a
    /// chain of patches on that.
    pub fn moved(&self, id: PieceId, base: PieceId, new_base: PieceId) -> Result<Option<PieceId>> {
        let (found, patches) = self.patches_above(id, base)?;
        if found != base {
            return Ok(None);
        }
        let add = |base, patch: &Patch| {
            let id = patch_id(self.transaction.next_number()?, base, patch.bytes());
            self.insert_patch(id, base, patch).map(|()| id)
        };
        patches.iter().try_fold(new_base, add).map(Some)
    }

    /// These [rows](row_of), and all that lie beneath the patches among them.
    pub fn with_bases(&self, rows: &BTreeSet<PieceId>) -> Result<BTreeSet<PieceId>> {
        let mut all = BTreeSet::new();
        for mut id in rows.iter().copied() {
            while all.insert(id) && is_patch(id) {
                match self.base_of(id) {
                    Err(FileError::PieceGone) => break,
                    base => id = row_of(base?),
                }
            }
        }
        Ok(all)
    }

    pub(super) fn insert_patch(&self, id: PieceId, base: PieceId, patch: &Patch) -> Result<()> {
        let bytes = postcard::to_vec(patch).map_err(std::io::Error::other)?;
        self.transaction
            .run("INSERT INTO pieces VALUES (?, NULL, 0, ?)", [id, self.expires_ns()])?;
        self.transaction
            .run("INSERT INTO patches VALUES (?, ?, ?)", params![id, base, bytes])
            .map(drop)
    }

    fn base_of(&self, patch: PieceId) -> Result<PieceId> {
        self.transaction
            .value("SELECT base FROM patches WHERE id = ?", [patch])?
            .ok_or(FileError::PieceGone)
    }

    /// The piece beneath all patches of this one, and these patches in the order in which they apply.
    pub fn unpatched(&self, id: PieceId) -> Result<(PieceId, Vec<Patch>)> {
        self.patches_above(id, HOLE)
    }

    /// Like [`Self::unpatched`], but it goes no further down than to `bottom`.
    fn patches_above(&self, mut id: PieceId, bottom: PieceId) -> Result<(PieceId, Vec<Patch>)> {
        let mut patches = Vec::new();
        while is_patch(id) && id != bottom {
            let query = "SELECT base, bytes FROM patches WHERE id = ?";
            let row: Option<(PieceId, Vec<u8>)> =
                self.transaction.rows(query, [id], |row| row.try_into())?.pop();
            let (base, bytes) = row.ok_or(FileError::PieceGone)?;
            patches.push(postcard::from_bytes(&bytes).map_err(|_| damaged(id))?);
            if patches.len() > CHAIN_MAX {
                return Err(damaged(id));
            }
            id = base;
        }
        patches.reverse();
        Ok((id, patches))
    }

    /// About how much of the tree is pieces that wait for their expiry.
    pub fn unused_bytes(&self) -> Result<u64> {
        let count =
            self.transaction.value::<i64>("SELECT count(*) FROM pieces WHERE uses = 0", [])?;
        Ok(count.unwrap_or(0).cast_unsigned() * PIECE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::Expected;
    use crate::tables::fixtures::{FILE, leader, on, tree};
    use crate::tables::{EXPIRY, ROOT};

    #[test]
    fn only_a_piece_that_fills_a_page_gets_into_the_index_of_hashes_by_a_record() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        for (bytes, is_shared) in [(vec![1; 4095], false), (vec![1; 4096], true)] {
            let id = tables.pieces().id_for(&bytes).unwrap();
            tables.pieces().store_as(id, &bytes).unwrap();
            assert_eq!(tables.pieces().read(id).unwrap(), bytes);
            assert_eq!(tables.pieces().id_for(&bytes).unwrap() == id, is_shared);
        }
        let hashes = tables.transaction().value("SELECT count(sha256) FROM pieces", []).unwrap();
        assert_eq!(hashes, Some(1));
    }

    /// Rule 33: no version may refer to content that nobody has.
    #[test]
    fn a_piece_expires_after_its_last_file_and_is_not_used_again() {
        cov_mark::check!(expired_piece_is_refused);
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let [mut a, mut b, mut c] =
            [b"a", b"b", b"c"].map(|name| tables.entries().insert(ROOT, name, FILE, b"").unwrap());
        let [piece, same] =
            [(); 2].map(|()| tables.pieces().store(&Piece::new(b"content".to_vec())).unwrap());
        assert_eq!(piece, same);
        tables.contents().set(&mut a, &[piece, piece], PIECE_BYTES + 7).unwrap();
        tables.contents().set(&mut b, &[piece], 7).unwrap();
        let mut tidy = leader(&sql);
        let mut is_there_at = |seconds| {
            tidy(seconds);
            tables.pieces().read(piece).is_ok()
        };
        tables.entries().remove(&a, Expected::File).unwrap();
        assert!(is_there_at(0) && is_there_at(5000) && is_there_at(9000));
        tables.entries().remove(&b, Expected::File).unwrap();
        assert!(is_there_at(9990) && is_there_at(10_000));
        assert!(is_there_at(10_119) && !is_there_at(10_120));
        assert!(matches!(tables.contents().set(&mut c, &[piece], 7), Err(FileError::PieceGone)));
        assert_eq!(tables.unused_rows().all().unwrap(), []);
    }

    /// Rule 85: the base must not expire beneath a file.
    #[test]
    fn a_chain_of_patches_keeps_its_base_and_expires_as_a_whole() {
        cov_mark::check!(patch_uses_its_base);
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let mut tidy = leader(&sql);
        let mut file = tables.entries().insert(ROOT, b"a", FILE, b"").unwrap();
        let mut content = vec![1; 1000];
        let mut chain = vec![tables.pieces().store(&Piece::new(content.clone())).unwrap()];
        tables.contents().set(&mut file, &chain, 1000).unwrap();
        for at in [0, 500, 999] {
            let base = *chain.last().unwrap();
            content[at] = 2;
            let patch = Patch::between(&tables.pieces().read(base).unwrap(), &content);
            let id = patch_id(tables.next_number().unwrap(), base, patch.bytes());
            tables.pieces().insert_patch(id, base, &patch).unwrap();
            tables.contents().set(&mut file, &[id], 1000).unwrap();
            chain.push(id);
        }
        let expiry = EXPIRY.as_secs();
        [0, 2 * expiry].into_iter().for_each(&mut tidy);
        assert_eq!(tables.pieces().read(chain[3]).unwrap(), content);
        tables.contents().set(&mut file, &[], 0).unwrap();
        assert!(chain.iter().all(|id| tables.pieces().uses(*id).unwrap() == Some(0)));
        tidy(2 * expiry);
        assert_eq!(
            tables.pieces().read(chain[3]).unwrap(),
            content,
            "a reader may still have it open"
        );
        assert_eq!(
            tables.pieces().with_bases(&[chain[2]].into()).unwrap(),
            chain[..3].iter().copied().collect()
        );
        tidy(3 * expiry);
        assert!(chain.iter().all(|id| tables.pieces().uses(*id).unwrap().is_none()));
        assert_eq!(
            tables.transaction().value::<i64>("SELECT count(*) FROM patches", []).unwrap(),
            Some(0)
        );
    }
}
