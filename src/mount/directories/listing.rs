//! Requests that list a directory.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::sync::Arc;

use super::call::{Answer, Call, Result};
use super::databases::shows_wal;
use crate::listings::{Directory, END, Entry};
use crate::nodes::inodes::{GENERATION, Inode, number_of};
use crate::nodes::names::{Part, Special};
use crate::nodes::special;
use crate::shared::Shared;
use litefs_py_commit::file_api::{DatabaseFiles, FileKind};
use litefs_py_files::{Asked, FileId, Instance, ROOT, Subject};
use litefs_py_fuse::{DirectoryListing, FileHandle, FileType, INodeNo};

/// How many names are read from the tree at once.
const BATCH_NAMES: u32 = 512;

/// A directory of the tree, with the databases in it.
struct Listed {
    id: FileId,
    shared: Arc<Shared>,
}

fn file(inode: Option<INodeNo>, name: String) -> Option<Entry> {
    Some(Entry { inode: inode?, kind: FileType::RegularFile, name: name.into() })
}

impl Listed {
    /// The files of a database. The companions that a copy needs come before the main file, which takes them along when it
    /// is removed. The root directory lists all others too, as LiteFS does.
    fn parts_of(&self, database: &dyn DatabaseFiles) -> impl Iterator<Item = Part> {
        let is_wal_needed = database.is_used() && database.has_frames();
        let is_wal_shown = self.id == ROOT
            && self.shared.inodes.of(database.slot()).is_none_or(|known| shows_wal(&known));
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

    fn files_of_databases(&self) -> Result<Vec<Entry>> {
        let inodes = &self.shared.inodes;
        let mut entries = Vec::new();
        for name in inodes.files.names.databases_in(self.id)? {
            let Some(database) = inodes.databases.get(&name) else { continue };
            entries.extend(self.parts_of(&*database).filter_map(|part| {
                let inode = Inode::Part { slot: database.slot(), part }.number();
                file(inode, format!("{}{}", name.split().1, part.suffix()))
            }));
        }
        // A main file has the number of the entry beneath it, and an ordinary file hides a position.
        let is_of_tree = |entry: &&mut Entry| {
            matches!(
                Inode::of(entry.inode),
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

impl Directory for Listed {
    fn head(&self) -> Result<Vec<Entry>> {
        let inodes = &self.shared.inodes;
        let parent =
            inodes.files.attributes.stat(Instance { file: self.id, number: 0 })?.entry.parent;
        let mut head = Vec::from([(".", self.id), ("..", parent.max(ROOT))].map(|(name, id)| {
            Entry { inode: number_of(id), kind: FileType::Directory, name: name.into() }
        }));
        head.extend(self.files_of_databases()?);
        let is_there = |which: &Special| {
            self.id == ROOT && special::content(*which, inodes.databases.as_ref()).is_some()
        };
        let generated = Special::ALL.into_iter().filter(is_there);
        head.extend(generated.filter_map(|it| file(Inode::Special(it).number(), it.name().into())));
        Ok(head)
    }

    fn last_name(&self) -> Result<Vec<u8>> {
        self.shared.inodes.files.names.last_name(self.id)
    }

    fn batch(&self, after: &[u8], last: &[u8]) -> Result<(Vec<Entry>, Option<Vec<u8>>)> {
        let names = &self.shared.inodes.files.names;
        let (listed, next) = names.list(self.id, (after, last), BATCH_NAMES)?;
        let entries = listed.into_iter().filter_map(|(name, id, mode)| {
            let name = OsString::from_vec(name);
            Some(Entry { inode: number_of(id), kind: FileType::of(mode)?, name })
        });
        Ok((entries.collect(), next))
    }
}

impl Call<'_> {
    pub fn open_directory(&self, directory: FileId) -> Answer {
        let handle = self.shared.next_handle();
        self.shared.listings.open(handle);
        let inode = number_of(directory).0;
        self.directories.directory_locks.note_opened(handle, inode, self.request.thread);
        Answer::Opened { handle, keeps_cache: false }
    }

    pub fn close_directory(&self, handle: FileHandle) -> Answer {
        self.directories.directory_locks.note_closed(handle);
        let listing = self.shared.listings.close(handle);
        if listing.lock().has_file() {
            self.files.listing_pool.start(move || listing.lock().rewind());
        }
        Answer::Done
    }

    async fn next_entries(
        &self,
        directory: FileId,
        handle: FileHandle,
        (offset, len): (u64, u32),
        len_of: fn(&OsStr) -> usize,
    ) -> Result<Vec<(Entry, u64)>> {
        match offset {
            END => return Ok(Vec::new()),
            0 => self.files.await_announced(Subject::Listing(directory)).await,
            _ => {}
        }
        let listing = self.shared.listings.of(handle);
        let listed = Listed { id: directory, shared: Arc::clone(&self.directories.shared) };
        // The FUSE workers are needed for commits.
        self.files
            .listing_pool
            .try_run(move || listing.lock().read(&listed, offset, len, len_of))
            .await
    }

    /// READDIR. `len` is the size of the kernel's buffer in bytes.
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

    /// READDIRPLUS. Names whose entries the kernel may not cache are only listed.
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
                entry.and_then(|entry| self.show_cached(entry, revision, Asked::Listing).ok());
            let cached = shown.as_ref().filter(|(_, times)| !times.name.is_zero());
            let lookup =
                cached.map(|(attributes, times)| (attributes, times.name, times.attributes));
            answer.add_lookup(lookup, GENERATION);
            answer.add(listed.inode, *next, listed.kind, &listed.name);
        }
        Ok(Answer::Data(answer.bytes().to_vec()))
    }
}
