//! The files that programs on this node have open, each with its draft.

mod draft;
mod spool;

use parking_lot::Mutex;

pub use draft::{Change, Draft, DraftState, LOCAL};
pub use spool::Instance;

pub struct OpenFile {
    pub instance: Instance,
    /// Held while the content is changed or published, which may take long. It is taken before the draft.
    pub(super) writer: Mutex<()>,
    pub(super) draft: Mutex<Draft>,
}

impl OpenFile {
    pub(super) fn new(draft: Draft) -> Self {
        Self { instance: draft.instance(), writer: Mutex::default(), draft: Mutex::new(draft) }
    }
}
