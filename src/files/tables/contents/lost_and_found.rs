//! *Sets aside* a version of a file that has lost a conflict with another node's, by storing it in `lost+found`.

use super::Contents;
use crate::error::Result;
use crate::tables::entries::PATH_BYTES_MAX;
use crate::tables::{Entry, Permissions, PieceId, ROOT, join};

/// The directory for versions that lost against another one, so that nothing written is discarded.
const LOST_AND_FOUND: &[u8] = b"lost+found";

/// A file in `lost+found` has a prefix and at most this much of the end of its old name, so that its name is not too
/// long.
const KEPT_NAME_BYTES_MAX: usize = 200;

impl Contents<'_> {
    /// Stores a version as a separate file in `lost+found`, and returns its new path. For the `path` `web/f`, that is
    /// `lost+found/web/NUMBER-f`. The number depends only on the version, so a retry makes no second copy.
    ///
    /// `owner` owns the directories that this makes, and nobody else may enter them.
    pub fn set_aside(
        &self,
        version: &Entry,
        pieces: &[PieceId],
        path: &[u8],
        owner: Permissions,
    ) -> Result<String> {
        let permissions = Permissions { mode: libc::S_IFDIR | 0o700, ..owner };
        let name_start = path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
        let (old_directory, old_name) = path.split_at(name_start);
        let kept_name = &old_name[old_name.len().saturating_sub(KEPT_NAME_BYTES_MAX)..];
        let name =
            [format!("{:016x}-", version.stamp ^ version.version).as_bytes(), kept_name].concat();
        // The path may be too long, or somebody's file may have the name of one of the directories. Then fall back to
        // `lost+found` itself, and last to the root directory.
        let preferred = join(LOST_AND_FOUND, old_directory);
        let candidates = [&preferred[..], LOST_AND_FOUND]
            .into_iter()
            .filter(|candidate| candidate.len() + name.len() < PATH_BYTES_MAX);
        let directory = candidates
            .map(|candidate| self.entries.make_directories(candidate, permissions))
            .find_map(Result::ok)
            .unwrap_or(ROOT);
        let mut entry = match self.entries.child(directory, &name)?.filter(Entry::is_file) {
            Some(entry) => entry,
            None => self.entries.insert(directory, &name, version.permissions, b"")?,
        };
        entry.mtime_ns = version.mtime_ns;
        self.set_new_version(&mut entry, pieces, version.size)?;
        Ok(String::from_utf8_lossy(&self.entries.path(entry.id)?).into_owned())
    }

    /// Whether `lost+found` or a directory below it has a file.
    pub fn has_set_aside(&self) -> Result<bool> {
        let Some(aside) = self.entries.child(ROOT, LOST_AND_FOUND)? else { return Ok(false) };
        // 61440 is `S_IFMT`, and 32768 is `S_IFREG`.
        let query = "WITH RECURSIVE below (id, mode) AS (
                SELECT ?, 0 UNION ALL SELECT entries.id, entries.mode FROM below JOIN entries ON parent = below.id)
            SELECT 1 FROM below WHERE mode & 61440 = 32768 LIMIT 1";
        Ok(self.transaction.value::<i64>(query, [aside.id])?.is_some())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::Piece;
    use crate::tables::fixtures::{DIRECTORY, FILE, on, tree};

    #[test]
    fn a_version_that_is_set_aside_twice_is_one_file_below_its_old_path() {
        let sql = tree();
        let tables = on(&sql, 1, 0);
        let version = Entry { permissions: FILE, size: 1, version: 0xab, ..Entry::default() };
        let piece = tables.pieces().store_uploaded(&Piece::new(vec![1])).unwrap();
        tables.entries().make_directories(b"lost+found/web", DIRECTORY).unwrap();
        assert!(!tables.contents().has_set_aside().unwrap());
        for _ in 0..2 {
            let path = tables.contents().set_aside(&version, &[piece], b"web/f", FILE).unwrap();
            assert_eq!(path, "lost+found/web/00000000000000ab-f");
        }
        assert_eq!(tables.pieces().uses(piece).unwrap(), Some(1));
        assert!(tables.contents().has_set_aside().unwrap());
    }
}
