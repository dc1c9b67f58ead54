//! The list of the files that are open on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::instance::Instance;
use super::open::{Change, Draft, DraftDirectory, OpenFile, Opener, Sharing};
use super::start::Start;
use super::tables::{Entry, FileId, PieceId};

/// The newest version of a file that is being opened.
pub(crate) struct InTree {
    pub entry: Entry,
    pub pieces: Vec<PieceId>,
    /// A removed file has none.
    pub path: Option<Vec<u8>>,
}

/// An instance joins the list with its first handle. It leaves when it has no handle and nothing unpublished, or when it
/// becomes a database. The list is locked before a draft, so whoever has locked a draft must not use it.
pub struct OpenFiles {
    all: Mutex<BTreeMap<Instance, Arc<OpenFile>>>,
    directory: Arc<DraftDirectory>,
    /// The version that the kernel may have cached of each closed instance. Only the same version may use those pages
    /// again, or readers would get old content (Rule 70).
    cached_versions: Mutex<BTreeMap<Instance, i64>>,
    /// The instances that may share something with another node. It is locked before the list.
    guests: Mutex<BTreeSet<Instance>>,
}

impl OpenFiles {
    /// Loads what the previous daemon left in `directory`.
    pub(crate) fn load(directory: &Path, start: Start) -> io::Result<Self> {
        let (directory, mut drafts) = Draft::load_all(directory, start)?;
        if start == Start::NewMount {
            for draft in &mut drafts {
                draft.state.handles.clear();
                draft.state.users.openers.clear();
                draft.state.users.untold.clear();
                if !draft.state.stage.is_overdue() {
                    draft.state.stage = draft.state.stage.fenced();
                }
                draft.note();
            }
        }
        let guests = Mutex::new(drafts.iter().map(Draft::instance).collect());
        let all = drafts
            .into_iter()
            .map(|draft| (draft.instance(), Arc::new(OpenFile::inherited(draft))));
        Ok(Self {
            all: Mutex::new(all.collect()),
            directory,
            cached_versions: Mutex::default(),
            guests,
        })
    }

    pub(crate) fn all(&self) -> Vec<Arc<OpenFile>> {
        self.all.lock().values().cloned().collect()
    }

    pub(crate) fn get(&self, instance: Instance) -> Result<Arc<OpenFile>> {
        self.all.lock().get(&instance).cloned().ok_or(FileError::Errno(libc::ESTALE))
    }

    pub(crate) fn of_file(&self, file: FileId) -> Vec<Arc<OpenFile>> {
        let instances = Instance { file, number: 0 }..=Instance { file, number: u16::MAX };
        self.all.lock().range(instances).map(|(_, open)| Arc::clone(open)).collect()
    }

    /// The files whose [`Sharing`] is not `Nothing`.
    pub(crate) fn guests(&self) -> Vec<Arc<OpenFile>> {
        let is_guest =
            |open: &Arc<OpenFile>| open.draft.lock().state.users.sharing != Sharing::Nothing;
        let mut guests = self.guests.lock();
        let open: Vec<_> =
            guests.iter().filter_map(|it| self.get(*it).ok()).filter(is_guest).collect();
        *guests = open.iter().map(|open| open.instance).collect();
        open
    }

    /// The instance's [`Sharing`] has changed.
    pub(crate) fn note_sharing(&self, instance: Instance) {
        self.guests.lock().insert(instance);
    }

    /// The instance that a program gets if it opens the file now. Rule 32: each version has its own, so that no reader
    /// gets a mixture.
    pub fn instance_of(
        &self,
        entry: &Entry,
        is_taken: impl Fn(Instance) -> bool,
    ) -> Result<Instance> {
        let open = self.of_file(entry.id);
        let usable = open.iter().filter_map(|open| {
            let state = &open.draft.lock().state;
            let is_newest = state.is_unpublished() || state.entry.version >= entry.version;
            (is_newest && !state.stage.is_fenced())
                .then_some((state.is_unpublished(), open.instance))
        });
        let mut all = (0..=u16::MAX).map(|number| Instance { file: entry.id, number });
        let free = || {
            all.find(|instance| {
                !is_taken(*instance) && open.iter().all(|open| open.instance != *instance)
            })
        };
        usable
            .max()
            .map(|(_, instance)| instance)
            .or_else(free)
            .ok_or(FileError::Errno(libc::ENFILE))
    }

    /// Adds a handle. `find` runs while the list is locked, so that a new database either gets this handle or is found
    /// by it.
    pub(crate) fn open(
        &self,
        instance: Instance,
        handle: u64,
        writes: bool,
        opener: Opener,
        find: impl FnOnce() -> Result<Option<InTree>>,
    ) -> Result<()> {
        let mut all = self.all.lock();
        let mut newest_path = None;
        if let Some(InTree { entry, pieces, path }) = find()? {
            newest_path = path;
            all.entry(instance).or_insert_with(|| {
                let is_cached =
                    self.cached_versions.lock().remove(&instance) == Some(entry.version);
                let open = OpenFile::new(Draft::new(&self.directory, instance, entry, pieces));
                open.cache.lock().is_of_draft = is_cached;
                Arc::new(open)
            });
        }
        let mut draft = all.get(&instance).ok_or(FileError::Errno(libc::ESTALE))?.draft.lock();
        let state = &mut draft.state;
        state.handles.insert(handle, writes);
        state.users.openers.insert(handle, opener);
        if let Some(path) = newest_path {
            state.users.path = path;
        }
        draft.note();
        Ok(())
    }

