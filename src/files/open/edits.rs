//! Which bytes of a draft programs have changed. Rule 43: only those are published onto a version that has come
//! meanwhile, so that its changes are not undone.

use std::ops::Range;

/// A page of a mapping with more changed places than this counts as changed from the first of them to the last.
const RUNS_A_PAGE_MAX: usize = 32;
const PAGE_BYTES: usize = 4096;

/// Sorts ranges, and joins those that overlap or touch.
pub fn joined(mut ranges: Vec<Range<u64>>) -> Vec<Range<u64>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, earlier| {
        let touches = next.start <= earlier.end;
        if touches {
            earlier.end = earlier.end.max(next.end);
        }
        touches
    });
    ranges
}

/// The kernel writes back whole pages of a mapping. Copies into `current` those bytes of `written` that a program has
/// changed, and returns where they are. `earlier`: other versions of these bytes that the kernel may still have had.
pub fn take_changes(current: &mut [u8], written: &[u8], earlier: &[Vec<u8>]) -> Vec<Range<usize>> {
    let mut all = Vec::new();
    for start in (0..current.len()).step_by(PAGE_BYTES) {
        let page = start..current.len().min(start + PAGE_BYTES);
        if current[page.clone()] == written[page.clone()] {
            continue;
        }
        let mut runs: Vec<Range<usize>> = Vec::new();
        for at in page {
            let byte = written[at];
            if byte == current[at]
                || earlier.iter().any(|old| byte == old.get(at).copied().unwrap_or(0))
            {
                continue;
            }
            current[at] = byte;
            match runs.last_mut() {
                Some(run) if run.end == at => run.end += 1,
                _ => runs.push(at..at + 1),
            }
        }
        match runs.as_slice() {
            [first, .., last] if runs.len() > RUNS_A_PAGE_MAX => all.push(first.start..last.end),
            _ => all.extend(runs),
        }
    }
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_joined_only_where_they_touch() {
        assert_eq!(joined(vec![8..9, 0..3, 3..5, 6..6, 1..2]), [0..5, 8..9]);
    }

    /// Rule 43: another node has changed the second record, and the kernel still had the page from before that.
    #[test]
    fn bytes_that_are_only_old_in_a_mapping_are_no_change() {
        let mut current = *b"aa BB cc";
        let earlier = [b"aa bb cc".to_vec()];
        assert_eq!(take_changes(&mut current, b"AA bb cC", &earlier), [0..2, 7..8]);
        assert_eq!(&current, b"AA BB cC");
    }
}
