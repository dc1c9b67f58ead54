//! The table of the ordinary files that are open on this node.
//!
//! Another node can commit a new version of a file while programs here still read the old one. So the table is keyed by
//! *instance*, one open version of a file: a [`FileInstance`] is the file's id with a small number, which is reused
//! after the instance is closed. If a program has version 1 open as instance 0 when version 2 arrives, the next program
//! gets instance 1.
//!
//! Each open instance has an [`OpenFile`] with its *draft*: the opened content, plus the writes that are not yet
//! *published* (committed to a quorum). A draft is saved on the local disk, where [`OpenFiles::load`] finds it after a
//! restart. In its `state`, `entry.version` is the opened version, `handles` are the FUSE handles, `change` says
//! whether programs have changed it, and `stage` whether it may be published.
//!
//! 1. At a lookup, [`OpenFiles::instance_of`] picks the instance, from which the mount derives the kernel's inode.
//! 2. [`OpenFiles::open`] adds a handle to that instance.
//! 3. [`OpenFiles::close_if_unused`] removes the instance when its handles are closed and its writes are published. Or,
//!    if SQLite turns the file into a replicated database, [`OpenFiles::pass_to_database`] passes its handles to that
//!    database.
//!
//! The table treats an instance by the state of its draft:
//!
//! | The draft is | New handles | When its last handle is closed |
//! |---|---|---|
//! | Unchanged | Get it if it has the newest version | It is removed, and the kernel may keep its cached pages |
//! | Unpublished | Get it, so that they see the writes | It stays until it is published |
//! | Changed, but its file was removed | Cannot look it up | It is removed |
//! | *Fenced*: it must never be published, as after the loss of a file lock | Get another instance | It stays until its writes are in `lost+found` |
//!
//! The table has two side jobs:
//!
//! - It remembers the version of each closed instance, so that the kernel can keep its cached pages if the same version
//!   is opened again (`cached_versions`).
//! - It lists the instances that programs on two nodes may be using as shared memory, as LMDB does. That would corrupt
//!   the data, so [`crate::shared_memory`] checks them ([`OpenFiles::sharing_suspects`]).
//!
//! # Rules
//!
//! - **Each open version has its own inode.** Otherwise two readers of different versions would share one page cache in
//!   the kernel, and get a mixture of them.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::instance::FileInstance;
use super::open::{Change, Draft, DraftDirectory, OpenFile, Opener, Sharing};
use super::state::Start;
use super::tables::{Entry, FileId, PieceId};

/// The newest committed version of a file that is being opened.
pub(crate) struct CommittedVersion {
    pub entry: Entry,
    /// The ids of the parts of its content.
    pub pieces: Vec<PieceId>,
    /// The file's path, or `None` if it was removed.
    pub path: Option<Vec<u8>>,
}

/// The open instances of this node.
///
/// An instance joins the table with its first handle. It leaves when it has no handle and nothing unpublished, or when
/// it becomes a database. The table is locked before a draft, so whoever has locked a draft must not use the table.
pub struct OpenFiles {
    all: Mutex<BTreeMap<FileInstance, Arc<OpenFile>>>,
    directory: Arc<DraftDirectory>,
    /// For each closed instance, the version whose pages the kernel may still have cached in that inode. The pages may
    /// be kept only if the instance is opened again with the same version.
    cached_versions: Mutex<BTreeMap<FileInstance, i64>>,
    /// The instances whose [`Sharing`] may be other than `NotJoined`, so that a write need not check all open files. It
    /// is locked before `all`.
    sharing_candidates: Mutex<BTreeSet<FileInstance>>,
}

impl OpenFiles {
    /// Loads the drafts that the previous daemon left in `directory`. `start` says whether this daemon takes over
    /// that one's mount, or makes a new one, as after a reboot.
    pub(crate) fn load(directory: &Path, start: Start) -> io::Result<Self> {
        let (directory, mut drafts) = Draft::load_all(directory, start)?;
        if start == Start::NewMount {
            // The handles have ended with the previous mount.
            for draft in &mut drafts {
                draft.state.forget_handles();
                // The programs never finished these writes, and a power loss may have dropped some, so they are not
                // published. The exception is an *overdue* draft, whose publication was due and has failed. It was
                // synced to the disk then, so it is complete.
                if !draft.state.stage.is_overdue() {
                    draft.state.stage = draft.state.stage.fenced();
                }
                draft.save_best_effort();
            }
        }
        let sharing_candidates = Mutex::new(drafts.iter().map(Draft::instance).collect());
        let all = drafts
            .into_iter()
            .map(|draft| (draft.instance(), Arc::new(OpenFile::inherited(draft))));
        Ok(Self {
            all: Mutex::new(all.collect()),
            directory,
            cached_versions: Mutex::default(),
            sharing_candidates,
        })
    }

