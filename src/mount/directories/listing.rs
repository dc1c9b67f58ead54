//! Answers OPENDIR, READDIR, READDIRPLUS and RELEASEDIR.
//!
//! A directory's names come from two places. Subdirectories and ordinary files are the entries of the *tree*, a
//! replicated store (`files`). Databases are stored separately, and each is listed as several files (*parts*): the main
//! file and its *companions* `-journal`, `-wal`, `-shm` and the generated `-pos`. [`TreeDirectory`] combines both as the
//! source for [`crate::listings`], which keeps the state and the offsets of each open listing.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::sync::Arc;

use super::call::{Answer, Call, Result};
use super::databases::shows_wal;
use crate::listings::{END, ListingEntry, ListingSource};
use crate::nodes::inodes::{GENERATION, Inode, number_of};
use crate::nodes::names::{Part, Special};
use crate::nodes::special;
use crate::shared::SharedState;
use litefs_py_commit::file_api::{DatabaseFiles, FileKind};
use litefs_py_files::{Asked, FileId, Instance, ROOT, Subject};
use litefs_py_fuse::{DirectoryListing, FileHandle, FileType, INodeNo};

/// How many names are read from the tree at once.
const BATCH_NAMES: u32 = 512;

/// A directory of the tree, with the databases in it.
struct TreeDirectory {
    id: FileId,
    shared: Arc<SharedState>,
}

/// Returns the entry for a regular file, or `None` if it has no inode number.
fn file(inode: Option<INodeNo>, name: String) -> Option<ListingEntry> {
    Some(ListingEntry { inode: inode?, kind: FileType::RegularFile, name: name.into() })
}

impl TreeDirectory {
    /// Returns the files of a database that are listed, in their order. The companions that a copy needs come before the
    /// main file, because a program that moves the files one by one deletes them together with the main file. The root
    /// directory lists the other companions too, as LiteFS does.
    fn parts_of(&self, database: &dyn DatabaseFiles) -> impl Iterator<Item = Part> {
        let is_wal_needed = database.is_used() && database.has_frames();
        let is_wal_shown = self.id == ROOT
            && self.shared.inodes.by_slot(database.slot()).is_none_or(|known| shows_wal(&known));
        let parts = [
            (Part::Journal, database.exists(FileKind::Journal)),
            (Part::Wal, is_wal_needed),
            (Part::Database, true),
            (Part::Wal, !is_wal_needed && is_wal_shown && database.exists(FileKind::Wal)),
            (Part::Shm, is_wal_shown && database.exists(FileKind::Shm)),
            (Part::Position, self.id == ROOT),
        ];
        parts.into_iter().filter_map(|(part, is_listed)| is_listed.then_some(part))
    }

    /// Returns the entries for all databases in this directory.
    fn files_of_databases(&self) -> Result<Vec<ListingEntry>> {
        let inodes = &self.shared.inodes;
        let mut entries = Vec::new();
        for name in inodes.files.names.databases_in(self.id)? {
            let Some(database) = inodes.databases.get(&name) else { continue };
            entries.extend(self.parts_of(&*database).filter_map(|part| {
                let inode = Inode::Part { slot: database.slot(), part }.number();
                file(inode, format!("{}{}", name.split().1, part.suffix()))
            }));
        }
        // If the tree has an entry of the same name, its inode number is listed. A main file shares the number of the
        // file that it began as, and an ordinary file named `DB-pos` hides the generated one.
        let is_of_tree = |entry: &&mut ListingEntry| {
            matches!(
                Inode::from_number(entry.inode),
                Some(Inode::Part { part: Part::Database | Part::Position, .. })
            )
        };
        let of_tree: Vec<_> = entries.iter_mut().filter(is_of_tree).collect();
        let names: Vec<_> = of_tree.iter().map(|entry| entry.name.as_bytes()).collect();
        let found = inodes.files.names.files_named(self.id, &names)?;
        for (entry, found) in of_tree.into_iter().zip(found) {
            if let Some((id, mode)) = found {
                entry.inode = number_of(id);
                entry.kind = FileType::of(mode).unwrap_or(entry.kind);
            }
        }
        Ok(entries)
    }
}

