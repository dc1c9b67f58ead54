//! Tracks the names and attributes that the kernel was allowed to cache, until they have expired.
//!
//! When another node changes a file, [`GivenAnswers`] tells which inodes ([`FileInstance`]s) have outdated attributes,
//! and until when the kernel may use an outdated name.

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;

use super::CACHE_TIME;
use crate::instance::FileInstance;
use crate::lookups::Revision;
use crate::tables::{Entry, FileId};
use litefs_py_commit::KERNEL_DELAY;

/// Expired items are dropped from [`GivenAnswers`] only when it has at least this many.
const PRUNE_MIN: usize = 256;

/// What the kernel was told about one instance, and until when it may rely on that.
#[derive(Clone)]
pub struct GivenAnswer {
    /// The entry as the tree had it at `revision`.
    pub entry: Entry,
    pub revision: Revision,
    attributes_until: Instant,
    /// `None` means that the kernel was not allowed to cache the name.
    pub name_until: Option<Instant>,
}

/// The content of [`GivenAnswers`].
#[derive(Default)]
struct AnswerList {
    all: BTreeMap<FileInstance, GivenAnswer>,
    /// The length of `all` after expired items were last dropped.
    pruned_len: usize,
    /// `all` has only the last answer for each instance. If that has replaced an answer with another name, the kernel
    /// may still have the old name. This is when the last such name expires.
    replaced_names_until: Option<Instant>,
}

/// The list of the names and attributes that the kernel may still use without asking.
#[derive(Default)]
pub struct GivenAnswers(Mutex<AnswerList>);

/// Whether a name that was cached for `old` is wrong for `new`. A new version counts too, because the name may then
/// have to lead to another inode.
pub fn is_name_outdated(old: &Entry, new: &Entry) -> bool {
    (old.parent, &old.name, old.version) != (new.parent, &new.name, new.version)
}

impl GivenAnswers {
    /// Notes that the kernel is about to get the attributes of an instance, and also its name if `caches_name` is set.
    pub fn add(&self, instance: FileInstance, entry: Entry, revision: Revision, caches_name: bool) {
        let mut state = self.0.lock();
        let now = Instant::now();
        // Drop expired items whenever the list has doubled.
        if state.all.len() >= PRUNE_MIN.max(2 * state.pruned_len) {
            state.all.retain(|_, cached| cached.attributes_until > now);
            state.pruned_len = state.all.len();
        }
        let attributes_until = now + CACHE_TIME + KERNEL_DELAY;
        let mut name_until = caches_name.then_some(attributes_until);
        // The kernel keeps a name from an earlier answer until it expires, so that time must not be forgotten.
        match state.all.remove(&instance) {
            Some(old) if is_name_outdated(&old.entry, &entry) => {
                state.replaced_names_until = state.replaced_names_until.max(old.name_until);
            }
            old => name_until = name_until.or(old.and_then(|old| old.name_until)),
        }
        state.all.insert(instance, GivenAnswer { entry, revision, attributes_until, name_until });
    }

    /// Returns what the kernel may still have cached of one file.
    pub fn for_file(&self, file: FileId) -> Vec<(FileInstance, GivenAnswer)> {
        self.unexpired(
            FileInstance { file, number: 0 }..=FileInstance { file, number: u16::MAX },
            |_| true,
        )
    }

    /// Returns what the kernel may still have cached, and was read at another revision of the tree.
    pub fn not_read_at(&self, revision: Revision) -> Vec<(FileInstance, GivenAnswer)> {
        self.unexpired(.., |cached| cached.revision != revision)
    }

    fn unexpired(
        &self,
        instances: impl std::ops::RangeBounds<FileInstance>,
        is_wanted: impl Fn(&GivenAnswer) -> bool,
    ) -> Vec<(FileInstance, GivenAnswer)> {
        let state = self.0.lock();
        let now = Instant::now();
        let all = state.all.range(instances);
        all.filter(|(_, cached)| cached.attributes_until > now && is_wanted(cached))
            .map(|(instance, cached)| (*instance, cached.clone()))
            .collect()
    }

    /// Returns until when the kernel may have a name that a newer answer has replaced in this list.
    pub fn replaced_names_until(&self) -> Option<Instant> {
        self.0.lock().replaced_names_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A name that the kernel may still have must be waited for, or it would outlast a barrier.
    #[test]
    fn a_cached_name_is_remembered_when_its_entry_is_shown_again() {
        let cached = GivenAnswers::default();
        let instance = FileInstance { file: 5, number: 0 };
        let named = |name: &[u8]| Entry { id: 5, name: name.to_vec(), ..Entry::default() };
        let name_until = || cached.0.lock().all[&instance].name_until;
        let has_name = true;
        cached.add(instance, named(b"old"), Revision::empty(0), has_name);
        let until = name_until();
        cached.add(instance, named(b"old"), Revision::empty(0), !has_name);
        assert!(
            until.is_some() && name_until() == until && cached.replaced_names_until().is_none()
        );
        cached.add(instance, named(b"new"), Revision::empty(0), !has_name);
        assert_eq!((name_until(), cached.replaced_names_until()), (None, until));
    }
}
