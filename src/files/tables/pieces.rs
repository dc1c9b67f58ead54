//! Stores and reads the content of files in *pieces* of 64 KiB, and counts how often files use each.
//!
//! A file is a list of ids of pieces. A piece never changes, and equal pieces are found by their hash and stored once,
//! so only what has changed of a file is replicated. [`Pieces`] works in one transaction of the *tree*, the replicated
//! SQLite database of all ordinary files. The bits of an id say which of four kinds a piece is, and so where
//! [`Pieces::read`] finds it:
//!
//! | Kind | Test | Its bytes | Its count of uses |
//! |---|---|---|---|
//! | Zeros | is [`HOLE`] | none | none |
//! | A *patch*: the differences from another piece, its *base* | [`is_patch`] | table `patches` | table `pieces` |
//! | Part of a *block*, a file of up to 4 MiB beside the tree | [`block_of`] | that file | the block's |
//! | A plain piece | otherwise | table `piece_bytes` | table `pieces` |
//!
//! A base may be a patch too, which makes a *chain*. A piece goes through these steps:
//!
//! 1. It is stored with no use. An upload calls [`Pieces::store_uploaded`], ahead of the version of the file that will
//!    use the piece. A small change is instead replicated as a description, which each node replays. For that, the
//!    writing node picks the ids with [`Pieces::find_or_allocate_id`], and the replay calls [`Pieces::store_replayed`]
//!    and [`Pieces::insert_patch`].
//! 2. [`Pieces::add_uses`] counts the uses, as versions of files come and go.
//! 3. After a while without a use, the piece *expires*: the leader deletes it.
//!
//! The leader times step 3 by its own clock, so the column `expires_ns` is no deadline, despite its name. Writing a new
//! value there restarts the timer, and the form of the value chooses its length: an hour for an [`upload_stamp`], and
//! normally two minutes at most for a `releasable_stamp`.
//!
//! # Rules
//!
//! - **A used patch keeps its base.** A patch counts as a use of its base for exactly as long as something uses the
//!   patch. So the base cannot expire beneath a file, and an unused chain expires as a whole instead of level by level.

use std::collections::BTreeSet;

use rusqlite::params;
use sha2::{Digest, Sha256};

use super::blocks::BlockTable;
use super::layout::{HOLE, PieceId, block_of, is_patch, patch_id, row_id_of_piece};
use super::patch::Patch;
use super::transaction::Transaction;
use super::upload_stamp::upload_stamp;
use crate::error::{FileError, Result};
use litefs_py_blocks::PIECE_BYTES;
use litefs_py_store::OwnTransaction;

/// A longer chain of patches means that the tree is damaged. Writers stop far earlier ([`super::can_be_patched`]).
const CHAIN_MAX: usize = 256;

/// The bytes of a new piece, with their hash.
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

/// Returns the hash by which a piece of a small change is shared with equal ones, or `None` if the piece is smaller
/// than a page of the tree. Adding a hash to the index of hashes changes one such page, which then has to be
/// replicated. That costs more than sharing so small a piece can save.
fn hash_if_worth_sharing(bytes: &[u8]) -> Option<[u8; 32]> {
    (bytes.len() >= OwnTransaction::PAGE_SIZE as usize).then(|| Sha256::digest(bytes).into())
}

fn damaged(id: PieceId) -> FileError {
    FileError::refused(
        libc::EIO,
        format!("the tree of files is damaged: the patch {id} cannot be read"),
    )
}

/// The tables `pieces`, `piece_bytes` and `patches`. Calls for a piece of a block are passed on to the table of blocks.
pub struct Pieces<'a> {
    transaction: &'a Transaction<'a>,
    blocks: BlockTable<'a>,
}

impl<'a> Pieces<'a> {
    pub(super) fn new(transaction: &'a Transaction<'a>) -> Self {
        Self { transaction, blocks: BlockTable::new(transaction) }
    }

