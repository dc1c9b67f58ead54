//! Remembers on this machine that an update has failed, also if it has left nothing in the cluster's history.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;

use crate::context::AppContext;

/// A marker file on this machine which says that an update has begun. It has the number of the release that was in
/// effect then, or is empty if that is unknown. It stays unless [`Self::succeed`] is called.
///
/// An update that fails early leaves nothing in the history. The marker keeps an unattended `app rollback` after it
/// from going back from the release that works.
pub struct Attempt(PathBuf);

impl Attempt {
    /// Writes the marker, and ignores errors.
    pub fn begin(context: &AppContext<'_>) -> Self {
        let path = context.installation().attempt_file();
        let present =
            context.history().ok().and_then(|it| Some(it.effective().next_back()?.number));
        // A machine that has never run the application lacks the directory.
        if let Some(directory) = path.parent()
            && present.is_some()
        {
            let _ = DirBuilder::new().recursive(true).mode(0o700).create(directory);
        }
        let _ = fs::write(&path, present.map_or_default(|it| it.to_string()));
        Self(path)
    }

    pub fn succeed(self) {
        // It is missing if it could not be written.
        let _ = fs::remove_file(self.0);
    }

    /// Whether the last update on this machine has failed, while the release with the number `present` was in effect.
    pub(crate) fn has_failed(context: &AppContext<'_>, present: u64) -> bool {
        let marked = fs::read_to_string(context.installation().attempt_file());
        marked.is_ok_and(|number| number.is_empty() || number == present.to_string())
    }
}
