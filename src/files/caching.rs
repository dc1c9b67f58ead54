//! Decides how long the kernel may cache names, attributes and content, given that other nodes change the same files.
//!
//! The mount asks [`KernelCache`] for the FUSE timeouts of each answer. The answers are entries of the *tree*, the
//! replicated SQLite database of all directories and ordinary files. A [`Revision`] identifies the tree's state on this
//! node, and a [`FileInstance`] is the kernel's inode for one version of a file.
//!
//! The simple case is a directory of an application that runs on this node. The node is its *sole writer*: no other
//! node can change anything there, so the kernel may cache more, including the absence of a name. Elsewhere it works
//! like this:
//!
//! 1. [`KernelCache::allow_caching`] allows at most 50 ms, and lists the answer in [`CachedEntries`].
//! 2. Another node is about to change that entry, for example by a rename, and *announces* that to this node.
//! 3. [`KernelCache::revoke_cached`] finds the answer in the list, and invalidates the attributes. A name cannot be
//!    invalidated safely, so it returns the time at which the name expires.
//! 4. The other node waits until then, before its `rename` returns.
//!
//! # Rules
//!
//! - **Changes are announced.** A node announces a change of the tree to the others before its caller is answered, and
//!   their reads of that name wait for it. Without it, a file is closed on one node, and the next request finds its
//!   old size on another.
//! - **Cached names expire, and are never invalidated.** The kernel caches names and attributes only briefly. An
//!   announcement, a barrier (a wait for all earlier commits) and a lock wait until outdated names have expired.
//!   Without it, a barrier returns and a renamed file still has its old name. Invalidating a name needs the lock of
//!   its directory, and would deadlock with a local `create`, which holds that lock while it waits for the tree.
//! - **Cached pages belong to one version.** The kernel keeps the cached pages of an inode only while that inode stands
//!   for the same version of its file. A daemon that resumes a mount assumes that the pages of all open files are
//!   outdated. Without it, a file is rewritten on another node with the same size and time, and readers get the old
//!   content forever.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::context::Context;
use super::error::Result;
use super::finding::COMPANIONS;
use super::instance::FileInstance;
use super::lookups::Revision;
use super::tables::{Entry, FileId, ROOT, Subject};
use litefs_py_commit::{KERNEL_DELAY, SOLE_WRITER_CACHE_EXPIRY, SOLE_WRITER_CACHE_TIME};

/// The FUSE timeouts of one answer: for how long the kernel may use it without asking again.
#[derive(Debug, Clone, Copy, Default)]
pub struct CacheTimes {
    pub name: Duration,
    pub attributes: Duration,
}

const SOLE_WRITER_TIMES: CacheTimes =
    CacheTimes { name: SOLE_WRITER_CACHE_TIME, attributes: SOLE_WRITER_CACHE_TIME };

/// The kind of request in which the kernel asks for an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryRequest {
    /// GETATTR, or another request whose answer has no name.
    Attributes,
    /// LOOKUP of one name.
    Lookup,
    /// A listing of a directory, with the attributes of its entries.
    Listing,
}

/// Whether this may be the name of a file beside a database, such as its `-wal`. The daemon itself creates and
/// removes those without a change of the tree, so they are never cached.
fn is_companion_name(name: &[u8]) -> bool {
    COMPANIONS.iter().chain(&["-pos"]).any(|end| name.ends_with(end.as_bytes()))
}

/// Chooses the cache times, and tracks what the kernel may still show without asking.
///
/// An answer is listed before the kernel gets it. So another node's announcement either comes later and finds the
/// answer in the list, or comes earlier and keeps it from being cached.
pub struct KernelCache {
    context: Arc<Context>,
    entries: CachedEntries,
}

