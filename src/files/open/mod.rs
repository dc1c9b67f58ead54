//! The files that programs on this node have open, each with its draft.

mod draft;
mod edits;
mod overwrites;
mod sent;
mod slots;
mod spool;
mod stage;
mod state;
mod stored;
mod stored_draft;
mod unseen;

use parking_lot::Mutex;

use super::instance::Instance;
use super::tables::PieceId;

pub use draft::{Draft, DraftDirectory, LOCAL};
pub use sent::{Sending, Sent, SentBlock};
pub use stage::{Failure, Stage};
pub use state::{Change, DraftState, Opener, Origin, Sharing};
pub use stored_draft::StoredDraft;

/// The writer's lock of an [`OpenFile`]. A function that needs the content to stay as it is takes this.
pub type WriterGuard<'a> = tokio::sync::MutexGuard<'a, ()>;

pub struct OpenFile {
    pub instance: Instance,
    /// Held while the content is changed or published, which may take long. It is taken before the draft.
    pub(super) writer: tokio::sync::Mutex<()>,
    pub(super) draft: Mutex<Draft>,
    pub(super) cache: Mutex<KernelView>,
    pub(super) appends: Mutex<AppendHabit>,
}

/// Tracks whether a program syncs after each append.
#[derive(Default)]
pub(super) struct AppendHabit {
    pub since_sync: u64,
    /// Its last `fsync` followed exactly one append.
    pub syncs_each: bool,
}

/// Whether the kernel may have cached other bytes than the draft has.
#[derive(Default)]
pub(super) struct KernelView {
    /// How often the draft has changed beneath the kernel, and how many of these changes the kernel was told of.
    pub changes: u64,
    pub told: u64,
    /// A thread is about to tell it.
    pub is_scheduled: bool,
    /// The drafts from before those changes, if the file may be mapped.
    pub earlier: Vec<Draft>,
    /// The kernel has dropped what it had cached before the file was opened, or that was of the same version.
    pub is_of_draft: bool,
    /// A write has failed, so a mapping may have bytes that the draft lacks.
    pub has_failed_write: bool,
}

impl KernelView {
    pub fn is_behind(&self) -> bool {
        self.told < self.changes
    }

    /// Rule 70: whether a program that opens the file may use the pages that the kernel has. Those of another version
    /// would show old content for ever.
    pub fn may_be_kept(&self) -> bool {
        self.is_of_draft && !self.has_failed_write && !self.is_behind()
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

    /// Rule 70: the previous daemon may have changed the draft, and ended before it told the kernel.
    pub(super) fn inherited(draft: Draft) -> Self {
        let open = Self::new(draft);
        open.cache.lock().changes = 1;
        open
    }

    /// Visits each piece that a read, a write or a merge may still need.
    pub(super) fn for_each_piece(&self, mut visit: impl FnMut(PieceId)) {
        let draft = self.draft.lock();
        draft.named_pieces().for_each(&mut visit);
        self.cache.lock().earlier.iter().flat_map(Draft::named_pieces).for_each(visit);
    }
}

/// An empty file without handles, whose draft is kept in `directory`.
#[cfg(test)]
pub fn new_open_file(directory: &std::path::Path) -> OpenFile {
    use crate::start::Start;
    use crate::tables::Entry;

    let (drafts, _) = Draft::load_all(directory, Start::NewMount).unwrap();
    let instance = Instance { file: 5, number: 0 };
    let entry = Entry { id: instance.file, ..Entry::default() };
    OpenFile::new(Draft::new(&drafts, instance, entry, Vec::new()))
}
