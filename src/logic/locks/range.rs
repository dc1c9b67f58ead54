//! Arithmetic on inclusive byte ranges, which may reach up to `u64::MAX`.

use litefs_py_base::ports::ByteRange;

/// Whether the ranges have a byte in common. An empty range overlaps nothing.
pub(super) fn overlap(a: ByteRange, b: ByteRange) -> bool {
    a.start.max(b.start) <= a.end.min(b.end)
}

/// Whether the ranges overlap or are adjacent.
pub(super) fn touch(a: ByteRange, b: ByteRange) -> bool {
    a.start <= b.end.saturating_add(1) && b.start <= a.end.saturating_add(1)
}

/// The smallest range that holds both.
pub(super) fn hull(a: ByteRange, b: ByteRange) -> ByteRange {
    ByteRange { start: a.start.min(b.start), end: a.end.max(b.end) }
}

/// The intersection of the ranges.
pub fn common(a: ByteRange, b: ByteRange) -> Option<ByteRange> {
    overlap(a, b).then(|| ByteRange { start: a.start.max(b.start), end: a.end.min(b.end) })
}

/// The parts of `a` before and after `b`, which overlaps it.
pub(super) fn without(a: ByteRange, b: ByteRange) -> impl Iterator<Item = ByteRange> {
    let before = b.start.checked_sub(1).map(|end| ByteRange { start: a.start, end });
    let after = b.end.checked_add(1).map(|start| ByteRange { start, end: a.end });
    [before, after].into_iter().flatten().filter(|rest| rest.start <= rest.end)
}