impl KernelCache {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context), entries: CachedEntries::default() }
    }

    /// Returns for how long the kernel may remember that a directory lacks this name, or `None` if it must not.
    ///
    /// Only a sole writer allows that. When this node loses that role, it holds back the next writer's changes until
    /// such cached answers have expired. `revision` is that of the tree before the name was looked up.
    pub fn absence_time(
        &self,
        directory: FileId,
        name: &[u8],
        revision: Revision,
    ) -> Option<Duration> {
        (!is_companion_name(name) && self.is_cached_as_sole_writer(directory, revision))
            .then_some(SOLE_WRITER_CACHE_TIME)
    }

    /// Waits until the kernel cannot have this path cached as missing. Call it after the daemon itself has created it.
    pub async fn until_name_is_seen(&self, path: &[u8]) {
        // Only a sole writer caches absence, and `own_epoch` is `Some` exactly if this node is that.
        if self.context.tree.own_epoch(path).is_some() {
            self.context.tree.sleep(SOLE_WRITER_CACHE_EXPIRY).await;
        }
    }

    /// Whether an answer about this directory, read at `revision`, may be cached for a sole writer's time. The tree
    /// must be unchanged since, or the answer could be from before this node became the sole writer.
    fn is_cached_as_sole_writer(&self, directory: FileId, revision: Revision) -> bool {
        self.context.tree.is_sole_writer(directory) && self.context.tree.revision() == revision
    }

    /// Returns the cache times for an answer with this entry, and notes that the kernel will have it. `revision` is
    /// that of the tree before the entry was read.
    ///
    /// Outside a sole writer's directory, the names of directories are cached, for the walks of paths. The name of a
    /// file is cached only after a listing, for `ls -l`, because another node's change has to wait until it expires.
    pub fn allow_caching(
        &self,
        instance: FileInstance,
        entry: &Entry,
        revision: Revision,
        request: EntryRequest,
    ) -> CacheTimes {
        // An empty file may be a database, or become one without any change of the tree.
        let may_change_unannounced =
            (entry.is_file() && entry.size == 0) || is_companion_name(&entry.name);
        if may_change_unannounced || entry.is_removed() || entry.id == ROOT {
            return CacheTimes::default();
        }
        let instances = self.context.open_files.of_file(entry.id);
        // A sole writer's answers are not listed, so the kernel itself has to notice each change. It would not for a
        // file with a further name, which may be in another directory, nor if another version of the file is open under
        // another inode.
        if entry.hard_links == 0
            && instances.iter().all(|open| open.instance == instance)
            && self.is_cached_as_sole_writer(entry.parent, revision)
        {
            return SOLE_WRITER_TIMES;
        }
        // Nothing is cached of a file that programs on this node have open for writing, or whose writes are not
        // committed yet.
        let is_written = instances.iter().any(|open| {
            let state = &open.draft.lock().state;
            state.has_writer() || state.is_unpublished()
        });
        if is_written {
            return CacheTimes::default();
        }
        let caches_name = match request {
            EntryRequest::Attributes => false,
            EntryRequest::Lookup => entry.is_directory(),
            EntryRequest::Listing => {
                entry.is_directory() || (instances.is_empty() && entry.hard_links == 0)
            }
        };
        // List the answer first, and then check for a change that is announced or has happened. In this order, an
        // announcement either finds the new item in `entries`, or is found here.
        self.entries.add(instance, entry.clone(), revision, caches_name);
        if self.context.tree.announced(Subject::Entry(entry.id)).is_some()
            || self.context.tree.revision() != revision
        {
            return CacheTimes::default();
        }
        // A directory's attributes also change with the names in it.
        let caches_attributes = !entry.is_directory()
            || self.context.tree.announced(Subject::Listing(entry.id)).is_none();
        let time = |is_allowed| if is_allowed { CACHE_TIME } else { Duration::ZERO };
        CacheTimes { name: time(caches_name), attributes: time(caches_attributes) }
    }

    /// Like [`Self::allow_caching`], for an entry that a program has just made. Only a new directory of a sole writer
    /// is cached. The kernel has the parent directory locked during this call.
    pub fn allow_caching_new(&self, instance: FileInstance) -> CacheTimes {
        let revision = self.context.tree.revision();
        let is_cached =
            self.context.tree.named(instance.file).ok().flatten().is_some_and(|entry| {
                entry.is_directory() && self.is_cached_as_sole_writer(entry.parent, revision)
            });
        if is_cached { SOLE_WRITER_TIMES } else { CacheTimes::default() }
    }

    /// Handles another node's announcement that it is about to change the [`Subject`]s with these keys.
    ///
    /// It invalidates their cached attributes. It returns until when the kernel may have one of the old names, which
    /// the other node waits for before it answers its caller. `None` means that there is nothing to wait for.
    pub(crate) fn revoke_cached(&self, keys: &[u64]) -> Option<Instant> {
        let mut until = self.entries.replaced_names_until();
        for key in keys {
            // A positive key is the id of an entry that changes. If the names in a directory change, the key is the
            // bitwise complement of the directory's id, and the directory's own name stays valid.
            let is_entry = key.cast_signed() > 0;
            let id: FileId = if is_entry { key.cast_signed() } else { !key.cast_signed() };
            for (instance, cached) in self.entries.for_file(id) {
                self.context.notifier.drop_attributes(instance);
                if is_entry {
                    // `None` is less than any time, so this keeps the latest expiry.
                    until = until.max(cached.name_until);
                }
            }
        }
        until.filter(|until| *until > Instant::now())
    }

    /// Waits until the kernel shows nothing older than the tree that this node has now, so that a read after a barrier
    /// is not stale. It compares all cached entries with the tree, because this node may have missed announcements.
    pub async fn until_cache_is_current(&self) -> Result<()> {
        let cached = self.entries.older_than(self.context.tree.revision());
        let mut until = self.entries.replaced_names_until();
        if !cached.is_empty() {
            let newest: Vec<Option<Entry>> = self.context.tree.read(|tables| {
                cached.iter().map(|(instance, _)| tables.entries().get(instance.file)).collect()
            })?;
            // Invalidate the attributes that have changed, and find out when the last outdated name expires.
            for ((instance, cached), newest) in cached.into_iter().zip(newest) {
                if newest.as_ref() != Some(&cached.entry) {
                    self.context.notifier.drop_attributes(instance);
                }
                if newest.is_none_or(|newest| is_other_name(&cached.entry, &newest)) {
                    until = until.max(cached.name_until);
                }
            }
        }
        if let Some(left) = until.and_then(|until| until.checked_duration_since(Instant::now())) {
            self.context.tree.sleep(left).await;
        }
        Ok(())
    }

    /// Whether the kernel may have found the file by a name that it has cached from an older tree.
    pub fn has_older_name_cached(&self, file: FileId) -> bool {
        let cached = self.entries.for_file(file);
        cached.iter().any(|(_, cached)| {
            cached.name_until.is_some() && cached.revision != self.context.tree.revision()
        })
    }

    /// Prepares the kernel's cache for an instance that is being opened. It invalidates an outdated size, and returns
    /// whether the kernel may keep its cached pages (`FOPEN_KEEP_CACHE`). Pages of another version would show old
    /// content forever.
    pub fn keeps_cache(&self, instance: FileInstance) -> bool {
        let Ok(open) = self.context.open_files.get(instance) else { return false };
        // A new version may have come since the lookup. The kernel would read it only up to the old size.
        let size = open.draft.lock().state.entry.size;
        if self.entries.for_file(instance.file).iter().any(|(_, cached)| cached.entry.size != size)
        {
            self.context.notifier.drop_attributes(instance);
        }
        open.cache.lock().may_be_kept()
    }

    /// Notes that the kernel's cached pages match the instance's content, so that later opens may keep them.
    ///
    /// Call it at a read or a release of a handle. Such a request proves that the kernel has finished the open, in
    /// which it dropped any pages that it was not allowed to keep (`fuse_open`).
    pub fn note_opened(&self, instance: FileInstance) {
        if let Ok(open) = self.context.open_files.get(instance) {
            open.cache.lock().matches_draft = true;
        }
    }
}

