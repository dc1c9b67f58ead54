//! Answers OPENDIR, READDIR, READDIRPLUS and RELEASEDIR.
//!
//! A directory's names come from two places. Subdirectories and ordinary files are the entries of the *tree*, a
//! replicated store. Databases are stored separately, and each is listed as several files (*parts*): the main
//! file and its *companions* `-journal`, `-wal`, `-shm` and the generated `-pos`. [`TreeDirectory`] combines both as the
//! source for [`crate::listings`], which keeps the state and the offsets of each open listing.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::sync::Arc;

use super::call::{Answer, Call, Result};
use super::companions::shows_wal;
use crate::listings::{END, ListingEntry, ListingSource};
use crate::nodes::inodes::{GENERATION, Inode, st_ino_of};
use crate::nodes::names::{Part, Special};
use crate::nodes::special;
use crate::shared::SharedState;
use litefs_py_commit::file_api::{DatabaseFiles, FileKind};
use litefs_py_files::{
    CacheTimes, Entry, EntryRequest, FileId, FileInstance, ROOT, Revision, Subject,
};
use litefs_py_fuse::{DirectoryListing, FileAttr, FileHandle, FileType, INodeNo};

/// How many names are read from the tree at once.
const BATCH_NAMES: u32 = 512;

/// A directory of the tree, with the databases in it.
struct TreeDirectory {
    id: FileId,
    shared: Arc<SharedState>,
}

/// Returns the entry for a regular file, or `None` if it has no inode number.
fn regular_file(inode: Option<INodeNo>, name: String) -> Option<ListingEntry> {
    Some(ListingEntry { inode: inode?, kind: FileType::RegularFile, name: name.into() })
}

impl TreeDirectory {
    /// Returns the files of a database that are listed, in their order.
    ///
    /// A program such as `mv` copies and deletes the files one by one, and deleting the main file deletes its companions
    /// too. So a companion without which the copy would be incomplete comes before the main file. The other companions
    /// come after it, and only in the root directory, where LiteFS lists them too.
    fn parts_of(&self, database: &dyn DatabaseFiles) -> impl Iterator<Item = Part> {
        // While SQLite does not use a database, its main file reads as if the WAL were checkpointed. A copy of the main
        // file alone is then complete.
        let copy_needs_wal = database.is_used_by_sqlite() && database.has_uncheckpointed_frames();
        let is_root = self.id == ROOT;
        // `shows_wal` is false after a program has removed the `-wal` or `-shm` of a closed database. That cannot have
        // happened to a database for which the mount has no state yet (`by_slot`).
        let lists_wal_and_shm = is_root
            && self.shared.inodes.by_slot(database.slot()).is_none_or(|state| shows_wal(&state));
        let parts = [
            (Part::Journal, database.exists(FileKind::Journal)),
            (Part::Wal, copy_needs_wal),
            (Part::Main, true),
            // The WAL is listed here unless it came before the main file.
            (Part::Wal, !copy_needs_wal && lists_wal_and_shm && database.exists(FileKind::Wal)),
            (Part::Shm, lists_wal_and_shm && database.exists(FileKind::Shm)),
            (Part::Position, is_root),
        ];
        parts.into_iter().filter_map(|(part, is_listed)| is_listed.then_some(part))
    }

    /// Returns the entries for all databases in this directory.
    fn files_of_databases(&self) -> Result<Vec<ListingEntry>> {
        let inodes = &self.shared.inodes;
        let mut entries = Vec::new();
        for name in inodes.tree.names.databases_in(self.id)? {
            let Some(database) = inodes.databases.get(&name) else { continue };
            let (_, file_name) = name.split();
            entries.extend(self.parts_of(&*database).filter_map(|part| {
                let inode = Inode::Part { slot: database.slot(), part }.number();
                regular_file(inode, format!("{file_name}{}", part.suffix()))
            }));
        }
        self.use_tree_inodes(&mut entries)?;
        Ok(entries)
    }