    pub(crate) fn all(&self) -> Vec<Arc<OpenFile>> {
        self.all.lock().values().cloned().collect()
    }

    pub(crate) fn get(&self, instance: FileInstance) -> Result<Arc<OpenFile>> {
        self.all.lock().get(&instance).cloned().ok_or(FileError::Errno(libc::ESTALE))
    }

    pub(crate) fn of_file(&self, file: FileId) -> Vec<Arc<OpenFile>> {
        let instances = FileInstance { file, number: 0 }..=FileInstance { file, number: u16::MAX };
        self.all.lock().range(instances).map(|(_, open)| Arc::clone(open)).collect()
    }

    /// Returns the open files that may be in use as shared memory across nodes. The sign of that is that a local
    /// program has *joined* a shared lock that another node holds too. It drops all other instances from
    /// `sharing_candidates`.
    pub(crate) fn sharing_suspects(&self) -> Vec<Arc<OpenFile>> {
        let mut candidates = self.sharing_candidates.lock();
        let suspects: Vec<_> = candidates
            .iter()
            .filter_map(|instance| self.get(*instance).ok())
            .filter(|open| open.draft.lock().state.handle_details.sharing != Sharing::NotJoined)
            .collect();
        *candidates = suspects.iter().map(|open| open.instance).collect();
        suspects
    }

    /// Notes that the instance's [`Sharing`] has changed.
    pub(crate) fn note_sharing(&self, instance: FileInstance) {
        self.sharing_candidates.lock().insert(instance);
    }

    /// Returns the instance that a program gets if it opens the file now, whose newest version is `entry`.
    ///
    /// That is an open instance with unpublished writes, or else one with the newest version, or else an unused number.
    /// `is_database` says which numbers are not free, because their inodes stand for a database.
    pub fn instance_of(
        &self,
        entry: &Entry,
        is_database: impl Fn(FileInstance) -> bool,
    ) -> Result<FileInstance> {
        let open_instances = self.of_file(entry.id);
        let mut with_writes = None;
        let mut with_newest_version = None;
        for open in &open_instances {
            let state = &open.draft.lock().state;
            if state.stage.is_fenced() {
                continue;
            }
            if state.is_unpublished() {
                with_writes = Some(open.instance);
            } else if state.entry.version >= entry.version {
                with_newest_version = Some(open.instance);
            }
        }
        if let Some(instance) = with_writes.or(with_newest_version) {
            return Ok(instance);
        }
        first_free_instance(entry.id, |instance| {
            is_database(instance) || open_instances.iter().any(|open| open.instance == instance)
        })
    }

    /// Adds a handle to an instance, and opens the instance if it is not open yet.
    ///
    /// `find` returns the file's newest version. It returns `None` if the cluster no longer has the file, and then only
    /// an instance that is open already can get the handle. `find` runs while the table is locked. So if the file is
    /// becoming a database, either [`Self::pass_to_database`] gets this handle, or `find` sees the database and fails.
    pub(crate) fn open(
        &self,
        instance: FileInstance,
        handle: u64,
        writes: bool,
        opener: Opener,
        find: impl FnOnce() -> Result<Option<CommittedVersion>>,
    ) -> Result<()> {
        let mut all = self.all.lock();
        let mut newest_path = None;
        if let Some(CommittedVersion { entry, pieces, path }) = find()? {
            newest_path = path;
            all.entry(instance).or_insert_with(|| {
                let kernel_has_same_version =
                    self.cached_versions.lock().remove(&instance) == Some(entry.version);
                let open = OpenFile::new(Draft::new(&self.directory, instance, entry, pieces));
                open.cache.lock().has_no_pages_of_other_version = kernel_has_same_version;
                Arc::new(open)
            });
        }
        let mut draft = all.get(&instance).ok_or(FileError::Errno(libc::ESTALE))?.draft.lock();
        let state = &mut draft.state;
        state.handles.insert(handle, writes);
        state.handle_details.openers.insert(handle, opener);
        if let Some(path) = newest_path {
            state.handle_details.path = path;
        }
        draft.save_best_effort();
        Ok(())
    }

