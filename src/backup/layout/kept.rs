//! The catalog's entries for *kept states*: the daily, weekly, monthly and named restore points.
//!
//! The continuous backup expires after `backup.keep`, so the data of a kept state are copied out of it. The *catalog*,
//! the backup's index, lists for each database a *chain* of such *copies*, one for each kept state in which the database
//! differs from the state before.
//!
//! A copy normally has only the pages that have changed since the copy before. A *full copy* has all pages. The chain
//! begins with one, and has another wherever the copy before is no usable base, for example because it is damaged or
//! could not be made. When no state needs a copy any more, it is merged into the next one, so the backup stores no page
//! that nobody can restore.
//!
//! ```text
//! kept states:  Monday      Tuesday, Wednesday          Thursday
//! chain:        all pages   pages changed since Monday  pages changed since Tuesday
//! ```

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::lines::CATALOG_DIRECTORY;
use litefs_py_base::Position;

/// How far a kept state has been copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Stage {
    /// Only the continuous backup has it so far, and does not let it expire meanwhile.
    Pending,
    Copied,
    /// The restore point could not be read when it was to be copied, so this state cannot be restored.
    Lost,
}

/// A restore point that outlives the continuous backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptState {
    /// The time of the restore point.
    pub time_ms: i64,
    /// The cluster is known to have had this state up to and including this time.
    pub until_ms: i64,
    /// Its entry of the Raft log.
    pub index: u64,
    /// The setting `backup.exclude` at that time.
    pub exclude: Vec<String>,
    /// The names that the user has given it. A state with a name never expires.
    pub names: BTreeSet<String>,
    pub stage: Stage,
}

impl KeptState {
    /// Whether the cluster is known to have had this state at that time.
    pub fn covers(&self, at_ms: i64) -> bool {
        (self.time_ms..=self.until_ms).contains(&at_ms)
    }
}

/// One link of a database's chain, which serves all kept states in a range of time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptCopy {
    /// The time of the first kept state that it serves.
    pub from_ms: i64,
    /// The time of the first kept state that it no longer serves, because the database has changed or is gone. It is
    /// `None` if there is no such state yet.
    #[serde(rename = "until_ms")]
    pub superseded_at_ms: Option<i64>,
    /// The transaction id and the checksum of the database in this copy.
    pub position: Position,
    /// This is `None` if the continuous backup was damaged when the copy was to be made.
    pub content: Option<CopyContent>,
}

/// The files of a kept copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::struct_excessive_bools, reason = "each is a field of the catalog")]
pub struct CopyContent {
    /// The file name, without its extension, of the copy's page checksums and of its list of blocks. It never changes.
    #[serde(rename = "id")]
    pub sums_stem: String,
    /// The file name, without its extension, of the copy's pages. It equals `sums_stem` until a merge writes a new file.
    #[serde(rename = "file")]
    pub pages_stem: String,
    /// Whether it has all pages, and not only those that differ from the copy before.
    #[serde(rename = "is_whole")]
    pub is_full_copy: bool,
    /// It could not be read, or builds on a copy that could not. Its files stay, because the storage may get them back.
    pub is_damaged: bool,
    pub page_size: u32,
    pub pages: u32,
    /// Whether it is a copy of the tree, the database of ordinary files, and so has a list of the blocks of large files.
    #[serde(rename = "has_blocks")]
    pub uses_blocks: bool,
    /// Whether a test restore has missed some of those blocks. The files without them can still be restored.
    pub lacks_blocks: bool,
}

impl KeptCopy {
    /// The content, unless it is missing or damaged.
    pub fn intact_content(&self) -> Option<&CopyContent> {
        self.content.as_ref().filter(|content| !content.is_damaged)
    }

    /// Whether this copy is the one for that state.
    pub fn serves(&self, state: &KeptState) -> bool {
        self.from_ms <= state.time_ms && self.superseded_at_ms.is_none_or(|ms| state.time_ms < ms)
    }
}

impl CopyContent {
    pub fn pages_path(&self) -> String {
        format!("{}/{}.ltx", kept_directory(), self.pages_stem)
    }

    pub fn sums_path(&self) -> String {
        format!("{}/{}.sums", kept_directory(), self.sums_stem)
    }

    pub fn blocks_path(&self) -> Option<String> {
        self.uses_blocks.then(|| format!("{}/{}.blocks", kept_directory(), self.sums_stem))
    }

    pub fn paths(&self) -> impl Iterator<Item = String> + use<> {
        [self.pages_path(), self.sums_path()].into_iter().chain(self.blocks_path())
    }
}

pub fn kept_directory() -> String {
    format!("{CATALOG_DIRECTORY}/kept")
}

/// Marks as damaged the copy whose pages are in `file`, and the later ones up to the next full copy, which depend on
/// it.
pub fn mark_damaged(chain: &mut [KeptCopy], file: &str) {
    let mut is_base_damaged = false;
    for content in chain.iter_mut().filter_map(|copy| copy.content.as_mut()) {
        content.is_damaged |=
            content.pages_stem == file || (is_base_damaged && !content.is_full_copy);
        is_base_damaged = content.is_damaged;
    }
}

/// The index of a copy that no state needs, and that can leave its chain.
pub fn find_unneeded(chain: &[KeptCopy], states: &[KeptState]) -> Option<usize> {
    (0..chain.len()).find(|index| {
        let is_needed = states.iter().any(|state| chain[*index].serves(state));
        // If the next copy has only differences, this one has to be merged into it first, which is impossible if the next
        // one is damaged. A next copy without content does not build on this one, and is itself followed by a full copy.
        let next = chain.get(index + 1).and_then(|next| next.content.as_ref());
        let can_leave = next.is_none_or(|next| next.is_full_copy || !next.is_damaged);
        !is_needed && can_leave
    })
}
