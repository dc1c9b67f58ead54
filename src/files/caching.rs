//! Decides what the kernel may cache of names, attributes and content, and ends that when other nodes change them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::cached_entries::{CACHE_TIME, CachedEntries, is_other_name};
use super::error::Result;
use super::hiding::COMPANIONS;
use super::instance::Instance;
use super::kernel::Notifier;
use super::open_files::OpenFiles;
use super::revision::Revision;
use super::tables::{Entry, FileId, ROOT, Subject};
use super::tree::Tree;
use litefs_py_commit::{SOLE_WRITER_CACHE_EXPIRY, SOLE_WRITER_CACHE_TIME};

/// For how long the kernel may use an answer without asking again.
#[derive(Debug, Clone, Copy, Default)]
pub struct CacheTimes {
    pub name: Duration,
    pub attributes: Duration,
}

const SOLE_WRITER_TIMES: CacheTimes =
    CacheTimes { name: SOLE_WRITER_CACHE_TIME, attributes: SOLE_WRITER_CACHE_TIME };

/// The kind of request in which the kernel asks for an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Asked {
    Attributes,
    Lookup,
    Listing,
}

/// The daemon itself creates and removes the files beside a database.
fn is_of_companion(name: &[u8]) -> bool {
    COMPANIONS.iter().chain(&["-pos"]).any(|end| name.ends_with(end.as_bytes()))
}

/// Knows what the kernel may still show without asking. An answer that it may cache is recorded before it is given, so a
/// change of another node either finds the record, or keeps the answer from being cached.
pub struct KernelCache {
    tree: Arc<Tree>,
    open_files: Arc<OpenFiles>,
    notifier: Arc<Notifier>,
    entries: CachedEntries,
}

impl KernelCache {
    pub(crate) fn new(
        tree: &Arc<Tree>,
        open_files: &Arc<OpenFiles>,
        notifier: &Arc<Notifier>,
    ) -> Self {
        Self {
            tree: Arc::clone(tree),
            open_files: Arc::clone(open_files),
            notifier: Arc::clone(notifier),
            entries: CachedEntries::default(),
        }
    }

    /// For how long the kernel may remember that a directory lacks this name. Rule 87: that ends before the node shows a
    /// change of the next writer. `revision` is that of the tree before the name was looked up.
    pub fn absence_time(
        &self,
        directory: FileId,
        name: &[u8],
        revision: Revision,
    ) -> Option<Duration> {
        (!is_of_companion(name) && self.is_cached_as_sole_writer(directory, revision))
            .then_some(SOLE_WRITER_CACHE_TIME)
    }

    /// The daemon itself has created this name. Returns when the kernel no longer takes it for missing.
    pub async fn until_name_is_seen(&self, path: &[u8]) {
        if self.tree.own_epoch(path).is_some() {
            self.tree.sleep(SOLE_WRITER_CACHE_EXPIRY).await;
        }
    }

    /// The answer must not be from before the epoch began.
    fn is_cached_as_sole_writer(&self, directory: FileId, revision: Revision) -> bool {
        self.tree.is_sole_writer(directory) && self.tree.revision() == revision
    }

    /// The names of directories are cached, for the walks of paths. That of a file is only cached after a listing, for
    /// `ls -l`, because another node's change of the file has to wait until that has run out. `revision`: that of the
    /// tree before the entry was read.
    pub fn allow_caching(
        &self,
        instance: Instance,
        entry: &Entry,
        revision: Revision,
        asked: Asked,
    ) -> CacheTimes {
        // An empty file may be a database, or become one without any change of the tree.
        let may_change_unannounced =
            (entry.is_file() && entry.size == 0) || is_of_companion(&entry.name);
        if may_change_unannounced || entry.is_removed() || entry.id == ROOT {
            return CacheTimes::default();
        }
        let instances = self.open_files.of_file(entry.id);
        // A file with several names can be changed through one in another directory, and one with several instances
        // through another inode.
        if entry.hard_links == 0
            && instances.iter().all(|open| open.instance == instance)
            && self.is_cached_as_sole_writer(entry.parent, revision)
        {
            return SOLE_WRITER_TIMES;
        }
        let is_written = instances.iter().any(|open| {
            let state = &open.draft.lock().state;
            state.has_writer() || state.is_unpublished()
        });
        if is_written {
            return CacheTimes::default();
        }
        let has_name = match asked {
            Asked::Attributes => false,
            Asked::Lookup => entry.is_directory(),
            Asked::Listing => {
                entry.is_directory() || (instances.is_empty() && entry.hard_links == 0)
            }
        };
        // In this order, an announcement either finds the record, or is found here.
        self.entries.add(instance, entry.clone(), revision, has_name);
        if self.tree.announced(Subject::Entry(entry.id)).is_some()
            || self.tree.revision() != revision
        {
            return CacheTimes::default();
        }
        let is_settled =
            !entry.is_directory() || self.tree.announced(Subject::Listing(entry.id)).is_none();
        let time = |is_allowed| if is_allowed { CACHE_TIME } else { Duration::ZERO };
        CacheTimes { name: time(has_name), attributes: time(is_settled) }
    }

