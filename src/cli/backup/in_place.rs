//! Restores a path on the mount, using ordinary file operations.
//!
//! Everything is downloaded before anything changes. Then files are written, databases after them, and what did not
//! exist is removed last. So a row never names a file that is missing. Each step is atomic, but the whole is not. After
//! an interruption, the same command does the rest.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use super::contents::{Contents, Item, JOURNALS, database_name, is_sqlite_file, unreadable};
use super::live_mount::LiveMount;
use super::scratch::Scratch;
use super::source::Source;
use crate::backup::check_room;
use crate::cli::output::show_progress;
use crate::cli::{Exit, Failure, file_failure};
use crate::files::{Entry, set_attributes, set_permissions, set_xattrs, unpack_entry};
use crate::store::{beside, replace};

/// How long a restore waits for programs to release a database's lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(30);

/// Names in the top directory that belong to the mount itself.
const OWN_NAMES: [&str; 3] = [".primary", ".lag", "lost+found"];

#[derive(Clone, Copy)]
pub struct Options {
    /// Whether to continue if the present content cannot be backed up.
    pub force: bool,
    /// Whether to remove files that were created after the restored state.
    pub removes: bool,
    /// Whether the destination must not exist yet.
    pub is_new: bool,
}

#[derive(Default)]
pub struct Outcome {
    /// A restore to this time undoes this one.
    pub undo_ms: Option<i64>,
    /// The positions that databases had, if the backup has them.
    pub undo_positions: BTreeMap<PathBuf, String>,
    pub resumed_bytes: u64,
    /// How many files and databases were written.
    pub written: usize,
    /// How many files and databases were created after the restored state. They are removed if the options say so.
    pub later: usize,
}

pub struct InPlace<'a> {
    pub source: &'a Source,
    pub contents: &'a Contents,
    pub mount: &'a LiveMount<'a>,
    pub options: Options,
    /// It is set before the first change of the mount.
    pub has_begun: &'a Cell<bool>,
}

/// What has to be written.
#[derive(Default)]
struct Work<'a> {
    files: Vec<(&'a Path, &'a Entry)>,
    /// Each database with its downloaded copy, or `None` if the mount has the same content already.
    databases: Vec<(&'a Path, Option<Scratch>)>,
    /// Journals that went into one of these copies.
    absorbed: BTreeSet<PathBuf>,
    bytes: u64,
    resumed_bytes: u64,
}

impl<'a> InPlace<'a> {
    pub fn run(&self) -> Result<Outcome, Failure> {
        let root = &self.contents.root;
        self.check_parents()?;
        let work = self.prepare()?;
        check_room(&self.mount.path, work.bytes)?;
        let mut outcome = Outcome { resumed_bytes: work.resumed_bytes, ..Outcome::default() };
        // One database is backed up under its write lock instead.
        let is_database = matches!(self.contents.items.get(root), Some(Item::Database(..)))
            && self.mount.databases.contains_key(root);
        if !is_database && self.found(root).is_some() {
            outcome.undo_ms = match self.mount.back_up_moment(root) {
                Err(_) if !self.replaces_anything(&work)? => None,
                backed_up => self.unless_forced(root, backed_up)?,
            };
        }
        self.has_begun.set(true);
        self.make_folders()?;
        let hard_links = self.contents.hard_links();
        for (path, entry) in &work.files {
            let link_to = hard_links.get(path).map(|first| self.place(first));
            self.write_file(path, entry, link_to.as_deref())?;
        }
        for (path, copy) in &work.databases {
            let backs_up = is_database || outcome.undo_ms.is_some();
            let undo = match copy {
                Some(copy) => self.write_database(path, copy, backs_up)?,
                None => position_of(&self.place(path)).filter(|_| backs_up),
            };
            outcome.undo_positions.extend(undo.map(|position| (path.to_path_buf(), position)));
        }
        outcome.written =
            work.files.len() + work.databases.iter().filter(|(_, copy)| copy.is_some()).count();
        if self.contents.is_folder() {
            outcome.later = self.visit_later(root, self.options.removes)?;
        }
        self.set_all_attributes(&work.absorbed)?;
        show_progress("");
        Ok(outcome)
    }

    fn place(&self, path: &Path) -> PathBuf {
        self.mount.path.join(path)
    }

    /// What is at a path now. No symbolic link is followed on the way.
    fn found(&self, path: &Path) -> Option<Metadata> {
        let is_folder =
            |folder: &Path| self.place(folder).symlink_metadata().is_ok_and(|found| found.is_dir());
        let found = self.place(path).symlink_metadata().ok()?;
        path.ancestors().skip(1).all(is_folder).then_some(found)
    }