    /// Returns the bytes of a piece, which may be short: zeros follow them, up to the end of the piece or of the file.
    /// It fails with [`FileError::PieceGone`] if the piece has expired.
    pub fn read(&self, id: PieceId) -> Result<Vec<u8>> {
        if id == HOLE {
            return Ok(Vec::new());
        }
        if is_patch(id) {
            let (base, patches) = self.chain_of(id)?;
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

    /// Returns how often files use the piece, or its block. `None` means that it has expired.
    pub fn uses(&self, id: PieceId) -> Result<Option<i64>> {
        match block_of(id) {
            Some((block, _)) => self.blocks.uses(block),
            None => self.transaction.value("SELECT uses FROM pieces WHERE id = ?", [id]),
        }
    }

    /// Stores an uploaded piece, which no file uses yet, and returns its id. If an equal piece exists, it returns that
    /// one, and postpones its expiry.
    pub fn store_uploaded(&self, piece: &Piece) -> Result<PieceId> {
        let expires_ns = upload_stamp(self.transaction.now_ns());
        if let Some(id) = self.find_by_hash(piece.sha256)? {
            self.transaction.run(
                "UPDATE pieces SET expires_ns = ? WHERE id = ? AND uses = 0",
                [expires_ns, id],
            )?;
            return Ok(id);
        }
        let id = self.transaction.next_number()?;
        self.insert_piece(id, Some(piece.sha256), &piece.bytes, expires_ns).map(|()| id)
    }

    /// Returns the id of the piece that has these bytes, or else allocates a new id. It stores nothing.
    pub fn find_or_allocate_id(&self, bytes: &[u8]) -> Result<PieceId> {
        if let Some(sha256) = hash_if_worth_sharing(bytes)
            && let Some(id) = self.find_by_hash(sha256)?
        {
            return Ok(id);
        }
        self.transaction.next_number()
    }

    fn find_by_hash(&self, sha256: [u8; 32]) -> Result<Option<PieceId>> {
        self.transaction.value("SELECT id FROM pieces WHERE sha256 = ?", [sha256])
    }

    /// Stores a piece under the id from [`Self::find_or_allocate_id`], unless that id exists. It needs the bytes even
    /// for the id of a shared piece, because that piece may have expired since.
    pub(super) fn store_replayed(&self, id: PieceId, bytes: &[u8]) -> Result<()> {
        let exists = self.uses(id)?.is_some();
        if exists {
            return Ok(());
        }
        // Hashes are unique. If an equal piece was stored under another id meanwhile, this one gets no hash.
        let sha256 = match hash_if_worth_sharing(bytes) {
            Some(sha256) if self.find_by_hash(sha256)?.is_none() => Some(sha256),
            _ => None,
        };
        self.insert_piece(id, sha256, bytes, self.transaction.releasable_stamp())
    }

    fn insert_piece(
        &self,
        id: PieceId,
        sha256: Option<[u8; 32]>,
        bytes: &[u8],
        expires_ns: i64,
    ) -> Result<()> {
        // The columns are `id`, `sha256`, `uses` and `expires_ns`.
        self.transaction
            .run("INSERT INTO pieces VALUES (?, ?, 0, ?)", params![id, sha256, expires_ns])?;
        self.transaction.run("INSERT INTO piece_bytes VALUES (?, ?)", params![id, bytes]).map(drop)
    }

    /// Adds `change` to the uses of a piece, and fails if the piece has expired. A patch counts as one use of its base
    /// for as long as it has any use itself.
    pub(super) fn add_uses(&self, id: PieceId, change: i64) -> Result<()> {
        if let Some((block, _)) = block_of(id) {
            return self.blocks.add_uses(block, change);
        }
        if id == HOLE {
            return Ok(());
        }
        let add = "UPDATE pieces SET uses = uses + ?, expires_ns = ? WHERE id = ?";
        if self.transaction.run(add, [change, self.transaction.releasable_stamp(), id])? == 0 {
            cov_mark::hit!(expired_piece_is_refused);
            return Err(FileError::PieceGone);
        }
        if is_patch(id)
            && let Some(uses_after) = self.uses(id)?
        {
            let got_first_use = change > 0 && uses_after == change;
            let lost_last_use = change <= 0 && uses_after == 0;
            if got_first_use || lost_last_use {
                cov_mark::hit!(patch_uses_its_base);
                self.add_uses(self.base_of(id)?, change.signum())?;
            }
        }
        Ok(())
    }

    /// A shortcut for the common case that a file replaces a piece by a new patch on that same piece. The base loses
    /// the file's use and gains the patch's, so only the patch's count has to be set. Returns false, without any
    /// change, if `id` is not an unused patch on `base`.
    pub(super) fn count_if_new_patch_on(&self, id: PieceId, base: PieceId) -> Result<bool> {
        let take = "UPDATE pieces SET uses = 1
            WHERE id = ?1 AND uses = 0 AND (SELECT base FROM patches WHERE id = ?1) = ?2";
        Ok(is_patch(id) && self.transaction.run(take, [id, base])? > 0)
    }

    /// Returns a piece with the content of `id` that rests on `new_base` in place of `base`. The two bases have the
    /// same content, as when `base` has been copied into a block.
    ///
    /// - If `id` is `base` itself, the result is `new_base`.
    /// - If `id` is a chain of patches on `base`, this stores a copy of the chain on `new_base`, and returns its top.
    /// - Otherwise the result is `None`.
    pub fn move_onto(
        &self,
        id: PieceId,
        base: PieceId,
        new_base: PieceId,
    ) -> Result<Option<PieceId>> {
        let (bottom, patches) = self.chain_down_to(id, Some(base))?;
        if bottom != base {
            return Ok(None);
        }
        let mut top = new_base;
        for patch in &patches {
            // The id of a patch also sums up the chain below it, so it is made from the id of its base.
            let copy = patch_id(self.transaction.next_number()?, top, patch.changed_len());
            self.insert_patch(copy, top, patch)?;
            top = copy;
        }
        Ok(Some(top))
    }

    /// Returns these ids, plus those of all pieces on which a patch among them depends. The id of a block's first piece
    /// stands for the whole block ([`row_id_of_piece`]).
    pub fn with_bases(&self, ids: &BTreeSet<PieceId>) -> Result<BTreeSet<PieceId>> {
        let mut all = BTreeSet::new();
        for mut id in ids.iter().copied() {
            // Walk down the chain, until it ends or meets an id that was visited before.
            while all.insert(id) && is_patch(id) {
                match self.base_of(id) {
                    Err(FileError::PieceGone) => break,
                    base => id = row_id_of_piece(base?),
                }
            }
        }
        Ok(all)
    }

    /// Stores a patch on `base`, without a use so far.
    pub(super) fn insert_patch(&self, id: PieceId, base: PieceId, patch: &Patch) -> Result<()> {
        let bytes = postcard::to_vec(patch).map_err(std::io::Error::other)?;
        self.transaction.run(
            "INSERT INTO pieces VALUES (?, NULL, 0, ?)",
            [id, self.transaction.releasable_stamp()],
        )?;
        self.transaction
            .run("INSERT INTO patches VALUES (?, ?, ?)", params![id, base, bytes])
            .map(drop)
    }

    fn base_of(&self, patch: PieceId) -> Result<PieceId> {
        self.transaction
            .value("SELECT base FROM patches WHERE id = ?", [patch])?
            .ok_or(FileError::PieceGone)
    }

    /// Returns the piece at the bottom of the chain of `id`, and the patches in the order in which they apply to it.
    pub fn chain_of(&self, id: PieceId) -> Result<(PieceId, Vec<Patch>)> {
        self.chain_down_to(id, None)
    }

    /// Like [`Self::chain_of`], but it stops early if it reaches the piece `stop_at`.
    fn chain_down_to(
        &self,
        mut id: PieceId,
        stop_at: Option<PieceId>,
    ) -> Result<(PieceId, Vec<Patch>)> {
        let mut patches = Vec::new();
        while is_patch(id) && Some(id) != stop_at {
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

    /// Estimates the size of the unused pieces, by counting each as full.
    pub fn unused_bytes(&self) -> Result<u64> {
        let count =
            self.transaction.value::<i64>("SELECT count(*) FROM pieces WHERE uses = 0", [])?;
        Ok(count.unwrap_or(0).cast_unsigned() * PIECE_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::fixtures::{FILE, leader, on, tree};
    use crate::tables::{EXPIRY, ExpectedKind, ROOT};

    #[test]
    fn only_a_piece_that_fills_a_page_gets_into_the_index_of_hashes_by_a_record() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        for (bytes, is_shared) in [(vec![1; 4095], false), (vec![1; 4096], true)] {
            let id = tables.pieces().find_or_allocate_id(&bytes).unwrap();
            tables.pieces().store_replayed(id, &bytes).unwrap();
            assert_eq!(tables.pieces().read(id).unwrap(), bytes);
            assert_eq!(tables.pieces().find_or_allocate_id(&bytes).unwrap() == id, is_shared);
        }
        let hashes = tables.transaction().value("SELECT count(sha256) FROM pieces", []).unwrap();
        assert_eq!(hashes, Some(1));
    }

    /// No version may refer to content that nobody has.
    #[test]
    fn a_piece_expires_after_its_last_file_and_is_not_used_again() {
        cov_mark::check!(expired_piece_is_refused);
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let [mut a, mut b, mut c] =
            [b"a", b"b", b"c"].map(|name| tables.entries().insert(ROOT, name, FILE, b"").unwrap());
        let [piece, same] = [(); 2]
            .map(|()| tables.pieces().store_uploaded(&Piece::new(b"content".to_vec())).unwrap());
        assert_eq!(piece, same);
        tables.contents().set_new_version(&mut a, &[piece, piece], PIECE_BYTES + 7).unwrap();
        tables.contents().set_new_version(&mut b, &[piece], 7).unwrap();
        let mut tidy = leader(&sql);
        let mut is_there_at = |seconds| {
            tidy(seconds);
            tables.pieces().read(piece).is_ok()
        };
        tables.entries().remove(&a, ExpectedKind::File).unwrap();
        assert!(is_there_at(0) && is_there_at(5000) && is_there_at(9000));
        tables.entries().remove(&b, ExpectedKind::File).unwrap();
        assert!(is_there_at(9990) && is_there_at(10_000));
        assert!(is_there_at(10_119) && !is_there_at(10_120));
        assert!(matches!(
            tables.contents().set_new_version(&mut c, &[piece], 7),
            Err(FileError::PieceGone)
        ));
        assert_eq!(tables.unused_rows().all().unwrap(), []);
    }

    /// The base of a patch must not expire beneath a file.
    #[test]
    fn a_chain_of_patches_keeps_its_base_and_expires_as_a_whole() {
        cov_mark::check!(patch_uses_its_base);
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let mut tidy = leader(&sql);
        let mut file = tables.entries().insert(ROOT, b"a", FILE, b"").unwrap();
        let mut content = vec![1; 1000];
        let mut chain = vec![tables.pieces().store_uploaded(&Piece::new(content.clone())).unwrap()];
        tables.contents().set_new_version(&mut file, &chain, 1000).unwrap();
        for at in [0, 500, 999] {
            let base = *chain.last().unwrap();
            content[at] = 2;
            let patch = Patch::between(&tables.pieces().read(base).unwrap(), &content);
            let id = patch_id(tables.next_number().unwrap(), base, patch.changed_len());
            tables.pieces().insert_patch(id, base, &patch).unwrap();
            tables.contents().set_new_version(&mut file, &[id], 1000).unwrap();
            chain.push(id);
        }
        let expiry = EXPIRY.as_secs();
        [0, 2 * expiry].into_iter().for_each(&mut tidy);
        assert_eq!(tables.pieces().read(chain[3]).unwrap(), content);
        tables.contents().set_new_version(&mut file, &[], 0).unwrap();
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