    /// Like [`Self::allow_caching`], for an entry that a program has just made. The kernel has its directory locked.
    pub fn allow_caching_new(&self, instance: Instance) -> CacheTimes {
        let revision = self.tree.revision();
        let is_cached = self.tree.named(instance.file).ok().flatten().is_some_and(|entry| {
            entry.is_directory() && self.is_cached_as_sole_writer(entry.parent, revision)
        });
        if is_cached { SOLE_WRITER_TIMES } else { CacheTimes::default() }
    }

    /// Rule 49: another node is about to change what these keys stand for. Returns until when the kernel may have one of
    /// the names, so that the change is not answered while this node shows the old name.
    pub(crate) fn revoke_cached(&self, keys: &[u64]) -> Option<Instant> {
        let mut until = self.entries.outdated_until();
        for key in keys {
            // The key of an entry is its id, and that of a listing is the complement.
            let is_entry = key.cast_signed() > 0;
            let id: FileId = key.cast_signed();
            for (instance, cached) in self.entries.of(if is_entry { id } else { !id }) {
                self.notifier.drop_attributes(instance);
                until = until.max(cached.name_until.filter(|_| is_entry));
            }
        }
        until.filter(|until| *until > Instant::now())
    }

    /// Rule 18: returns when the kernel shows nothing older than the tree that this node has now. This node may have
    /// missed the announcements.
    pub async fn until_cache_is_current(&self) -> Result<()> {
        let cached = self.entries.older_than(self.tree.revision());
        let mut until = self.entries.outdated_until();
        if !cached.is_empty() {
            let newest: Vec<Option<Entry>> = self.tree.read(|tables| {
                cached.iter().map(|(instance, _)| tables.entries().get(instance.file)).collect()
            })?;
            for ((instance, cached), newest) in cached.into_iter().zip(newest) {
                if newest.as_ref() != Some(&cached.entry) {
                    self.notifier.drop_attributes(instance);
                }
                if newest.is_none_or(|newest| is_other_name(&cached.entry, &newest)) {
                    until = until.max(cached.name_until);
                }
            }
        }
        if let Some(left) = until.and_then(|until| until.checked_duration_since(Instant::now())) {
            self.tree.sleep(left).await;
        }
        Ok(())
    }

    /// Whether the kernel may have found the file by a name that it has cached from an older tree.
    pub fn has_older_name_cached(&self, file: FileId) -> bool {
        let cached = self.entries.of(file);
        cached.iter().any(|(_, cached)| {
            cached.name_until.is_some() && cached.revision != self.tree.revision()
        })
    }

    /// The kernel has just opened the instance. Returns whether it may keep the pages that it has cached. Rule 70: those
    /// of another version would show old content for ever.
    pub fn keeps_cache(&self, instance: Instance) -> bool {
        let Ok(open) = self.open_files.get(instance) else { return false };
        // A new version may have come since the lookup. The kernel would read it only up to the old size.
        let size = open.draft.lock().state.entry.size;
        if self.entries.of(instance.file).iter().any(|(_, cached)| cached.entry.size != size) {
            self.notifier.drop_attributes(instance);
        }
        open.cache.lock().may_be_kept()
    }

    /// The kernel reads or releases a handle. So it has finished an open, with which it dropped any pages that it was
    /// not allowed to keep (`fuse_open`).
    pub fn note_opened(&self, instance: Instance) {
        if let Ok(open) = self.open_files.get(instance) {
            open.cache.lock().is_of_draft = true;
        }
    }
}
