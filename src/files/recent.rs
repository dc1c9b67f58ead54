//! Keeps what was read from the tree until that changes. The kernel asks for the same names with each walk of a path.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use super::error::Result;
use super::revision::Revision;
use super::tables::{Entry, FileId, PieceId};

/// How many answers of each kind are kept.
const RECENT_MAX: usize = 2048;

/// A file's entry, and its pieces in the same version.
pub type Version = (Entry, Vec<PieceId>);

#[derive(Default)]
pub struct Answers {
    pub entries: BTreeMap<FileId, Option<Entry>>,
    pub versions: BTreeMap<FileId, Option<Version>>,
    pub children: BTreeMap<(FileId, Vec<u8>), Option<Entry>>,
    pub paths: BTreeMap<FileId, Vec<u8>>,
}

/// The answers were read at that revision, or later.
#[derive(Default)]
pub struct Recent(Mutex<(Option<Revision>, Answers)>);

impl Recent {
    /// The answer that is known for `now`, or else that of `read`, which runs without the lock.
    pub fn get_or_read<K: Ord, V: Clone>(
        &self,
        now: Revision,
        kind: fn(&mut Answers) -> &mut BTreeMap<K, V>,
        key: K,
        read: impl FnOnce() -> Result<V>,
    ) -> Result<V> {
        {
            let (as_of, answers) = &mut *self.0.lock();
            if *as_of != Some(now) {
                *as_of = Some(now);
                *answers = Answers::default();
            }
            if let Some(answer) = kind(answers).get(&key) {
                return Ok(answer.clone());
            }
        }
        let answer = read()?;
        let (as_of, answers) = &mut *self.0.lock();
        if *as_of == Some(now) {
            let answers = kind(answers);
            if answers.len() >= RECENT_MAX {
                answers.clear();
            }
            answers.insert(key, answer.clone());
        }
        Ok(answer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(recent: &Recent, generation: u64, read: impl FnOnce() -> &'static str) -> Vec<u8> {
        let now = Revision::empty(generation);
        recent.get_or_read(now, |answers| &mut answers.paths, 7, || Ok(read().into())).unwrap()
    }

    #[test]
    fn an_answer_is_kept_until_the_tree_changes() {
        let recent = Recent::default();
        assert_eq!(path(&recent, 1, || "old"), b"old");
        assert_eq!(path(&recent, 1, || "unread"), b"old");
        assert_eq!(path(&recent, 2, || "new"), b"new");
    }

    #[test]
    fn a_slow_read_does_not_replace_the_answer_of_a_newer_tree() {
        let recent = Recent::default();
        path(&recent, 1, || {
            path(&recent, 2, || "new");
            "old"
        });
        assert_eq!(path(&recent, 2, || "unread"), b"new");
    }
}
