//! The journal mode in which the programs of this node use a database.
//!
//! Bytes 18 and 19 of a database file say whether it is in WAL mode (SQLite file format, 1.3.3). They are the same on
//! all nodes. A program that leaves WAL mode does so only on its own node. That node remembers the choice, and shows
//! programs a modified header with a change counter of its own, so that they keep no stale pages (Rule 22).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::error::StoreError;
use super::file_handles::FileHandles;
use super::files::left_wal;
use super::history::History;
use super::location::Location;
use super::ports::Ports;
use litefs_py_base::JournalMode;
use litefs_py_logic::sqlite::header;

/// Where the header has the versions for writing and reading, the change counter, and the counter for which the size
/// in the header is valid.
pub const VERSIONS: u64 = 18;
pub const CHANGE_COUNTER: u64 = 24;
pub const VALID_FOR: u64 = 92;

/// 2^32 divided by the golden ratio. Its multiples lie far apart.
const SCATTER: u32 = 0x9e37_79b9;

/// What the programs of this node have chosen, where it differs from the header of the database file.
pub struct JournalChoice {
    location: Arc<Location>,
    handles: Arc<FileHandles>,
    history: Arc<History>,
    /// Programs of this node use a rollback journal, though the file says WAL.
    wal_left: AtomicBool,
    /// An application reads the file without the WAL, though the file says WAL.
    wal_rests: AtomicBool,
    /// Programs of this node see a WAL, whatever the file says.
    wal_shown: AtomicBool,
}

impl JournalChoice {
    pub(crate) fn new(handles: Arc<FileHandles>, history: Arc<History>) -> Self {
        let wal_left = AtomicBool::new(left_wal::was_left(&handles.location().directory()));
        Self {
            location: Arc::clone(handles.location()),
            handles,
            history,
            wal_left,
            wal_rests: AtomicBool::new(false),
            wal_shown: AtomicBool::new(false),
        }
    }

    /// Whether programs of this node use a rollback journal, though the file says WAL.
    pub fn is_wal_left(&self) -> bool {
        self.wal_left.load(Ordering::Acquire)
    }

    /// Sets whether programs of this node have left WAL mode. [`Self::keep`] saves that to disk.
    pub fn leave_wal(&self, left: bool) {
        self.wal_left.store(left, Ordering::Release);
    }

    /// Sets whether an application reads the file without the WAL, which is empty. That happens when it has ended the
    /// WAL or switched the database to WAL mode, and has not released the database since.
    pub fn rest_wal(&self, rests: bool) {
        self.wal_rests.store(rests, Ordering::Release);
    }

    /// Whether this node uses a rollback journal, though the file says WAL.
    pub fn is_wal_unused(&self) -> bool {
        self.is_wal_left() || self.wal_rests.load(Ordering::Acquire)
    }

    /// Saves the choice for the next start.
    ///
    /// # Errors
    /// The file system reports an error.
    pub fn keep(&self) -> Result<(), StoreError> {
        left_wal::keep(&self.location.directory(), self.is_wal_left())
    }

    /// Whether programs of this node see a WAL.
    pub fn is_wal_shown(&self) -> bool {
        self.wal_shown.load(Ordering::Acquire)
    }

    /// Sets whether programs of this node see a WAL.
    pub fn show_wal(&self, is_shown: bool) {
        self.wal_shown.store(is_shown, Ordering::Release);
    }

    /// The journal mode in which this node uses the database.
    ///
    /// SQLite uses a WAL that exists, whatever the header says (`pagerOpenWalIfPresent`, pager.c). A program that leaves
    /// WAL mode without removing the WAL even commits the new header through it, and that header reaches all nodes.
    pub fn journal_mode(&self) -> Result<JournalMode, StoreError> {
        if self.is_wal_unused() {
            return Ok(JournalMode::Rollback);
        }
        if self.is_wal_shown() { Ok(JournalMode::Wal) } else { self.handles.mode_in_file() }
    }

    /// Patches the header in bytes that were read from the file, for programs that have left WAL mode.
    ///
    /// These programs keep their page cache as long as the change counter stays the same (`sqlite3PagerSharedLock`).
    /// The counter in the file moves only when a transaction writes the first page, which transactions of other nodes
    /// need not do. So the programs see a count of transactions instead. That count starts far from the file's counter,
    /// because the program that left WAL mode still remembers the latter.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn show_header(&self, offset: u64, bytes: &mut [u8]) -> Result<(), StoreError> {
        if !self.is_wal_left() || offset >= header::SIZE as u64 {
            return Ok(());
        }
        let mut head = [0; header::SIZE];
        if self.handles.read_database(0, &mut head)? < head.len() {
            return Ok(());
        }
        let start = (self.history.incarnation().unwrap_or_default().0 as u32).wrapping_mul(SCATTER);
        let counter = start.wrapping_add(self.history.position().txid.0 as u32).to_be_bytes();
        let mut show = |at: u64, value: &[u8]| {
            for (at, byte) in (at..).zip(value) {
                let place = at.checked_sub(offset).and_then(|at| bytes.get_mut(at as usize));
                if let Some(place) = place {
                    *place = *byte;
                }
            }
        };
        show(VERSIONS, &[1, 1]);
        show(CHANGE_COUNTER, &counter);
        if head[24..28] == head[92..96] {
            show(VALID_FOR, &counter);
        }
        Ok(())
    }

    /// Drops the header from the kernel's cache if this node has left WAL mode. Programs then see a change counter that
    /// moves with every transaction, whether it wrote the first page or not.
    pub(crate) fn show_counter(&self, ports: &Ports) {
        if self.is_wal_left() {
            ports.cache().invalidate(0, 1);
        }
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
        choice.show_wal(true);
        assert_eq!(choice.journal_mode().unwrap(), JournalMode::Wal);
        choice.rest_wal(true);
        assert_eq!(choice.journal_mode().unwrap(), JournalMode::Rollback);
    }

    #[test]
    fn only_a_kept_choice_outlives_the_daemon() {
        let fixture = Fixture::new(JournalMode::Wal);
        let choice = fixture.database.journal_choice();
        let next_start = || JournalChoice::new(choice.handles.clone(), choice.history.clone());
        choice.leave_wal(true);
        assert!(!next_start().is_wal_left());
        choice.keep().unwrap();
        assert!(next_start().is_wal_left());
    }

    #[test]
    fn programs_that_left_wal_mode_see_a_counter_of_transactions() {
        let mut fixture = Fixture::new(JournalMode::Wal);
        fixture.database.journal_choice().leave_wal(true);
        let shown_counter = |fixture: &Fixture| {
            let mut bytes = fixture.file();
            fixture.database.journal_choice().show_header(0, &mut bytes).unwrap();
            assert_eq!(bytes[18..20], [1, 1]);
            u32::from_be_bytes(bytes[24..28].try_into().unwrap())
        };
        assert_eq!(shown_counter(&fixture), SCATTER + 1);
        let next = fixture.insert();
        fixture.database.apply_in_place(&next.ltx[..], next.entry).unwrap();
        assert_eq!(shown_counter(&fixture), SCATTER + 2);
    }
}
