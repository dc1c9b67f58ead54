//! A disk that forgets: what a file system may leave of a directory tree when the power goes.
//!
//! The model is as harsh as POSIX allows a journaling file system to be:
//! - Bytes, and the length of a file, are durable after a sync of that file. Before it each write and
//!   each change of length may be kept, dropped or torn by sectors, in any order.
//! - A name is durable after a sync of its directory; a sync of the file does not make it so. Before it
//!   each change of names may be kept or dropped. Only changes of the same name or of the same file
//!   keep their order, and a rename happens in both directories or in neither.
//! - After a sync that failed, the bytes can still be read and count as written (as Linux leaves them
//!   in its page cache, marked clean), but no later sync makes them durable unless they are written
//!   again.
//!
//! Pure: no I/O. Everything that changes a disk is an [`Op`], so that a run can be recorded once and
//! cut after each of its operations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::sparse::SparseBytes;

mod sparse;
#[cfg(test)]
mod tests;

/// The unit in which a write can be torn.
pub const SECTOR: usize = 512;

/// The id of a file or a directory. It is never reused.
pub type Node = usize;

/// The directory that all others are in.
pub const ROOT: Node = 0;

/// One operation that changes the disk.
#[derive(Debug, Clone)]
pub enum Op {
    /// A new file or directory, of the next number, and its name.
    Make {
        directory: Node,
        name: String,
        is_directory: bool,
    },
    Remove {
        directory: Node,
        name: String,
    },
    Rename {
        directory: Node,
        name: String,
        to_directory: Node,
        to_name: String,
    },
    Write {
        file: Node,
        offset: usize,
        bytes: Arc<[u8]>,
    },
    /// Cuts, or adds zeros.
    Length {
        file: Node,
        len: usize,
    },
    /// Makes a file's bytes durable, or a directory's names.
    Sync {
        node: Node,
    },
    /// A sync of a file that fails with EIO. The seed decides which sectors become durable.
    FailedSync {
        file: Node,
        seed: u64,
    },
}

/// What a power loss leaves of what was not synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tear {
    Nothing,
    Everything,
    /// All names and no bytes: files are there, and empty.
    Names,
    /// All bytes and no names.
    Bytes,
    /// A random part, chosen by this seed.
    Some(u64),
}

impl Tear {
    /// The four extreme tears, and this many random ones.
    pub fn several(seed: u64, between: u64) -> Vec<Tear> {
        let corners = [Tear::Nothing, Tear::Everything, Tear::Names, Tear::Bytes];
        let some = (0..between).map(|n| Tear::Some(seed.wrapping_mul(1_000_003).wrapping_add(n)));
        corners.into_iter().chain(some).collect()
    }
}

/// A change of a file that is not durable.
#[derive(Debug, Clone)]
enum Change {
    Write { offset: usize, bytes: Arc<[u8]> },
    Length(usize),
}

#[derive(Debug, Clone, Default)]
struct File {
    /// The bytes that a read returns.
    live: SparseBytes,
    durable: SparseBytes,
    unsynced: Vec<Change>,
}

type Names = BTreeMap<String, Node>;

#[derive(Debug, Clone, Default)]
struct Directory {
    live: Names,
    durable: Names,
}

#[derive(Debug, Clone)]
enum Inode {
    File(File),
    Directory(Directory),
}

/// A change of names that is not durable: of one file or directory, in one place or in two.
#[derive(Debug, Clone)]
struct NameChange {
    subject: Node,
    /// Directory, name, and what it stands for from then on.
    places: Vec<(Node, String, Option<Node>)>,
}

impl NameChange {
    fn touches(&self, directory: Node) -> bool {
        self.places.iter().any(|(at, ..)| *at == directory)
    }

    /// Whether this one must not overtake `earlier`.
    fn follows(&self, earlier: &NameChange) -> bool {
        let same_name = |(directory, name, _): &(Node, String, Option<Node>)| {
            earlier.places.iter().any(|(at, known, _)| at == directory && known == name)
        };
        self.subject == earlier.subject || self.places.iter().any(same_name)
    }
}

/// Why an operation is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Refused {
    NotFound,
    Exists,
    NotEmpty,
    IsDirectory,
    NotDirectory,
}

#[derive(Debug, Clone)]
pub struct Disk {
    nodes: Vec<Inode>,
    /// In the order they were made.
    renames: Vec<NameChange>,
}

impl Default for Disk {
    fn default() -> Self {
        Self { nodes: vec![Inode::Directory(Directory::default())], renames: Vec::new() }
    }
}

