//! A cheap substitute for a checkpoint that writes nothing: the FUSE mount answers reads of the database file with the
//! pages of the WAL's frames, which are then called *shown*.

use super::{Checkpoints, vfs};
use crate::error::StoreError;

impl Checkpoints {
    /// Makes the mount show the database file as a checkpoint of the whole WAL would leave it, without running one.
    /// Programs that copy the file alone, as `cp` does, then get all transactions.
    ///
    /// `keep_programs_out` returns a guard during whose life no program gets a lock, or `None` if one holds a lock
    /// already. Nothing changes in that case.
    pub fn show_frames<Guard>(
        &self,
        keep_programs_out: impl FnOnce() -> Option<Guard>,
    ) -> Result<(), StoreError> {
        let _no_checkpoint = self.pause();
        let Some(guard) = keep_programs_out() else { return Ok(()) };
        // From here on, reads that reach the daemon get the frames. The rest updates the kernel's cache.
        let Some((last_frame, ranges)) = self.wal().show_frames()? else { return Ok(()) };
        drop(guard);
        let files = self.handles.files()?;
        let cache = self.services.cache();
        let shown = files.shown_frames();
        // If the frames extend the file, the kernel has to learn the new size, and does so from the file's last byte.
        // `cover` reads that byte from the frames. Otherwise `last_byte` stays empty.
        let last_offset = shown.file_bytes().saturating_sub(1);
        let mut last_byte = Vec::new();
        if last_offset >= self.handles.database_len()? {
            shown
                .cover(&files.wal, last_offset, 1, &mut last_byte)
                .map_err(|e| self.location.io_error("reading a frame", "wal", e))?;
        }
        drop(shown);
        // The size comes first, so that whoever reads a new page knows the new size already.
        cache.announce_growth(last_offset, &last_byte);
        vfs::invalidate(cache.as_ref(), &ranges);
        // Record up to which frame the kernel's cache is current. If an application's checkpoint has copied all frames
        // meanwhile, it has reset `shown`, whose size is then 0, and no frame is shown any more.
        let mut shown = files.shown.write();
        shown.last_frame = if shown.file_bytes() > 0 { last_frame } else { 0 };
        Ok(())
    }
}
