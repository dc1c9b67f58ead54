//! Supports an application that has exclusive use of a WAL (`locking_mode=EXCLUSIVE`, or the last connection).
//!
//! If that mode is set before the first access, SQLite never uses the wal-index. It reads the WAL file once, and keeps
//! an index in memory. The daemon maintains the shared wal-index on its behalf.

use std::os::unix::fs::FileExt;

use super::wal_restart::next_salts;
use crate::database::Database;
use crate::error::StoreError;
use litefs_py_logic::sqlite::wal::{FRAME_HEADER_SIZE, HEADER_SIZE, WalHeader, frame_offset};
use litefs_py_logic::sqlite::{FrameHeader, IndexHeader, WalTip, wal_index};

impl Database {
    /// Makes the WAL file hold exactly the frames that the wal-index has, because the application will read it to its
    /// end.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn match_wal_to_index(&self) -> Result<(), StoreError> {
        let tip = self.wal_tip()?;
        if let Some(tip) = tip {
            self.repair_checksums(tip)?;
        }
        let end = tip.map_or(0, |tip| frame_offset(tip.page_size, tip.frame + 1));
        self.files()?.truncate_wal(end).map_err(|e| self.io("truncating", "wal", e))
    }

    /// Repairs frame checksums, because SQLite stops at the first wrong one. A writer that outgrew its cache leaves
    /// committed frames without a checksum if it is killed or uses an older SQLite.
    fn repair_checksums(&self, last: WalTip) -> Result<(), StoreError> {
        let wal = &self.files()?.wal;
        let failed = |e| self.io("repairing frame checksums", "wal", e);
        let mut start = [0; HEADER_SIZE];
        wal.read_exact_at(&mut start, 0).map_err(failed)?;
        let mut tip = WalHeader::parse(&start).map_err(|e| self.invalid(e.to_string()))?.tip();
        let mut head = [0; FRAME_HEADER_SIZE];
        let mut page = vec![0; last.page_size as usize];
        for frame in 1..=last.frame {
            let at = frame_offset(last.page_size, frame);
            wal.read_exact_at(&mut head, at).map_err(failed)?;
            wal.read_exact_at(&mut page, at + FRAME_HEADER_SIZE as u64).map_err(failed)?;
            let found = FrameHeader::parse(&head);
            let Some((right, next)) = tip.append(found.page, found.commit, &page) else { break };
            if right != found {
                wal.write_all_at(&right.encode(), at).map_err(failed)?;
            }
            tip = next;
        }
        let view = self.view()?;
        let live = IndexHeader { frame_checksum: tip.checksum, ..self.live_header(&view)? };
        wal_index::write_header(&view, &live).map_err(|e| self.index(e))
    }

    /// Updates the wal-index after the application has committed up to `tip` or restarted the WAL there. The
    /// application does not do that itself.
    ///
    /// # Errors
    /// The wal-index cannot be written.
    pub fn index_for_application(&self, tip: Option<WalTip>) -> Result<(), StoreError> {
        let view = self.view()?;
        let live = self.live_header(&view)?;
        if let Some(tip) = tip.filter(|tip| tip.salts != live.salts) {
            // SQLite does that when all of the WAL is in the database file (`walRestartLog`).
            self.restart(&view, &live, tip.salts)?;
        }
        self.publish_if_needed()
    }

    /// Records in the wal-index that the application has copied all of the WAL into the database file.
    ///
    /// # Errors
    /// The wal-index cannot be written.
    pub fn all_is_copied(&self) -> Result<(), StoreError> {
        let view = self.view()?;
        let live = self.live_header(&view)?;
        wal_index::set_backfill(&view, live.max_frame).map_err(|e| self.index(e))
    }

    /// Empties the wal-index, because the application has copied all of the WAL into the database file and will
    /// truncate it.
    ///
    /// # Errors
    /// The wal-index cannot be written.
    pub fn forget_frames(&self) -> Result<(), StoreError> {
        let view = self.view()?;
        let live = self.live_header(&view)?;
        self.restart(&view, &live, next_salts(live.salts))
    }
}
