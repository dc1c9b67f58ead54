//! The state of the ordinary files that programs on this node have open.
//!
//! Committing each write to a quorum would be too slow. So writes collect in a local *draft*, which is later
//! *published* as the file's next version ([`crate::publish`]), and which must survive a restart of the daemon until
//! then.
//!
//! - [`OpenFile`] is one open version of a file: its draft, and what the kernel has cached of it.
//! - [`Draft`] has the content, and carries out reads and writes. [`changed_ranges`], [`overwrites`] and
//!   [`unread_changes`] track which bytes have changed, and [`SentParts`] which were uploaded ahead of the commit.
//! - [`DraftState`] is the draft's metadata, including its handles and its [`Stage`]. [`stored`] encodes it.
//! - A changed draft is saved in a [`spool`] file of its own, and an unchanged one in one of the shared [`slots`].

mod changed_ranges;
mod draft;
mod overwrites;
mod sent;
mod sharing;
mod slots;
mod spool;
mod stage;
mod state;
mod stored;
mod unread_changes;

use parking_lot::Mutex;

use super::instance::FileInstance;
use super::tables::PieceId;

pub use draft::{Draft, DraftDirectory, LOCAL, NotedLocks, SplitAppend};
pub use sent::{BlockInFlight, SentBlock, SentParts};
pub use sharing::Sharing;
pub use stage::{Failure, Stage};
pub use state::{Change, DraftState, Opener, Origin};
pub use stored::StoredDraft;

/// Proof that the caller holds the *writer's lock* of an [`OpenFile`]. A function that needs the content to stay as it
/// is takes this as an argument.
pub type WriterGuard<'a> = tokio::sync::MutexGuard<'a, ()>;

/// One version of a file that is open on this node, shared by all its handles.
pub struct OpenFile {
    /// The file's id, with a number that tells its open versions apart. The kernel has a separate inode for each.
    pub instance: FileInstance,
    /// The writer's lock. It is held while the content is changed or published, which may take long, and is taken
    /// before `draft`.
    pub(super) writer: tokio::sync::Mutex<()>,
    pub(super) draft: Mutex<Draft>,
    pub(super) cache: Mutex<KernelView>,
    pub(super) appends: Mutex<AppendHabit>,
}

/// Tracks whether a program calls `fsync` after each append. If so, the append itself waits for the commit,
/// which the `fsync` would do anyway. The bytes are then safe even if the machine is lost between the two calls.
#[derive(Default)]
pub(super) struct AppendHabit {
    /// The number of appends since the last `fsync`.
    since_sync: u64,
    /// Whether exactly one append came between the last two calls of `fsync`.
    syncs_each: bool,
}

impl AppendHabit {
    /// Counts an append, and returns whether an `fsync` is expected to follow it.
    pub fn note_append(&mut self) -> bool {
        self.since_sync += 1;
        self.syncs_each && self.since_sync == 1
    }

    pub fn note_sync(&mut self) {
        self.syncs_each = std::mem::take(&mut self.since_sync) == 1;
    }
}

/// Tracks whether the kernel's page cache may have other bytes than the draft.
///
/// The two agree as long as all changes come from the kernel's own writes. But the daemon also changes the draft
/// itself, for example when it merges it with another node's version, and then has to invalidate the cache
/// ([`crate::kernel`]).
#[derive(Default)]
pub(super) struct KernelView {
    /// How often the daemon itself has changed the draft.
    pub changes: u64,
    /// How many of these changes the kernel's cache was invalidated for.
    pub invalidated: u64,
    /// An invalidation is scheduled, and has not begun yet.
    pub is_invalidation_scheduled: bool,
    /// The drafts that the daemon has replaced since the last invalidation. A memory mapping may still have their
    /// bytes, which must not be taken for a program's changes when the kernel writes them back. It is empty unless the
    /// file may be mapped.
    pub superseded_drafts: Vec<Draft>,
    /// Whether no pages of another version remain from an earlier use of the same inode. Either the kernel has dropped
    /// them while opening the file, or the inode was last used for this same version.
    pub has_no_pages_of_other_version: bool,
    /// A write has failed, so a mapping may have bytes that the draft lacks.
    pub has_failed_write: bool,
}

impl KernelView {
    /// Whether the draft has a change that the kernel's cache was not invalidated for.
    pub fn is_behind(&self) -> bool {
        self.invalidated < self.changes
    }

    /// Whether a program that opens the file may use the pages that the kernel has. Those of another version would show
    /// old content forever.
    pub fn may_keep_cached_pages(&self) -> bool {
        self.has_no_pages_of_other_version && !self.has_failed_write && !self.is_behind()
    }
}

impl OpenFile {
    pub(super) fn new(draft: Draft) -> Self {
        Self {
            instance: draft.instance(),
            writer: tokio::sync::Mutex::default(),
            draft: Mutex::new(draft),
            cache: Mutex::default(),
            appends: Mutex::default(),
        }
    }

    /// Like [`Self::new`], for a draft of the previous daemon. The kernel's cache counts as outdated, because that
    /// daemon may have changed the draft, and ended before it told the kernel.
    pub(super) fn inherited(draft: Draft) -> Self {
        let open = Self::new(draft);
        open.cache.lock().changes = 1;
        open
    }

    /// Visits the id of each piece (64 KiB of content) that a read, a write or a merge may still need, so that the
    /// cluster does not delete it.
    pub(super) fn for_each_piece(&self, mut visit: impl FnMut(PieceId)) {
        let draft = self.draft.lock();
        draft.referenced_pieces().for_each(&mut visit);
        self.cache
            .lock()
            .superseded_drafts
            .iter()
            .flat_map(Draft::referenced_pieces)
            .for_each(visit);
    }
}

/// An empty file without handles, whose draft is kept in `directory`.
#[cfg(test)]
pub fn new_open_file(directory: &std::path::Path) -> OpenFile {
    use crate::state::Start;
    use crate::tables::Entry;

    let (drafts, _) = Draft::load_all(directory, Start::NewMount).unwrap();
    let instance = FileInstance { file: 5, number: 0 };
    let entry = Entry { id: instance.file, ..Entry::default() };
    OpenFile::new(Draft::new(&drafts, instance, entry, Vec::new()))
}