    /// Gives the tree's inode number to those `entries` whose name is in the tree as well, as `stat` does. A main file
    /// keeps the number of the ordinary file that it began as, and an ordinary file named `DB-pos` hides the generated
    /// one.
    fn use_tree_inodes(&self, entries: &mut [ListingEntry]) -> Result<()> {
        let may_be_in_tree = |entry: &&mut ListingEntry| {
            matches!(
                Inode::from_number(entry.inode),
                Some(Inode::Part { part: Part::Main | Part::Position, .. })
            )
        };
        let candidates: Vec<_> = entries.iter_mut().filter(may_be_in_tree).collect();
        let names: Vec<_> = candidates.iter().map(|entry| entry.name.as_bytes()).collect();
        let tree_files = self.shared.inodes.tree.names.files_of_names(self.id, &names)?;
        for (entry, tree_file) in candidates.into_iter().zip(tree_files) {
            if let Some((id, mode)) = tree_file {
                entry.inode = st_ino_of(id);
                entry.kind = FileType::from_mode(mode).unwrap_or(entry.kind);
            }
        }
        Ok(())
    }
}

impl ListingSource for TreeDirectory {
    /// Returns the entries that a listing begins with: `.`, `..`, the files of databases, and in the root directory the
    /// generated files `.primary` and `.lag`.
    fn head(&self) -> Result<Vec<ListingEntry>> {
        let inodes = &self.shared.inodes;
        // `number` tells the open versions of a file apart, and a directory has only one.
        let stat = inodes.tree.attributes.stat(FileInstance { file: self.id, number: 0 })?;
        // The root directory has no parent, and its `..` is the root itself, which has the lowest id.
        let parent = stat.entry.parent.max(ROOT);
        let mut head = Vec::from([(".", self.id), ("..", parent)].map(|(name, id)| ListingEntry {
            inode: st_ino_of(id),
            kind: FileType::Directory,
            name: name.into(),
        }));
        head.extend(self.files_of_databases()?);
        if self.id == ROOT {
            for generated in Special::ALL {
                let exists = special::content(generated, inodes.databases.as_ref()).is_some();
                if exists {
                    head.extend(regular_file(
                        Inode::Special(generated).number(),
                        generated.name().into(),
                    ));
                }
            }
        }
        Ok(head)
    }

    /// Returns the tree's name in this directory that sorts last. The listing ends there.
    fn last_name(&self) -> Result<Vec<u8>> {
        self.shared.inodes.tree.names.last_name(self.id)
    }

    /// Returns the next entries of the tree whose names are above `after` and at most `last`, and the `after` for the
    /// next batch, if there is one.
    fn batch(&self, after: &[u8], last: &[u8]) -> Result<(Vec<ListingEntry>, Option<Vec<u8>>)> {
        let names = &self.shared.inodes.tree.names;
        let (listed, next) = names.list(self.id, (after, last), BATCH_NAMES)?;
        let entries = listed.into_iter().filter_map(|(name, id, mode)| {
            let name = OsString::from_vec(name);
            Some(ListingEntry { inode: st_ino_of(id), kind: FileType::from_mode(mode)?, name })
        });
        Ok((entries.collect(), next))
    }
}