/// How long the kernel may cache a name or attributes that another node could change. That is long enough for the
/// walks of a few paths, and for `ls -l` to use a part of a listing.
pub const CACHE_TIME: Duration = Duration::from_millis(50);

/// Expired items are dropped from [`CachedEntries`] only when it has at least this many.
const PRUNE_MIN: usize = 256;

/// What the kernel was told about one instance, and until when it may rely on that.
#[derive(Clone)]
pub struct Cached {
    /// The entry as the tree had it at `revision`.
    pub entry: Entry,
    pub revision: Revision,
    attributes_until: Instant,
    /// `None` means that the kernel was not allowed to cache the name.
    pub name_until: Option<Instant>,
}

/// The content of [`CachedEntries`].
#[derive(Default)]
struct CachedState {
    all: BTreeMap<FileInstance, Cached>,
    /// The length of `all` after expired items were last dropped.
    pruned_len: usize,
    /// `all` has only the last answer for each instance. If that has replaced an answer with another name, the kernel
    /// may still have the old name. This is when the last such name expires.
    replaced_names_until: Option<Instant>,
}

/// The list of the names and attributes that the kernel may still use without asking.
#[derive(Default)]
pub struct CachedEntries(Mutex<CachedState>);

/// Whether a name that was cached for `one` is wrong for `other`. A new version counts too, because the name may then
/// have to lead to another inode.
pub fn is_other_name(one: &Entry, other: &Entry) -> bool {
    (one.parent, &one.name, one.version) != (other.parent, &other.name, other.version)
}

impl CachedEntries {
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
            Some(old) if is_other_name(&old.entry, &entry) => {
                state.replaced_names_until = state.replaced_names_until.max(old.name_until);
            }
            old => name_until = name_until.or(old.and_then(|old| old.name_until)),
        }
        state.all.insert(instance, Cached { entry, revision, attributes_until, name_until });
    }

    /// Returns what the kernel may still have cached of one file.
    pub fn for_file(&self, file: FileId) -> Vec<(FileInstance, Cached)> {
        self.unexpired(
            FileInstance { file, number: 0 }..=FileInstance { file, number: u16::MAX },
            |_| true,
        )
    }

    /// Returns what the kernel may still have cached, and was read at another revision of the tree.
    pub fn older_than(&self, revision: Revision) -> Vec<(FileInstance, Cached)> {
        self.unexpired(.., |cached| cached.revision != revision)
    }

    fn unexpired(
        &self,
        instances: impl std::ops::RangeBounds<FileInstance>,
        is_wanted: impl Fn(&Cached) -> bool,
    ) -> Vec<(FileInstance, Cached)> {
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
        let cached = CachedEntries::default();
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
