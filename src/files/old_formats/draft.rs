//! Reads the drafts (unpublished writes to a file) that releases up to 0.4.0 left in the data directory. Such a draft
//! may be the only copy of what a program has written.

use crate::open::{Change, Opener, StoredDraft};

/// The prefix of the spools from trees of format 1, and the largest file for whose piece ids they have room. They are
/// used in place, because a copy would need room on the disk.
pub const SMALL_SPOOL: (&str, u64) = ("draft-", 16 << 30);

/// How many bytes the fields take that 0.1.0 lacks, if all have their defaults. The same for those that 0.2.0 lacks.
const MISSING_IN_FIRST: usize = 16;
const MISSING_IN_SECOND: usize = 5;

/// Version 1 of the state has no number. Each release wrote a longer part of today's fields, and postcard reads zeros
/// as the defaults of the rest.
pub fn decode(bytes: &[u8]) -> Option<StoredDraft> {
    let padded = [bytes, &[0; MISSING_IN_FIRST]].concat();
    let (draft, unread) = postcard::take_from_bytes(&padded).ok()?;
    match MISSING_IN_FIRST.checked_sub(unread.len())? {
        ..=MISSING_IN_SECOND => Some(draft),
        MISSING_IN_FIRST => Some(as_whole_file(draft)),
        _ => None,
    }
}

/// Version 0.1.0 kept no ranges, and published a draft as a whole.
fn as_whole_file(mut draft: StoredDraft) -> StoredDraft {
    let StoredDraft { entry, base_size, change, handles, openers, path, edits, .. } = &mut draft;
    for (handle, writes) in handles {
        openers.insert(*handle, Opener { is_read_write: *writes, ..Opener::default() });
    }
    path.clone_from(&entry.name);
    edits.truncated_to = matches!(change, Change::Emptied | Change::Other).then_some(0);
    edits.last_range = *base_size..entry.size;
    (edits.first_ns, edits.last_ns) = (entry.mtime_ns, entry.mtime_ns);
    edits.seen_version = entry.version;
    draft
}