impl Call<'_> {
    /// Answers OPENDIR.
    pub fn open_directory(&self, directory: FileId) -> Answer {
        let handle = self.shared.next_handle();
        self.shared.listings.open(handle);
        let inode = st_ino_of(directory).0;
        // The process may go on to `flock` the directory, which the kernel does not report. So its descriptors have to be
        // searched for such a lock, which the node must then take in the cluster.
        self.context.directory_locks.note_opened(handle, inode, self.request.thread);
        Answer::Opened { handle, keeps_cache: false }
    }

    /// Answers RELEASEDIR.
    pub fn close_directory(&self, handle: FileHandle) -> Answer {
        self.context.directory_locks.note_closed(handle);
        let listing = self.shared.listings.close(handle);
        // A long listing is kept in a file. `rewind` discards the entries, and deletes that file. That blocks, so it runs
        // on another thread.
        if listing.lock().has_file() {
            self.tree.listing_pool.start(move || listing.lock().rewind());
        }
        Answer::Done
    }

    /// Returns the entries after `offset` that fit into `len` bytes, each with the offset that follows it. `len_of` gives
    /// the size of an entry in the answer.
    async fn next_entries(
        &self,
        directory: FileId,
        handle: FileHandle,
        (offset, len): (u64, u32),
        len_of: fn(&OsStr) -> usize,
    ) -> Result<Vec<(ListingEntry, u64)>> {
        match offset {
            END => return Ok(Vec::new()),
            // Before a change returns to its program, its node announces it to the others. A new listing waits until
            // this node has applied the announced changes of this directory, so that it shows them.
            0 => self.tree.await_announced(Subject::Listing(directory)).await,
            _ => {}
        }
        let listing = self.shared.listings.for_handle(handle);
        let source = TreeDirectory { id: directory, shared: Arc::clone(&self.context.shared) };
        // Reading blocks, so it runs on another thread. The FUSE workers are needed for commits.
        self.tree
            .listing_pool
            .try_run(move || listing.lock().read(&source, offset, len, len_of))
            .await
    }

    /// Answers READDIR. `len` is the size of the kernel's buffer in bytes.
    pub async fn list(
        &self,
        directory: FileId,
        handle: FileHandle,
        offset: u64,
        len: u32,
    ) -> Result<Answer> {
        let mut answer = DirectoryListing::new(len);
        let len_of = DirectoryListing::plain_len;
        for (entry, next_offset) in
            self.next_entries(directory, handle, (offset, len), len_of).await?
        {
            answer.add(entry.inode, next_offset, entry.kind, &entry.name);
        }
        Ok(Answer::Data(answer.bytes().to_vec()))
    }

    /// Answers READDIRPLUS, which also gives the attributes of each name, and so saves the kernel a lookup. A name that
    /// the kernel may not cache is listed without them.
    pub async fn list_plus(
        &self,
        directory: FileId,
        handle: FileHandle,
        offset: u64,
        len: u32,
    ) -> Result<Answer> {
        let len_of = DirectoryListing::plus_len;
        let entries = self.next_entries(directory, handle, (offset, len), len_of).await?;
        if entries.is_empty() {
            return Ok(Answer::Data(Vec::new()));
        }
        // The tree's revision is read before the attributes, so that a change in between is noticed.
        let revision = self.tree.revision();
        let mut answer = DirectoryListing::new(len);
        let names: Vec<_> = entries.iter().map(|(entry, _)| entry.name.as_bytes()).collect();
        // There is one `Option` for each name. If the tree cannot be read now, there are none, and all names are listed
        // without attributes.
        let mut tree_entries =
            self.tree.names.rows_of_names(directory, &names).unwrap_or_default().into_iter();
        for (listed, next_offset) in &entries {
            let tree_entry = tree_entries.next().flatten();
            let cacheable =
                tree_entry.and_then(|entry| self.cacheable_attributes(listed, entry, revision));
            let lookup = cacheable
                .as_ref()
                .map(|(attributes, ttls)| (attributes, ttls.name, ttls.attributes));
            // Each entry of the answer consists of the result of a lookup, which may be empty, and then the name.
            answer.add_lookup(lookup, GENERATION);
            answer.add(listed.inode, *next_offset, listed.kind, &listed.name);
        }
        Ok(Answer::Data(answer.bytes().to_vec()))
    }

    /// Returns the attributes of a `listed` name, whose present entry in the tree is `entry`, and how long the kernel may
    /// cache the name and the attributes. `None` means that the name has to be listed without them.
    fn cacheable_attributes(
        &self,
        listed: &ListingEntry,
        entry: Entry,
        revision: Revision,
    ) -> Option<(FileAttr, CacheTimes)> {
        // The name may stand for another file since it was listed, or only for the tombstone that a database leaves in
        // the tree while it is being deleted.
        if st_ino_of(entry.id) != listed.inode || entry.is_tombstone() {
            return None;
        }
        let (attributes, ttls) =
            self.attributes_to_cache(entry, revision, EntryRequest::Listing).ok()?;
        (!ttls.name.is_zero()).then_some((attributes, ttls))
    }
}
