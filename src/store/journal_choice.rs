//! Tracks the journal mode in which the programs of this node use a database, which can differ from the file's header.
//!
//! Bytes 18 and 19 of a database file say whether it is in WAL mode (SQLite file format, 1.3.3). They are replicated,
//! and so the same on all nodes. A program that leaves WAL mode with `PRAGMA journal_mode` does so only on its own
//! node. That node remembers the choice, and patches the header when programs read it through the FUSE mount. The code
//! that serves their requests sets the flags of [`JournalChoice`], and the rest of this crate asks it for the mode.
//!
//! Three flags decide in which mode the daemon treats the database. The first one that is set wins
//! ([`JournalChoice::journal_mode`]), and with none, the header does. Only the first changes what programs read.
//!
//! | Flag | Mode | When |
//! |---|---|---|
//! | `wal_left` | rollback journal | A program has switched WAL mode off. This lasts across restarts. |
//! | `wal_suspended` | rollback journal | A program is in the middle of a switch, in either direction. |
//! | `wal_shown` | WAL | The mount lists a `-wal` file, which SQLite uses whatever the header says. |
//!
//! # Rules
//!
//! - **A local change counter.** Programs that have left WAL mode see a change counter that their own node maintains.
//!   Without it, they keep stale pages, because a transaction in WAL mode need not change the counter. They then build
//!   a transaction on those pages, which damages the database on all nodes.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::error::{StoreError, io_at};
use super::file_handles::FileHandles;
use super::files::bytes::remove_if_there;
use super::history::History;
use super::location::Location;
use super::ports::DaemonServices;
use litefs_py_base::JournalMode;
use litefs_py_logic::sqlite::header;

/// The offset in the database header of the write and read versions, which are both 2 in WAL mode and otherwise 1.
pub const VERSIONS: u64 = 18;
/// The offset of the file change counter.
pub const CHANGE_COUNTER: u64 = 24;
/// The offset of the version-valid-for number. The page count in the header is valid if this equals the change counter.
pub const VALID_FOR: u64 = 92;

/// 2^32 divided by the golden ratio. Multiplying by it maps nearby numbers to ones that lie far apart.
const SCATTER: u32 = 0x9e37_79b9;

/// What the programs of this node have chosen, where it differs from the header of the database file.
pub struct JournalChoice {
    location: Arc<Location>,
    handles: Arc<FileHandles>,
    history: Arc<History>,
    /// Whether programs of this node use a rollback journal, though the file says WAL.
    wal_left: AtomicBool,
    /// Whether a switch of the journal mode is under way ([`Self::set_wal_suspended`]).
    wal_suspended: AtomicBool,
    /// Whether the mount shows a `-wal` file to programs of this node, whatever the header says.
    wal_shown: AtomicBool,
}

impl JournalChoice {
    pub(crate) fn new(handles: Arc<FileHandles>, history: Arc<History>) -> Self {
        let wal_left =
            AtomicBool::new(handles.location().directory().join(WAL_LEFT_MARKER).exists());
        Self {
            location: Arc::clone(handles.location()),
            handles,
            history,
            wal_left,
            wal_suspended: AtomicBool::new(false),
            wal_shown: AtomicBool::new(false),
        }
    }

    /// Whether programs of this node use a rollback journal, though the file says WAL.
    pub fn has_left_wal_mode(&self) -> bool {
        self.wal_left.load(Ordering::Acquire)
    }

    /// Sets whether programs of this node have left WAL mode. [`Self::save`] writes that to disk.
    pub fn set_left_wal_mode(&self, left: bool) {
        self.wal_left.store(left, Ordering::Release);
    }

    /// Sets whether a program uses the file without the WAL for the moment, although the header says WAL mode. That begins
    /// when it removes the WAL, or when it writes WAL mode into the header, which it still does with a rollback journal. It
    /// ends when that program releases its lock on the database. The WAL is empty meanwhile.
    pub fn set_wal_suspended(&self, is_suspended: bool) {
        self.wal_suspended.store(is_suspended, Ordering::Release);
    }

    /// Whether this node uses a rollback journal though the file says WAL, because of either of the first two flags.
    pub fn overrides_to_rollback(&self) -> bool {
        self.has_left_wal_mode() || self.wal_suspended.load(Ordering::Acquire)
    }