impl Change {
    fn apply(&self, file: &mut SparseBytes) {
        match self {
            Change::Write { offset, bytes } => file.write(*offset, bytes),
            Change::Length(len) => file.set_len(*len),
        }
    }

    /// Applies a random part of the change, as a power loss would leave it.
    fn apply_some(&self, file: &mut SparseBytes, rng: &mut StdRng) {
        let (offset, bytes) = match (rng.random_range(0..3), self) {
            (0, _) | (1, Change::Length(_)) => return self.apply(file),
            (1, Change::Write { offset, bytes }) => (*offset, bytes),
            _ => return,
        };
        let mut at = 0;
        while at < bytes.len() {
            let within = (offset + at) % SECTOR;
            let end = (at + SECTOR - within).min(bytes.len());
            if rng.random() {
                file.write(offset + at, &bytes[at..end]);
            }
            at = end;
        }
    }
}

impl File {
    fn change(&mut self, change: Change) {
        change.apply(&mut self.live);
        self.unsynced.push(change);
    }

    fn sync(&mut self) {
        for change in std::mem::take(&mut self.unsynced) {
            change.apply(&mut self.durable);
        }
    }

    fn sync_some(&mut self, rng: &mut StdRng) {
        for change in std::mem::take(&mut self.unsynced) {
            change.apply_some(&mut self.durable, rng);
        }
    }
}

impl Disk {
    pub fn read(&self, file: Node, offset: usize, len: usize) -> Vec<u8> {
        match &self.nodes[file] {
            Inode::File(file) => file.live.read(offset, len),
            Inode::Directory(_) => Vec::new(),
        }
    }

    pub fn file_len(&self, file: Node) -> usize {
        match &self.nodes[file] {
            Inode::File(file) => file.live.len(),
            Inode::Directory(_) => 0,
        }
    }

    pub fn is_directory(&self, node: Node) -> bool {
        matches!(self.nodes[node], Inode::Directory(_))
    }

    pub fn has(&self, node: Node) -> bool {
        node < self.nodes.len()
    }

    pub fn lookup(&self, directory: Node, name: &str) -> Option<Node> {
        self.names(directory).ok()?.get(name).copied()
    }

    pub fn list(&self, directory: Node) -> impl Iterator<Item = (&str, Node)> {
        let names = self.names(directory).ok();
        names.into_iter().flatten().map(|(name, node)| (name.as_str(), *node))
    }

    /// The file or directory at a path, by `/`.
    pub fn find(&self, path: &str) -> Option<Node> {
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        parts.try_fold(ROOT, |directory, name| self.lookup(directory, name))
    }

    /// The path of a file or directory; `None` if it has no name.
    pub fn path(&self, node: Node) -> Option<String> {
        let mut waiting = vec![(String::new(), ROOT)];
        while let Some((path, at)) = waiting.pop() {
            if at == node {
                return Some(path);
            }
            waiting.extend(self.list(at).map(|(name, inside)| (format!("{path}/{name}"), inside)));
        }
        None
    }

    fn names(&self, directory: Node) -> Result<&Names, Refused> {
        match &self.nodes[directory] {
            Inode::Directory(directory) => Ok(&directory.live),
            Inode::File(_) => Err(Refused::NotDirectory),
        }
    }

    fn file(&mut self, file: Node) -> Result<&mut File, Refused> {
        match &mut self.nodes[file] {
            Inode::File(file) => Ok(file),
            Inode::Directory(_) => Err(Refused::IsDirectory),
        }
    }

    /// Bytes that a mapping brings: readable, and never durable.
    pub fn write_mapped(&mut self, node: Node, offset: usize, bytes: &[u8]) {
        if let Ok(file) = self.file(node) {
            file.live.write(offset, bytes);
        }
    }

