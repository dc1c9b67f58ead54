//! Identifies what this node shows of the tree.

use litefs_py_base::Position;

/// Whatever was read from the tree stays valid as long as this does not change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Revision {
    position: Position,
    /// It rises with each change of the records.
    generation: u64,
}

impl Revision {
    pub(crate) const fn new(position: Position, generation: u64) -> Self {
        Self { position, generation }
    }

    #[cfg(test)]
    pub(crate) const fn empty(generation: u64) -> Self {
        Self { position: Position::EMPTY, generation }
    }
}