    /// Saves the choice for the next start.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn save(&self) -> Result<(), StoreError> {
        save_wal_left(&self.location.directory(), self.has_left_wal_mode())
    }

    /// Whether the mount shows a `-wal` file to programs of this node.
    pub fn is_wal_shown(&self) -> bool {
        self.wal_shown.load(Ordering::Acquire)
    }

    /// Sets whether the mount shows a `-wal` file to programs of this node.
    pub fn set_wal_shown(&self, is_shown: bool) {
        self.wal_shown.store(is_shown, Ordering::Release);
    }

    /// The journal mode in which this node uses the database.
    ///
    /// A shown WAL overrides the header, because SQLite uses a WAL that exists (`pagerOpenWalIfPresent`, pager.c). The
    /// header can say rollback journal beside a WAL: a program that leaves WAL mode without removing the WAL commits the
    /// new header through the WAL, and that header reaches all nodes.
    pub fn journal_mode(&self) -> Result<JournalMode, StoreError> {
        if self.overrides_to_rollback() {
            return Ok(JournalMode::Rollback);
        }
        if self.is_wal_shown() { Ok(JournalMode::Wal) } else { self.handles.mode_in_file() }
    }

    /// Patches the header in `bytes`, which were read from `offset` of the file, if programs have left WAL mode.
    ///
    /// The patched header says rollback journal, and has another change counter. These programs keep their page cache as
    /// long as that counter stays the same (`sqlite3PagerSharedLock`), but the counter in the file need not move with
    /// the transactions of other nodes. So the programs see the transaction number instead, plus a large `base`. The
    /// base keeps the result from equalling the file's own counter, which the program that left WAL mode remembers.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn patch_header(&self, offset: u64, bytes: &mut [u8]) -> Result<(), StoreError> {
        if !self.has_left_wal_mode() || offset >= header::SIZE as u64 {
            return Ok(());
        }
        let mut head = [0; header::SIZE];
        if self.handles.read_database(0, &mut head)? < head.len() {
            return Ok(());
        }
        // The incarnation differs for each database that has had this name, so each gets another base.
        let base = (self.history.incarnation().unwrap_or_default().0 as u32).wrapping_mul(SCATTER);
        let counter =
            base.wrapping_add(self.history.visible_position().txid.0 as u32).to_be_bytes();
        // Overwrites the bytes of the header field at `field_offset`, as far as they lie within `bytes`.
        let mut patch = |field_offset: u64, value: &[u8]| {
            for (file_offset, byte) in (field_offset..).zip(value) {
                if let Some(index) = file_offset.checked_sub(offset)
                    && let Some(target) = bytes.get_mut(index as usize)
                {
                    *target = *byte;
                }
            }
        };
        patch(VERSIONS, &[1, 1]);
        patch(CHANGE_COUNTER, &counter);
        // If the change counter equals the version-valid-for number in the file, the two must stay equal.
        let field = |at: u64| &head[at as usize..][..4];
        if field(CHANGE_COUNTER) == field(VALID_FOR) {
            patch(VALID_FOR, &counter);
        }
        Ok(())
    }

    /// Drops the header from the kernel's cache if this node has left WAL mode. Programs then see a change counter that
    /// moves with every transaction, whether it wrote the first page or not.
    pub(crate) fn invalidate_header(&self, services: &DaemonServices) {
        if self.has_left_wal_mode() {
            // The kernel drops the whole page of its cache that has this byte.
            services.cache().invalidate(0, 1);
        }
    }
}

/// This file exists in a database's directory if programs have left WAL mode.
const WAL_LEFT_MARKER: &str = "rollback";

/// Creates or removes the marker. It is not synced: if it is lost, programs find the database in WAL mode again.
fn save_wal_left(directory: &Path, left: bool) -> Result<(), StoreError> {
    let path = directory.join(WAL_LEFT_MARKER);
    if left {
        fs::write(&path, []).map_err(io_at("making", &path))
    } else {
        remove_if_there(&path).map_err(io_at("removing", &path))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixture::Fixture;

    #[test]
    fn the_choice_of_this_node_goes_before_the_file() {
        let fixture = Fixture::new(JournalMode::Rollback);
        let choice = fixture.database.journal_choice();
        assert_eq!(choice.journal_mode().unwrap(), JournalMode::Rollback);
        choice.set_wal_shown(true);
        assert_eq!(choice.journal_mode().unwrap(), JournalMode::Wal);
        choice.set_wal_suspended(true);
        assert_eq!(choice.journal_mode().unwrap(), JournalMode::Rollback);
    }

    #[test]
    fn only_a_kept_choice_outlives_the_daemon() {
        let fixture = Fixture::new(JournalMode::Wal);
        let choice = fixture.database.journal_choice();
        let next_start = || JournalChoice::new(choice.handles.clone(), choice.history.clone());
        choice.set_left_wal_mode(true);
        assert!(!next_start().has_left_wal_mode());
        choice.save().unwrap();
        assert!(next_start().has_left_wal_mode());
    }

    #[test]
    fn programs_that_left_wal_mode_see_a_counter_of_transactions() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.database.journal_choice().set_left_wal_mode(true);
        let shown_counter = |fixture: &Fixture| {
            let mut bytes = fixture.file();
            fixture.database.journal_choice().patch_header(0, &mut bytes).unwrap();
            assert_eq!(bytes[18..20], [1, 1]);
            u32::from_be_bytes(bytes[24..28].try_into().unwrap())
        };
        assert_eq!(shown_counter(&fixture), SCATTER + 1);
        let next = fixture.insert();
        fixture.database.apply_in_place(&next.ltx[..], next.entry).unwrap();
        assert_eq!(shown_counter(&fixture), SCATTER + 2);
    }
}