    /// Does one operation, or refuses it and changes nothing.
    pub fn apply(&mut self, op: &Op) -> Result<(), Refused> {
        match op {
            Op::Make { directory, name, is_directory } => {
                if self.names(*directory)?.contains_key(name) {
                    return Err(Refused::Exists);
                }
                let node = self.nodes.len();
                let inode = if *is_directory {
                    Inode::Directory(Directory::default())
                } else {
                    Inode::File(File::default())
                };
                self.nodes.push(inode);
                self.rename(node, vec![(*directory, name.clone(), Some(node))]);
            }
            Op::Remove { directory, name } => {
                let node = self.lookup(*directory, name).ok_or(Refused::NotFound)?;
                if self.list(node).next().is_some() {
                    return Err(Refused::NotEmpty);
                }
                self.rename(node, vec![(*directory, name.clone(), None)]);
            }
            Op::Rename { directory, name, to_directory, to_name } => {
                let node = self.lookup(*directory, name).ok_or(Refused::NotFound)?;
                if let Some(there) = self.lookup(*to_directory, to_name) {
                    if there == node {
                        return Ok(());
                    }
                    if self.is_directory(there) != self.is_directory(node) {
                        return Err(Refused::IsDirectory);
                    }
                    if self.list(there).next().is_some() {
                        return Err(Refused::NotEmpty);
                    }
                }
                let to = (*to_directory, to_name.clone(), Some(node));
                self.rename(node, vec![(*directory, name.clone(), None), to]);
            }
            Op::Write { file, offset, bytes } => {
                let change = Change::Write { offset: *offset, bytes: Arc::clone(bytes) };
                self.file(*file)?.change(change);
            }
            Op::Length { file, len } => self.file(*file)?.change(Change::Length(*len)),
            Op::Sync { node } if self.is_directory(*node) => self.sync_names(*node),
            Op::Sync { node } => self.file(*node)?.sync(),
            Op::FailedSync { file, seed } => {
                self.file(*file)?.sync_some(&mut StdRng::seed_from_u64(*seed));
            }
        }
        Ok(())
    }

    fn rename(&mut self, subject: Node, places: Vec<(Node, String, Option<Node>)>) {
        for (directory, name, node) in &places {
            if let Inode::Directory(directory) = &mut self.nodes[*directory] {
                set(&mut directory.live, name, *node);
            }
        }
        self.renames.push(NameChange { subject, places });
    }

    /// The changes that `wanted` selects, and the earlier ones that they depend on.
    fn with_earlier(&self, wanted: impl Fn(usize, &NameChange) -> bool) -> BTreeSet<usize> {
        let mut taken = BTreeSet::new();
        for (number, change) in self.renames.iter().enumerate().rev() {
            let needed = || taken.iter().any(|later: &usize| self.renames[*later].follows(change));
            if wanted(number, change) || needed() {
                taken.insert(number);
            }
        }
        taken
    }

    fn make_names_durable(&mut self, taken: &BTreeSet<usize>) {
        let changes = std::mem::take(&mut self.renames);
        for (number, change) in changes.into_iter().enumerate() {
            if taken.contains(&number) {
                for (directory, name, node) in &change.places {
                    if let Inode::Directory(directory) = &mut self.nodes[*directory] {
                        set(&mut directory.durable, name, *node);
                    }
                }
            } else {
                self.renames.push(change);
            }
        }
    }

    fn sync_names(&mut self, directory: Node) {
        let taken = self.with_earlier(|_, change| change.touches(directory));
        self.make_names_durable(&taken);
    }

    /// The disk as the next start finds it after the power went.
    pub fn after_power_loss(&self, tear: Tear) -> Disk {
        let mut left = self.clone();
        let mut rng = StdRng::seed_from_u64(if let Tear::Some(seed) = tear { seed } else { 0 });
        let kept: BTreeSet<usize> = match tear {
            Tear::Everything | Tear::Names => (0..self.renames.len()).collect(),
            Tear::Nothing | Tear::Bytes => BTreeSet::new(),
            Tear::Some(_) => {
                let some: Vec<bool> = self.renames.iter().map(|_| rng.random()).collect();
                self.with_earlier(|number, _| some[number])
            }
        };
        left.make_names_durable(&kept);
        left.renames.clear();
        for inode in &mut left.nodes {
            match inode {
                Inode::Directory(directory) => directory.live = directory.durable.clone(),
                Inode::File(file) => {
                    match tear {
                        Tear::Everything | Tear::Bytes => file.sync(),
                        Tear::Nothing | Tear::Names => file.unsynced.clear(),
                        Tear::Some(_) => file.sync_some(&mut rng),
                    }
                    file.live = file.durable.clone();
                }
            }
        }
        left.forget_unreachable();
        left
    }

    /// Empties files that no name leads to.
    fn forget_unreachable(&mut self) {
        let mut reached = BTreeSet::from([ROOT]);
        let mut waiting = vec![ROOT];
        while let Some(directory) = waiting.pop() {
            let inside: Vec<Node> = self.list(directory).map(|(_, node)| node).collect();
            waiting.extend(inside.into_iter().filter(|node| reached.insert(*node)));
        }
        for (node, inode) in self.nodes.iter_mut().enumerate() {
            if !reached.contains(&node) {
                *inode = Inode::File(File::default());
            }
        }
    }
}

fn set(names: &mut Names, name: &str, node: Option<Node>) {
    match node {
        Some(node) => names.insert(name.to_owned(), node),
        None => names.remove(name),
    };
}