    /// The draft of a new, empty file, for [`Self::insert`].
    pub(crate) fn new_draft(&self, instance: Instance, entry: Entry) -> Draft {
        Draft::new(&self.directory, instance, entry, Vec::new())
    }

    pub(crate) fn insert(&self, draft: Draft) {
        self.all.lock().insert(draft.instance(), Arc::new(OpenFile::new(draft)));
    }

    pub(crate) fn close_if_unused(&self, instance: Instance) {
        let mut all = self.all.lock();
        let Some(open) = all.get(&instance).cloned() else { return };
        let writer = open.writer.try_lock();
        let mut draft = open.draft.lock();
        if writer.is_ok() && draft.state.handles.is_empty() && !draft.state.is_unpublished() {
            if draft.state.change == Change::None && open.cache.lock().may_be_kept() {
                self.cached_versions.lock().insert(instance, draft.state.entry.version);
            }
            draft.discard();
            all.remove(&instance);
        }
    }

    /// Gives up the instance that is the database from now on: `preferred`, or else the newest one that is open. `take`
    /// gets it with its handles, and with whether each may write. Rule 54: a fenced instance never becomes a database,
    /// through which its handles could write again.
    pub fn hand_over(
        &self,
        entry: &Entry,
        preferred: Option<Instance>,
        is_taken: impl Fn(Instance) -> bool,
        take: impl FnOnce(Instance, &BTreeMap<u64, bool>) -> Result<()>,
    ) -> Result<Instance> {
        let mut all = self.all.lock();
        let unchanged =
            all.values().filter(|open| open.instance.file == entry.id).filter_map(|open| {
                let draft = open.draft.lock();
                (draft.state.change == Change::None && !draft.state.stage.is_fenced())
                    .then_some(draft)
            });
        let newest = unchanged
            .max_by_key(|draft| (Some(draft.instance()) == preferred, draft.state.entry.version));
        let handed = newest.map(|mut draft| {
            draft.discard();
            draft.state.users.openers.clear();
            (draft.instance(), std::mem::take(&mut draft.state.handles))
        });
        let mut others = (0..=u16::MAX).map(|number| Instance { file: entry.id, number });
        let free = || {
            Some((
                others.find(|instance| !is_taken(*instance) && !all.contains_key(instance))?,
                BTreeMap::new(),
            ))
        };
        let (instance, handles) = handed.or_else(free).ok_or(FileError::Errno(libc::ENFILE))?;
        all.remove(&instance);
        take(instance, &handles).map(|()| instance)
    }

    /// The kernel has dropped the inode.
    pub fn forget(&self, instance: Instance) {
        self.cached_versions.lock().remove(&instance);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Instance = Instance { file: 5, number: 0 };

    fn entry(version: i64) -> Entry {
        Entry { id: FIRST.file, version, ..Entry::default() }
    }

    fn open(files: &OpenFiles, version: i64) -> Arc<OpenFile> {
        let found = InTree { entry: entry(version), pieces: Vec::new(), path: None };
        let writes = false;
        files.open(FIRST, 1, writes, Opener::default(), || Ok(Some(found))).unwrap();
        files.get(FIRST).unwrap()
    }

    fn close(files: &OpenFiles, open: &OpenFile) {
        open.cache.lock().is_of_draft = true;
        open.draft.lock().state.handles.clear();
        files.close_if_unused(FIRST);
    }

    #[test]
    fn a_newer_version_gets_another_instance_while_the_older_one_is_open() {
        let directory = tempfile::tempdir().unwrap();
        let files = OpenFiles::load(directory.path(), Start::NewMount).unwrap();
        let older = open(&files, 1);
        let number = |version| files.instance_of(&entry(version), |_| false).unwrap().number;
        files.close_if_unused(FIRST);
        assert_eq!([number(1), number(2)], [0, 1]);
        close(&files, &older);
        assert_eq!(number(2), 0);
    }

    #[test]
    fn the_kernel_keeps_its_pages_only_for_the_same_version_and_inode() {
        let directory = tempfile::tempdir().unwrap();
        let files = OpenFiles::load(directory.path(), Start::NewMount).unwrap();
        let keeps_pages = |version| {
            let opened = open(&files, version);
            let keeps = opened.cache.lock().may_be_kept();
            close(&files, &opened);
            keeps
        };
        assert_eq!([1, 1, 2, 2].map(keeps_pages), [false, true, false, true]);
        files.forget(FIRST);
        assert!(!keeps_pages(2));
    }

    #[test]
    fn the_next_daemon_has_the_handles_only_if_it_resumes_the_mount() {
        let directory = tempfile::tempdir().unwrap();
        open(&OpenFiles::load(directory.path(), Start::NewMount).unwrap(), 1);
        let handles = |start| -> usize {
            let all = OpenFiles::load(directory.path(), start).unwrap().all();
            all.iter().map(|open| open.draft.lock().state.handles.len()).sum()
        };
        assert_eq!([Start::ResumedMount, Start::NewMount].map(handles), [1, 0]);
    }
}
