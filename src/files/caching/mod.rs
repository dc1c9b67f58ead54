//! Decides how long the kernel may cache names and attributes, given that other nodes change the same files.
//!
//! The mount asks [`KernelCache`] for the FUSE timeouts of each answer. An answer shows an [`Entry`], a row of the
//! *tree*, which is the replicated SQLite database of all directories and ordinary files. A [`Revision`] identifies the
//! tree's state on this node, and a [`FileInstance`] is the kernel's inode for one version of a file.
//!
//! The first row that applies decides. This node is the *sole writer* of the directory of an application that it runs.
//!
//! | The entry                                             | Name                  | Attributes |
//! |-------------------------------------------------------|-----------------------|------------|
//! | is the root, is removed, or may belong to a database  | not cached            | not cached |
//! | can be changed only through this kernel (sole writer) | 100 ms                | 100 ms     |
//! | is being written here, or changed by another node     | not cached            | not cached |
//! | is any other directory                                | 50 ms                 | 50 ms      |
//! | is any other file                                     | 50 ms after a listing | 50 ms      |
//!
//! The answers of the last two rows are tracked in [`GivenAnswers`], because another node may change them. That node
//! first *announces* its change. [`KernelCache::revoke_cached`] then invalidates the attributes, and returns when the
//! name expires. The other node waits until then before it answers its caller. Cached content is treated in [`pages`].
//!
//! # Rules
//!
//! - **Changes are announced.** A node announces a change of the tree to the others before its caller is answered, and
//!   their reads of that name wait for it. Otherwise a file could be closed on one node, and the next request would
//!   find its old size on another.
//! - **Cached names expire, and are never invalidated.** Invalidating a name needs the lock of its directory, and would
//!   deadlock with a local `create`, which holds that lock while it waits for the tree. So announcements, new file
//!   locks and barriers (waits for all earlier commits) each last until the outdated names have expired. Otherwise a
//!   renamed file could still have its old name after a barrier.

mod answers;
mod pages;

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::context::Context;
use super::error::Result;
use super::finding::COMPANIONS;
use super::instance::FileInstance;
use super::lookups::Revision;
use super::open::OpenFile;
use super::tables::{Entry, FileId, ROOT, Subject};
use answers::{GivenAnswers, is_name_outdated};
use litefs_py_commit::{SOLE_WRITER_CACHE_EXPIRY, SOLE_WRITER_CACHE_TIME};

/// How long the kernel may cache a name or attributes that another node could change. That is long enough for the
/// walks of a few paths, and for `ls -l` to use a part of a listing.
pub const CACHE_TIME: Duration = Duration::from_millis(50);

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

fn is_never_cached(entry: &Entry) -> bool {
    // An empty file may be a database, or become one without any change of the tree.
    let may_change_unannounced =
        (entry.is_file() && entry.size == 0) || is_companion_name(&entry.name);
    may_change_unannounced || entry.is_removed() || entry.id == ROOT
}

/// Whether a program on this node has the file open for writing, or has written what is not committed yet.
fn is_being_written(open: &OpenFile) -> bool {
    let state = &open.draft.lock().state;
    state.has_writer() || state.is_unpublished()
}

fn has_one_name(entry: &Entry) -> bool {
    entry.extra_names == 0
}

/// Whether the kernel may cache a name that another node could change. That node would have to wait until it expires.
/// So only the names of directories are cached, for the walks of paths, and those of a listing's files, for `ls -l`.
fn may_cache_name(entry: &Entry, request: EntryRequest, is_open: bool) -> bool {
    match request {
        EntryRequest::Attributes => false,
        EntryRequest::Lookup => entry.is_directory(),
        EntryRequest::Listing => entry.is_directory() || (!is_open && has_one_name(entry)),
    }
}

/// An entry or a listing that another node changes, decoded from its [`Subject::key`].
struct ChangedSubject {
    id: FileId,
    /// False means that only the names inside this directory change, and its own name stays valid.
    is_entry: bool,
}

impl ChangedSubject {
    fn from_key(key: u64) -> Self {
        let key = key.cast_signed();
        let is_entry = key > 0;
        Self { id: if is_entry { key } else { !key }, is_entry }
    }
}

/// Chooses the cache times, and tracks what the kernel may still show without asking.
pub struct KernelCache {
    context: Arc<Context>,
    answers: GivenAnswers,
}

impl KernelCache {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: Arc::clone(context), answers: GivenAnswers::default() }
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
    pub fn allow_caching(
        &self,
        instance: FileInstance,
        entry: &Entry,
        revision: Revision,
        request: EntryRequest,
    ) -> CacheTimes {
        if is_never_cached(entry) {
            return CacheTimes::default();
        }
        let instances = self.context.open_files.of_file(entry.id);
        // A sole writer's answers are not tracked, so each change must pass through this very inode of this kernel. A
        // further name could lie in a directory that other nodes write, and another open version has another inode.
        if has_one_name(entry)
            && instances.iter().all(|open| open.instance == instance)
            && self.is_cached_as_sole_writer(entry.parent, revision)
        {
            return SOLE_WRITER_TIMES;
        }
        if instances.iter().any(|open| is_being_written(open)) {
            return CacheTimes::default();
        }
        let is_open = !instances.is_empty();
        let caches_name = may_cache_name(entry, request, is_open);
        // Track the answer first, and then check for a change that is announced or has happened. In this order, an
        // announcement either finds the answer, or is found here.
        self.answers.add(instance, entry.clone(), revision, caches_name);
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
        let mut until = self.answers.replaced_names_until();
        for key in keys {
            let ChangedSubject { id, is_entry } = ChangedSubject::from_key(*key);
            for (instance, cached) in self.answers.for_file(id) {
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
        let cached = self.answers.older_than(self.context.tree.revision());
        let mut until = self.answers.replaced_names_until();
        if !cached.is_empty() {
            let newest: Vec<Option<Entry>> = self.context.tree.read(|tables| {
                cached.iter().map(|(instance, _)| tables.entries().get(instance.file)).collect()
            })?;
            // Invalidate the attributes that have changed, and find out when the last outdated name expires.
            for ((instance, cached), newest) in cached.into_iter().zip(newest) {
                if newest.as_ref() != Some(&cached.entry) {
                    self.context.notifier.drop_attributes(instance);
                }
                if newest.is_none_or(|newest| is_name_outdated(&cached.entry, &newest)) {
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
        let cached = self.answers.for_file(file);
        cached.iter().any(|(_, cached)| {
            cached.name_until.is_some() && cached.revision != self.context.tree.revision()
        })
    }
}