    /// Whether the restore would overwrite or remove something.
    fn replaces_anything(&self, work: &Work<'_>) -> Result<bool, Failure> {
        let files = work.files.iter().map(|(path, _)| *path);
        let databases = work.databases.iter().filter(|(_, copy)| copy.is_some());
        let mut written = files.chain(databases.map(|(path, _)| *path));
        let mut folders = self.contents.items.iter().filter(|(_, item)| item.is_folder());
        let removes = self.options.removes && self.contents.is_folder();
        Ok(written.any(|path| self.found(path).is_some())
            || folders.any(|(path, _)| self.found(path).is_some_and(|found| !found.is_dir()))
            || (removes && self.visit_later(&self.contents.root, false)? > 0))
    }

    fn check_parents(&self) -> Result<(), Failure> {
        let is_in_the_way =
            |folder: &&Path| self.found(folder).is_some_and(|found| !found.is_dir());
        match self.contents.root.ancestors().skip(1).find(is_in_the_way) {
            None => Ok(()),
            Some(path) => Err(Failure::new(
                Exit::CannotCreate,
                format!(
                    "{} is not a directory any more; move it away, or restore it as a whole",
                    self.place(path).display()
                ),
            )),
        }
    }

    /// A database that has no backup could not be brought back.
    fn is_excluded(&self, path: &Path) -> bool {
        let is_excluded =
            |name| self.mount.config.backup.excludes(&name) || self.contents.was_excluded(path);
        self.mount.databases.contains_key(path) && database_name(path).is_some_and(is_excluded)
    }

    fn unless_forced<T>(
        &self,
        path: &Path,
        backed_up: Result<T, Failure>,
    ) -> Result<Option<T>, Failure> {
        match backed_up {
            Err(_) if self.options.force => Ok(None),
            backed_up => backed_up.map(Some).map_err(|Failure { exit, message }| {
                let (path, advice) = (self.place(path), "--force replaces it for good");
                let why = format!(
                    "{} cannot be backed up first ({message}), and stays; {advice}",
                    path.display()
                );
                Failure::new(exit, why)
            }),
        }
    }