impl ListingSource for TreeDirectory {
    fn head(&self) -> Result<Vec<ListingEntry>> {
        let inodes = &self.shared.inodes;
        let parent =
            inodes.files.attributes.stat(Instance { file: self.id, number: 0 })?.entry.parent;
        let mut head = Vec::from([(".", self.id), ("..", parent.max(ROOT))].map(|(name, id)| {
            ListingEntry { inode: number_of(id), kind: FileType::Directory, name: name.into() }
        }));
        head.extend(self.files_of_databases()?);
        let is_there = |which: &Special| {
            self.id == ROOT && special::content(*which, inodes.databases.as_ref()).is_some()
        };
        let generated = Special::ALL.into_iter().filter(is_there);
        head.extend(
            generated.filter_map(|special| {
                file(Inode::Special(special).number(), special.name().into())
            }),
        );
        Ok(head)
    }

    fn last_name(&self) -> Result<Vec<u8>> {
        self.shared.inodes.files.names.last_name(self.id)
    }

    fn batch(&self, after: &[u8], last: &[u8]) -> Result<(Vec<ListingEntry>, Option<Vec<u8>>)> {
        let names = &self.shared.inodes.files.names;
        let (listed, next) = names.list(self.id, (after, last), BATCH_NAMES)?;
        let entries = listed.into_iter().filter_map(|(name, id, mode)| {
            let name = OsString::from_vec(name);
            Some(ListingEntry { inode: number_of(id), kind: FileType::of(mode)?, name })
        });
        Ok((entries.collect(), next))
    }
}

impl Call<'_> {
    pub fn open_directory(&self, directory: FileId) -> Answer {
        let handle = self.shared.next_handle();
        self.shared.listings.open(handle);
        let inode = number_of(directory).0;
        self.context.directory_locks.note_opened(handle, inode, self.request.thread);
        Answer::Opened { handle, keeps_cache: false }
    }

    pub fn close_directory(&self, handle: FileHandle) -> Answer {
        self.context.directory_locks.note_closed(handle);
        let listing = self.shared.listings.close(handle);
        if listing.lock().has_file() {
            self.files.listing_pool.start(move || listing.lock().rewind());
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
            // A new listing first waits for the changes of this directory that other nodes have announced.
            0 => self.files.await_announced(Subject::Listing(directory)).await,
            _ => {}
        }
        let listing = self.shared.listings.for_handle(handle);
        let listed = TreeDirectory { id: directory, shared: Arc::clone(&self.context.shared) };
        // Reading blocks, so it runs on another thread. The FUSE workers are needed for commits.
        self.files
            .listing_pool
            .try_run(move || listing.lock().read(&listed, offset, len, len_of))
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
        for (entry, next) in self.next_entries(directory, handle, (offset, len), len_of).await? {
            answer.add(entry.inode, next, entry.kind, &entry.name);
        }
        Ok(Answer::Data(answer.bytes().to_vec()))
    }

    /// Answers READDIRPLUS, which also gives the attributes of each name. A name that the kernel may not cache is listed
    /// without them.
    pub async fn list_plus(
        &self,
        directory: FileId,
        handle: FileHandle,
        offset: u64,
        len: u32,
    ) -> Result<Answer> {
        let len_of = DirectoryListing::plus_len;
        let part = self.next_entries(directory, handle, (offset, len), len_of).await?;
        if part.is_empty() {
            return Ok(Answer::Data(Vec::new()));
        }
        let revision = self.files.revision();
        let mut answer = DirectoryListing::new(len);
        let names: Vec<_> = part.iter().map(|(entry, _)| entry.name.as_bytes()).collect();
        // The names are listed even if the tree cannot be read now.
        let mut found =
            self.files.names.entries_named(directory, &names).unwrap_or_default().into_iter();
        for (listed, next) in &part {
            let entry = found.next().flatten();
            let entry =
                entry.filter(|entry| number_of(entry.id) == listed.inode && !entry.is_tombstone());
            let shown =
                entry.and_then(|entry| self.present_cached(entry, revision, Asked::Listing).ok());
            let cached = shown.as_ref().filter(|(_, times)| !times.name.is_zero());
            let lookup =
                cached.map(|(attributes, times)| (attributes, times.name, times.attributes));
            answer.add_lookup(lookup, GENERATION);
            answer.add(listed.inode, *next, listed.kind, &listed.name);
        }
        Ok(Answer::Data(answer.bytes().to_vec()))
    }
}
