//! Decides how long the kernel may cache names and attributes, given that other nodes change the same files.
//!
//! The mount asks [`KernelCache`] for the FUSE timeouts of each answer. An answer shows an [`Entry`], a row of the
//! *tree*, which is the replicated SQLite database of all directories and ordinary files. A [`Revision`] identifies the
//! tree's state on this node, and a [`FileInstance`] is the kernel's inode for one version of a file.
//!
//! The timeouts depend on who can change the entry ([`CachePolicy`]):
//!
//! - **Only this node.** It is the *sole writer* of the directory of an application that it runs. All changes there
//!   pass through this kernel, which may therefore cache for 100 ms, and may also cache that a name is missing.
//! - **Any node.** The kernel may cache for 50 ms, and the answer is tracked in [`GivenAnswers`]. Another node
//!   *announces* a change before it answers its caller, and [`invalidation`] then revokes the tracked answers.
//!
//! Cached content is treated in [`pages`].

mod answers;
mod invalidation;
mod pages;

use std::sync::Arc;
use std::time::Duration;

use super::context::Context;
use super::finding::COMPANIONS;
use super::instance::FileInstance;
use super::lookups::Revision;
use super::open::OpenFile;
use super::tables::{Entry, FileId, ROOT, Subject};
use answers::GivenAnswers;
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

/// How the kernel may cache an answer about one entry.
enum CachePolicy {
    Uncached,
    /// Each change passes through this very inode of this kernel, so the answer need not be tracked.
    SoleWriter,
    /// Another node may change the entry. `is_open` says whether a program on this node has it open.
    Tracked {
        is_open: bool,
    },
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

/// Whether the kernel may cache a name that another node could change. That node would have to wait until the cached
/// name expires. So only two kinds of names are cached: those of directories, for the walks of paths, and those of the
/// files in a listing, for `ls -l`.
fn may_cache_name(entry: &Entry, request: EntryRequest, is_open: bool) -> bool {
    match request {
        EntryRequest::Attributes => false,
        EntryRequest::Lookup => entry.is_directory(),
        EntryRequest::Listing => entry.is_directory() || (!is_open && has_one_name(entry)),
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

    /// Returns the cache times for an answer with this entry. `revision` is that of the tree before the entry was read.
    pub fn allow_caching(
        &self,
        instance: FileInstance,
        entry: &Entry,
        revision: Revision,
        request: EntryRequest,
    ) -> CacheTimes {
        match self.policy_for(instance, entry, revision) {
            CachePolicy::Uncached => CacheTimes::default(),
            CachePolicy::SoleWriter => SOLE_WRITER_TIMES,
            CachePolicy::Tracked { is_open } => {
                let caches_name = may_cache_name(entry, request, is_open);
                self.track_answer(instance, entry, revision, caches_name)
            }
        }
    }

    fn policy_for(&self, instance: FileInstance, entry: &Entry, revision: Revision) -> CachePolicy {
        if is_never_cached(entry) {
            return CachePolicy::Uncached;
        }
        let open_versions = self.context.open_files.of_file(entry.id);
        // A hard link could lie in a directory that other nodes write, and another open version has another inode.
        let changes_only_through_this_inode =
            has_one_name(entry) && open_versions.iter().all(|open| open.instance == instance);
        if changes_only_through_this_inode && self.is_sole_writer_since(entry.parent, revision) {
            CachePolicy::SoleWriter
        } else if open_versions.iter().any(|open| is_being_written(open)) {
            CachePolicy::Uncached
        } else {
            CachePolicy::Tracked { is_open: !open_versions.is_empty() }
        }
    }

    /// Notes that the kernel will have this answer, and returns its cache times. What is already outdated, or announced
    /// to change, is not cached.
    fn track_answer(
        &self,
        instance: FileInstance,
        entry: &Entry,
        revision: Revision,
        caches_name: bool,
    ) -> CacheTimes {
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
            self.context.tree.get_unless_removed(instance.file).ok().flatten().is_some_and(
                |entry| entry.is_directory() && self.is_sole_writer_since(entry.parent, revision),
            );
        if is_cached { SOLE_WRITER_TIMES } else { CacheTimes::default() }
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
        (!is_companion_name(name) && self.is_sole_writer_since(directory, revision))
            .then_some(SOLE_WRITER_CACHE_TIME)
    }

    /// Waits until the kernel cannot have this path cached as missing. Call it after the daemon itself has created it.
    pub async fn until_name_is_seen(&self, path: &[u8]) {
        if self.context.tree.is_sole_writer_at(path) {
            // This is the cache time, plus the delay with which the kernel may start to count it.
            self.context.tree.sleep(SOLE_WRITER_CACHE_EXPIRY).await;
        }
    }

    /// Whether this node is the sole writer of the directory, and the tree is still at `revision`. An answer from an
    /// older tree could be from before this node became the sole writer.
    fn is_sole_writer_since(&self, directory: FileId, revision: Revision) -> bool {
        self.context.tree.is_sole_writer(directory) && self.context.tree.revision() == revision
    }
}