    fn prepare(&self) -> Result<Work<'a>, Failure> {
        let mut work = Work::default();
        for (path, item) in self.contents.items.iter().filter(|(_, item)| !item.is_folder()) {
            show_progress(&path.to_string_lossy());
            let present = self.mount.databases.get(path);
            let is_left = self.is_excluded(path) && *path != self.contents.root;
            let copy = match item {
                _ if is_left || work.absorbed.contains(path) => continue,
                Item::Database(_, plan, _)
                    if self.contents.is_folder()
                        && present.is_some_and(|at| at.checksum == plan.position.checksum) =>
                {
                    None
                }
                Item::Database(name, plan, _) => {
                    let (copy, resumed_bytes) = self.source.download_to_scratch(name, plan)?;
                    work.resumed_bytes += resumed_bytes;
                    Some(copy)
                }
                // SQLite has used the file since, and programs may have it open.
                Item::Entry(entry) if present.is_some() && self.is_sqlite_file(entry)? => {
                    Some(self.copy_with_journals(path, &mut work.absorbed)?)
                }
                Item::Entry(entry) if present.is_some() || !self.is_unchanged(path, entry)? => {
                    work.files.push((path, entry));
                    work.bytes += item.bytes();
                    continue;
                }
                _ => continue,
            };
            work.bytes += if copy.is_some() { item.bytes() } else { 0 };
            work.databases.push((path, copy));
        }
        Ok(work)
    }

    fn is_sqlite_file(&self, entry: &Entry) -> Result<bool, Failure> {
        is_sqlite_file(self.contents.tree_copy()?, entry).map_err(unreadable)
    }

    fn copy_with_journals(
        &self,
        path: &Path,
        absorbed: &mut BTreeSet<PathBuf>,
    ) -> Result<Scratch, Failure> {
        let copy = Scratch::new()?;
        for suffix in JOURNALS.into_iter().chain([""]) {
            if let Some(Item::Entry(entry)) =
                self.contents.items.get(&beside(path, suffix)).filter(|item| !item.is_folder())
            {
                let to = beside(copy.path(), suffix);
                let file =
                    File::create_new(&to).map_err(|error| file_failure("make", &to, &error))?;
                self.contents
                    .tree_copy()?
                    .write(entry, &file)
                    .map_err(|error| file_failure("write", &to, &error))?;
            }
        }
        absorbed.extend(JOURNALS.into_iter().chain(["-shm"]).map(|suffix| beside(path, suffix)));
        Ok(copy)
    }

    fn is_unchanged(&self, path: &Path, entry: &Entry) -> Result<bool, Failure> {
        let is_alike = |found: &Metadata| {
            found.mode() & libc::S_IFMT == entry.kind() && found.len() == entry.size
        };
        let Some(found) = self.found(path).filter(is_alike) else { return Ok(false) };
        let (tree, place) = (self.contents.tree_copy()?, self.place(path));
        // No program can set the ctime, so an equal one proves that the file is unchanged.
        if found.ctime() * 1_000_000_000 + found.ctime_nsec() == entry.ctime_ns {
            return Ok(true);
        }
        if found.is_symlink() {
            return Ok(
                fs::read_link(&place).ok() == Some(tree.link_target(entry).map_err(unreadable)?)
            );
        }
        Ok(File::open(&place).is_ok_and(|file| tree.is_equal(entry, &file).unwrap_or(false)))
    }

    fn make_folders(&self) -> Result<(), Failure> {
        let mut parents: Vec<&Path> = self.contents.root.ancestors().skip(1).collect();
        parents.reverse();
        let parents = parents.into_iter().map(|path| (path, self.contents.parents.get(path)));
        let folders = self.contents.items.iter().filter(|(_, item)| item.is_folder());
        for (path, entry) in
            parents.chain(folders.map(|(path, item)| (path.as_path(), item.entry())))
        {
            if !self.found(path).is_some_and(|found| found.is_dir()) {
                let permissions = entry.map_or_else(
                    || self.mount.default_permissions(true),
                    |entry| Ok(entry.permissions),
                )?;
                let place = self.place(path);
                let made = remove(&place).and_then(|()| fs::create_dir(&place));
                made.and_then(|()| set_permissions(permissions, &place))
                    .map_err(|error| file_failure("make", &place, &error))?;
            }
        }
        Ok(())
    }

    fn write_file(
        &self,
        path: &Path,
        entry: &Entry,
        link_to: Option<&Path>,
    ) -> Result<(), Failure> {
        show_progress(&path.to_string_lossy());
        let place = self.place(path);
        let new = place.with_file_name(format!(".litefs-restore-{}", std::process::id()));
        let failed = |error: &dyn std::fmt::Display| {
            // Best effort: the failure is reported.
            let _ = fs::remove_file(&new);
            file_failure("write", &place, error)
        };
        unpack_entry(self.contents.tree_copy()?, entry, &new, link_to)
            .map_err(|error| failed(&error))?;
        if self.mount.databases.contains_key(path)
            || self.found(path).is_some_and(|found| found.is_dir())
        {
            remove(&place).map_err(|error| failed(&error))?;
        }
        if self.is_sqlite_file(entry)? {
            self.remove_journals(path).map_err(|error| failed(&error))?;
        }
        fs::rename(&new, &place).map_err(|error| failed(&error))
    }

    /// SQLite would apply a later journal to the earlier database.
    fn remove_journals(&self, path: &Path) -> io::Result<()> {
        let journals = JOURNALS.map(|suffix| beside(path, suffix));
        let mut later = journals.iter().filter(|journal| {
            !self.contents.items.contains_key(*journal)
                && self.found(journal).is_some_and(|found| found.is_file())
        });
        later.try_for_each(|journal| remove(&self.place(journal)))
    }

    /// Returns the position that was replaced, if the backup has it.
    fn write_database(
        &self,
        path: &Path,
        copy: &Scratch,
        backs_up: bool,
    ) -> Result<Option<String>, Failure> {
        show_progress(&path.to_string_lossy());
        let place = self.place(path);
        if !self.mount.databases.contains_key(path) {
            let entry = self.contents.items.get(path).and_then(Item::entry);
            let permissions = entry.map_or_else(
                || self.mount.default_permissions(false),
                |entry| Ok(entry.permissions),
            )?;
            let make = || {
                if !self.options.is_new {
                    self.remove_journals(path).and_then(|()| remove(&place))?;
                }
                // The permissions are set before the content is written, so that it is never readable by others.
                File::options().append(true).create(true).open(&place)?;
                if self.mount.config.has_files() {
                    set_permissions(permissions, &place)
                } else {
                    Ok(())
                }
            };
            make().map_err(|error| file_failure("make", &place, &error))?;
        }
        // This runs under the write lock, so no transaction comes between the backup and the restore.
        let before = || match position_of(&place) {
            Some(_) if self.options.is_new => Err(name_is_taken(&place)),
            Some(position) if backs_up => {
                let is_excluded = database_name(path)
                    .is_some_and(|name| self.mount.config.backup.excludes(&name));
                let backed_up = if is_excluded {
                    Err(Failure::new(Exit::Unavailable, "backup.exclude leaves it out"))
                } else {
                    self.mount.back_up()
                };
                self.unless_forced(path, backed_up.map(|_| position))
            }
            _ => Ok(None),
        };
        replace(copy.path(), &place, LOCK_TIMEOUT, before)
            .map_err(|error| Failure::new(Exit::TryAgain, error.to_string()))?
    }

    /// Counts the files and databases in this directory that were created later, and removes them if `removes` is set.
    fn visit_later(&self, folder: &Path, removes: bool) -> Result<usize, Failure> {
        let failed = |error| file_failure("read", &self.place(folder), &error);
        let listed: io::Result<Vec<_>> =
            fs::read_dir(self.place(folder)).map_err(failed)?.collect();
        let mut count = 0;
        for found in listed.map_err(failed)? {
            let (path, kind) = (folder.join(found.file_name()), found.file_type().map_err(failed)?);
            if self.is_companion(&path) || OWN_NAMES.iter().any(|name| path == Path::new(name)) {
                continue;
            }
            if kind.is_dir() {
                count += self.visit_later(&path, removes)?;
            }
            // The backup has no sockets and pipes, and may have no ordinary files at all.
            let has_backup = if self.mount.databases.contains_key(&path) {
                !self.is_excluded(&path)
            } else {
                self.contents.tree.is_some()
                    && (kind.is_dir() || kind.is_file() || kind.is_symlink())
            };
            // An empty file whose name `backup.exclude` covers is not among the items.
            let may_have_been = self.contents.was_excluded(&path)
                && found.metadata().is_ok_and(|file| file.is_file() && file.len() == 0);
            if !has_backup || may_have_been || self.contents.items.contains_key(&path) {
                continue;
            }
            count += usize::from(!kind.is_dir());
            if removes {
                let place = found.path();
                match if kind.is_dir() { fs::remove_dir(&place) } else { remove(&place) } {
                    Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                    removed => removed.map_err(|error| file_failure("remove", &place, &error))?,
                }
            }
        }
        Ok(count)
    }

    /// Whether this is one of the files that the mount shows beside a database.
    fn is_companion(&self, path: &Path) -> bool {
        let is_database = |path: &Path| {
            self.mount.databases.contains_key(path)
                || matches!(self.contents.items.get(path), Some(Item::Database(..)))
        };
        let base = |suffix| path.to_str()?.strip_suffix(suffix).map(Path::new);
        JOURNALS.into_iter().chain(["-shm", "-pos"]).filter_map(base).any(is_database)
    }

    /// Directories come after their content, because changing the content updates their times.
    fn set_all_attributes(&self, absorbed: &BTreeSet<PathBuf>) -> Result<(), Failure> {
        let is_written = |path: &Path| {
            !absorbed.contains(path) && (!self.is_excluded(path) || path == self.contents.root)
        };
        for (path, item) in self.contents.items.iter().rev().filter(|(path, _)| is_written(path)) {
            let place = self.place(path);
            if let Some(entry) = item.entry().filter(|_| self.mount.config.has_files()) {
                set_xattrs(self.contents.tree_copy()?, entry, &place).map_err(|error| {
                    file_failure("set the extended attributes of", &place, &error)
                })?;
            }
            let set = match item {
                _ if !self.mount.config.has_files() => Ok(()),
                Item::Entry(entry) => set_attributes(entry, &place),
                Item::Database(_, _, Some(entry)) => set_permissions(entry.permissions, &place),
                _ => Ok(()),
            };
            match set {
                // Only the owner may set attributes. The content is correct anyway, so this is not a failure.
                Err(error)
                    if error.kind() == io::ErrorKind::PermissionDenied
                        && !rustix::process::geteuid().is_root() => {}
                set => {
                    set.map_err(|error| file_failure("set the attributes of", &place, &error))?;
                }
            }
        }
        Ok(())
    }
}

pub fn name_is_taken(path: &Path) -> Failure {
    Failure::new(
        Exit::CannotCreate,
        format!("{} is there already; choose another name", path.display()),
    )
}

/// Removes whatever is at a path, if anything is.
fn remove(path: &Path) -> io::Result<()> {
    let is_folder = path.symlink_metadata().is_ok_and(|found| found.is_dir());
    match if is_folder { fs::remove_dir_all(path) } else { fs::remove_file(path) } {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

/// The position of a database on the mount, unless it is missing or empty.
fn position_of(file: &Path) -> Option<String> {
    let text = fs::read_to_string(beside(file, "-pos")).ok()?;
    (!text.starts_with("0000000000000000")).then(|| text.trim().to_owned())
}