    /// Returns the draft of a new, empty file, for [`Self::insert`].
    pub(crate) fn new_draft(&self, instance: FileInstance, entry: Entry) -> Draft {
        Draft::new(&self.directory, instance, entry, Vec::new())
    }

    /// Adds the instance of a new file. No open instance can have its id yet.
    pub(crate) fn insert(&self, draft: Draft) {
        self.all.lock().insert(draft.instance(), Arc::new(OpenFile::new(draft)));
    }

    /// Removes an instance that has no handle and nothing unpublished, unless it is being written or published.
    pub(crate) fn close_if_unused(&self, instance: FileInstance) {
        let mut all = self.all.lock();
        let Some(open) = all.get(&instance).cloned() else { return };
        // `open.writer` is locked while the draft is written or published, so the instance stays if this fails.
        let writer = open.writer.try_lock();
        let mut draft = open.draft.lock();
        if writer.is_ok() && draft.state.handles.is_empty() && !draft.state.is_unpublished() {
            let is_unchanged = draft.state.change == Change::None;
            if is_unchanged && open.cache.lock().may_keep_cached_pages() {
                self.cached_versions.lock().insert(instance, draft.state.entry.version);
            }
            draft.discard();
            all.remove(&instance);
        }
    }

    /// Gives the inode and the handles of one instance to the database that its file has become. Removes that instance
    /// from the table, and returns it.
    ///
    /// The instance is `preferred`, or else the newest open one. It must be unchanged, and not fenced, because fenced
    /// handles could write again through the database. If there is none, the database gets an unused number, for which
    /// `is_database` is false. `attach` gets the instance and its handles, each with whether it may write.
    pub fn pass_to_database(
        &self,
        entry: &Entry,
        preferred: Option<FileInstance>,
        is_database: impl Fn(FileInstance) -> bool,
        attach: impl FnOnce(FileInstance, &BTreeMap<u64, bool>) -> Result<()>,
    ) -> Result<FileInstance> {
        let mut all = self.all.lock();
        let is_in_use = |instance| is_database(instance) || all.contains_key(&instance);
        let (instance, handles) = match detach_unchanged(&all, entry.id, preferred) {
            Some(detached) => detached,
            None => (first_free_instance(entry.id, is_in_use)?, BTreeMap::new()),
        };
        all.remove(&instance);
        attach(instance, &handles)?;
        Ok(instance)
    }

    /// Forgets the cached version of an instance whose inode the kernel has dropped.
    pub fn forget(&self, instance: FileInstance) {
        self.cached_versions.lock().remove(&instance);
    }
}

/// Picks the instance of `file` that can become a database, and takes its handles out of its draft, which is discarded.
fn detach_unchanged(
    all: &BTreeMap<FileInstance, Arc<OpenFile>>,
    file: FileId,
    preferred: Option<FileInstance>,
) -> Option<(FileInstance, BTreeMap<u64, bool>)> {
    // The chosen draft stays locked from its check on, so that no write comes in between.
    let mut draft = all
        .values()
        .filter(|open| open.instance.file == file)
        .map(|open| open.draft.lock())
        .filter(|draft| draft.state.change == Change::None && !draft.state.stage.is_fenced())
        .max_by_key(|draft| (Some(draft.instance()) == preferred, draft.state.entry.version))?;
    draft.discard();
    draft.state.handle_details.openers.clear();
    Some((draft.instance(), std::mem::take(&mut draft.state.handles)))
}

/// Returns the file's instance with the lowest number that is not in use.
fn first_free_instance(
    file: FileId,
    is_in_use: impl Fn(FileInstance) -> bool,
) -> Result<FileInstance> {
    let mut instances = (0..=u16::MAX).map(|number| FileInstance { file, number });
    instances.find(|instance| !is_in_use(*instance)).ok_or(FileError::Errno(libc::ENFILE))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: FileInstance = FileInstance { file: 5, number: 0 };

    fn entry(version: i64) -> Entry {
        Entry { id: FIRST.file, version, ..Entry::default() }
    }

    fn open(files: &OpenFiles, version: i64) -> Arc<OpenFile> {
        let found = CommittedVersion { entry: entry(version), pieces: Vec::new(), path: None };
        let writes = false;
        files.open(FIRST, 1, writes, Opener::default(), || Ok(Some(found))).unwrap();
        files.get(FIRST).unwrap()
    }

    fn close(files: &OpenFiles, open: &OpenFile) {
        open.cache.lock().has_no_pages_of_other_version = true;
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
            let keeps = opened.cache.lock().may_keep_cached_pages();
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
