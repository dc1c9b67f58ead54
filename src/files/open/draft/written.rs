//! The list of the byte ranges that programs have written to a *draft* (an open file's uncommitted state). It is stored
//! in the draft's *spool*, its file on this node's disk.

use std::io;
use std::ops::Range;

use super::Draft;
use crate::open::changed_ranges::joined;
use crate::open::spool::RANGES_MAX;

impl Draft {
    /// Returns the ranges that programs have written, sorted and joined.
    pub fn written(&mut self) -> io::Result<Vec<Range<u64>>> {
        let count = self.state.edits.listed_range_count;
        let last = self.state.edits.last_range.clone();
        let mut ranges = self.ensure_spool()?.ranges(count)?;
        ranges.push(last);
        Ok(joined(ranges))
    }

    /// Whether the spool is running out of room for written ranges.
    pub fn is_range_list_filling_up(&self) -> bool {
        self.state.edits.listed_range_count > RANGES_MAX / 2
    }

    /// Adds a range to the written ones. The latest range is kept in the state, where adjacent writes extend it. It
    /// moves to the spool's list when a write comes that does not touch it.
    pub(super) fn mark_written(&mut self, range: Range<u64>) -> io::Result<()> {
        let count = self.state.edits.listed_range_count;
        let last = self.state.edits.last_range.clone();
        let touches_last = range.start <= last.end && last.start <= range.end;
        // If the list is full, the last range is widened in any case, and then covers bytes that were not written. A
        // draft is published long before that, unless it is overdue. And the conflict policy (`crate::choice`) never
        // merges an overdue draft into a version that came after its first change, so the extra bytes undo no other
        // write.
        let is_list_full = count == RANGES_MAX;
        self.state.edits.last_range = if last.is_empty() {
            range
        } else if is_list_full || touches_last {
            last.start.min(range.start)..last.end.max(range.end)
        } else {
            self.ensure_spool()?.write_range(count, &last)?;
            self.state.edits.listed_range_count += 1;
            range
        };
        Ok(())
    }
}
