//! The names and attributes that the kernel may still use without asking.
//!
//! Rule 71: the kernel may cache them for a short time, and a name is never invalidated. That would need the lock of
//! its directory, which a local `create` holds while it waits for the tree. Whoever needs an outdated name to be gone
//! waits until it expires.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::instance::Instance;
use super::revision::Revision;
use super::tables::{Entry, FileId};
use litefs_py_commit::KERNEL_DELAY;

/// It is long enough for the walks of a few paths, and for `ls -l` to use a part of a listing.
pub const CACHE_TIME: Duration = Duration::from_millis(50);

/// With more records than this, those that have run out are dropped.
const PRUNE_MIN: usize = 256;

#[derive(Clone)]
pub struct Cached {
    /// The entry as the tree had it at `revision`.
    pub entry: Entry,
    pub revision: Revision,
    attributes_until: Instant,
    pub name_until: Option<Instant>,
}

#[derive(Default)]
struct State {
    all: BTreeMap<Instance, Cached>,
    pruned_len: usize,
    /// Until then the kernel may have a name whose record a newer one has replaced.
    outdated_until: Option<Instant>,
}

#[derive(Default)]
pub struct CachedEntries(Mutex<State>);

/// Whether the two entries differ in their directory, name or version.
pub fn is_other_name(one: &Entry, other: &Entry) -> bool {
    (one.parent, &one.name, one.version) != (other.parent, &other.name, other.version)
}

impl CachedEntries {
    /// The kernel is about to get the attributes of an instance, and perhaps its name.
    pub fn add(&self, instance: Instance, entry: Entry, revision: Revision, has_name: bool) {
        let mut state = self.0.lock();
        let now = Instant::now();
        if state.all.len() >= PRUNE_MIN.max(2 * state.pruned_len) {
            state.all.retain(|_, cached| cached.attributes_until > now);
            state.pruned_len = state.all.len();
        }
        let attributes_until = now + CACHE_TIME + KERNEL_DELAY;
        let mut name_until = has_name.then_some(attributes_until);
        match state.all.remove(&instance) {
            Some(old) if is_other_name(&old.entry, &entry) => {
                state.outdated_until = state.outdated_until.max(old.name_until);
            }
            old => name_until = name_until.or(old.and_then(|old| old.name_until)),
        }
        state.all.insert(instance, Cached { entry, revision, attributes_until, name_until });
    }

    /// What the kernel may still have of one file.
    pub fn of(&self, file: FileId) -> Vec<(Instance, Cached)> {
        self.running(Instance { file, number: 0 }..=Instance { file, number: u16::MAX }, |_| true)
    }

    /// What the kernel may still have, and was read at another revision than this one.
    pub fn older_than(&self, revision: Revision) -> Vec<(Instance, Cached)> {
        self.running(.., |cached| cached.revision != revision)
    }

    fn running(
        &self,
        instances: impl std::ops::RangeBounds<Instance>,
        counts: impl Fn(&Cached) -> bool,
    ) -> Vec<(Instance, Cached)> {
        let state = self.0.lock();
        let now = Instant::now();
        let all = state.all.range(instances);
        all.filter(|(_, cached)| cached.attributes_until > now && counts(cached))
            .map(|(instance, cached)| (*instance, cached.clone()))
            .collect()
    }

    pub fn outdated_until(&self) -> Option<Instant> {
        self.0.lock().outdated_until
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rule 71: a name that the kernel may still have must be waited for, or it would outlast a barrier.
    #[test]
    fn a_cached_name_is_remembered_when_its_entry_is_shown_again() {
        let cached = CachedEntries::default();
        let instance = Instance { file: 5, number: 0 };
        let named = |name: &[u8]| Entry { id: 5, name: name.to_vec(), ..Entry::default() };
        let name_until = || cached.0.lock().all[&instance].name_until;
        let has_name = true;
        cached.add(instance, named(b"old"), Revision::empty(0), has_name);
        let until = name_until();
        cached.add(instance, named(b"old"), Revision::empty(0), !has_name);
        assert!(until.is_some() && name_until() == until && cached.outdated_until().is_none());
        cached.add(instance, named(b"new"), Revision::empty(0), !has_name);
        assert_eq!((name_until(), cached.outdated_until()), (None, until));
    }
}
