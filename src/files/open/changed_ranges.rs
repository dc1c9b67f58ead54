//! Computes the byte ranges that local programs have written to an open file. If another node commits a version
//! meanwhile, only these bytes are merged into it, so that neither writer undoes the other.

use std::ops::Range;

/// A page of a memory mapping with more changed places than this counts as changed from the first of them to the last.
const RUNS_PER_PAGE_MAX: usize = 32;
const PAGE_BYTES: usize = 4096;

/// Sorts ranges, and joins those that overlap or touch.
pub fn joined(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    // `dedup_by` drops `next` if the closure returns true, so the closure first extends the range that stays.
    ranges.dedup_by(|next, kept| {
        let touches = next.start <= kept.end;
        if touches {
            kept.end = kept.end.max(next.end);
        }
        touches
    });
    ranges
}

/// Finds what a program has changed in the whole pages that the kernel has `written` back from a memory mapping. It
/// copies those bytes into `current`, the draft's content of the same pages, and returns their ranges.
///
/// A merge may have changed the draft after the kernel read these pages. They then differ from `current` even where the
/// program has stored nothing. So `before_merges` has the same pages from before each such merge, and a byte that
/// equals one of those does not count as changed.
pub fn apply_mapped_pages(
    current: &mut [u8],
    written: &[u8],
    before_merges: &[Vec<u8>],
) -> Vec<Range<usize>> {
    let mut changes = Vec::new();
    for start in (0..current.len()).step_by(PAGE_BYTES) {
        let page = start..current.len().min(start + PAGE_BYTES);
        if current[page.clone()] == written[page.clone()] {
            continue;
        }
        // The runs of consecutive changed bytes in this page.
        let mut runs: Vec<Range<usize>> = Vec::new();
        for offset in page {
            let byte = written[offset];
            // An earlier version may be shorter, and the kernel has zeros beyond its end.
            let had_byte = |version: &Vec<u8>| byte == version.get(offset).copied().unwrap_or(0);
            if byte == current[offset] || before_merges.iter().any(had_byte) {
                continue;
            }
            current[offset] = byte;
            match runs.last_mut() {
                Some(run) if run.end == offset => run.end += 1,
                _ => runs.push(offset..offset + 1),
            }
        }
        match runs.as_slice() {
            [first, .., last] if runs.len() > RUNS_PER_PAGE_MAX => {
                changes.push(first.start..last.end);
            }
            _ => changes.extend(runs),
        }
    }
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_only_where_they_touch() {
        assert_eq!(joined(vec![8..9, 0..3, 3..5, 6..6, 1..2]), [0..5, 8..9]);
    }

    /// Another node has changed the second word, and the kernel still had the page from before that.
    #[test]
    fn bytes_that_are_only_old_in_a_mapping_are_no_change() {
        let mut current = *b"aa BB cc";
        let earlier = [b"aa bb cc".to_vec()];
        assert_eq!(apply_mapped_pages(&mut current, b"AA bb cC", &earlier), [0..2, 7..8]);
        assert_eq!(&current, b"AA BB cC");
    }
}
