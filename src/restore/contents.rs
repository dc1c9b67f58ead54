//! [`Contents`] lists what a path of the replicated mount held at some time, according to the backup.
//!
//! The backup stores each SQLite database by itself. All directories and ordinary files are in one more database, the
//! *tree*, in which each has an [`Entry`]. The tree also has an empty *placeholder* file at the path of each database,
//! which gives that database its owner and mode.
//!
//! Each constructor takes these steps for the path that is restored, the *root*:
//!
//! 1. It chooses the states of the databases. A [`Plan`] lists the backup files for one, and a [`JointPlan`] those for
//!    all. If possible, they are of one *moment*, a restore point for all databases.
//! 2. It downloads the tree, and no other data.
//! 3. It merges the tree's entries with the databases into a list of [`Item`]s.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::error::{Damage, RestoreError, Result};
use super::source::Source;
use super::sqlite_files::{JOURNAL_SUFFIXES, database_name, is_sqlite_file, journal_suffix};
use super::tree_download::{download_tree, download_tree_for_owner};
use super::workspace::{Workspace, is_staging_name};
use litefs_py_backup::{JointPlan, Moment, Plan};
use litefs_py_base::DatabaseName;
use litefs_py_base::date::utc;
use litefs_py_base::patterns::glob_matches;
use litefs_py_files::{Entry, FileError, TreeCopy};
use litefs_py_store::beside;

/// What the backup has at one path.
pub enum Item {
    /// A replicated database, with its placeholder in the tree. It has none if it was imported, or if the mount has only
    /// databases.
    Database(DatabaseName, Plan, Option<Entry>),
    /// A file, a symbolic link, or a directory.
    Entry(Entry),
    /// A directory that exists only because it contains a database.
    ImpliedDirectory,
    /// A database whose state cannot be found in the backup, and why.
    Damaged(String),
}

impl Item {
    pub fn is_directory(&self) -> bool {
        matches!(self, Self::ImpliedDirectory)
            || matches!(self, Self::Entry(entry) if entry.is_directory())
    }

    /// The entry in the tree, which has the owner, the mode and the times.
    pub fn entry(&self) -> Option<&Entry> {
        match self {
            Self::Database(_, _, entry) => entry.as_ref(),
            Self::Entry(entry) => Some(entry),
            Self::ImpliedDirectory | Self::Damaged(_) => None,
        }
    }

    /// The size of a database or a regular file, and 0 for anything else.
    pub fn bytes(&self) -> u64 {
        match self {
            Self::Database(_, plan, _) => plan.bytes(),
            Self::Entry(entry) if entry.is_file() => entry.size,
            _ => 0,
        }
    }
}

/// All that one path of the mount held at one time.
pub struct Contents {
    /// The path that is restored, relative to the mount. It is empty for the top directory.
    pub root: PathBuf,
    /// The items by their paths on the mount, each directory before its content. The root is included, unless it is the
    /// top directory.
    pub items: BTreeMap<PathBuf, Item>,
    /// The tree's entries for the directories above the root.
    pub parents: BTreeMap<PathBuf, Entry>,
    /// The downloaded tree. It is `None` if the backup has no ordinary files, or if one database is restored without it.
    pub tree: Option<TreeCopy>,
    /// The states of the databases.
    pub joint_plan: JointPlan,
}

impl Contents {
    /// Reads everything as of the last moment up to `at_ms`, or the newest one. There are no items if the path did not
    /// exist.
    pub fn for_time(
        source: &Source,
        workspace: &Workspace,
        root: &Path,
        at_ms: Option<i64>,
    ) -> Result<Self> {
        let is_needed = |name: &DatabaseName| is_needed_for(root, name);
        let (mut joint, damage) = source.joint_plan(at_ms, &is_needed)?;
        // Only a moment records what `backup.exclude` was at its time. Otherwise the present setting has to stand in.
        if !joint.is_one_moment() {
            joint.exclude.clone_from(&source.exclude);
        }
        Self::from_plan(source, workspace, root, joint, damage)
    }

    /// Reads everything exactly as this moment has it.
    pub fn for_moment(
        source: &Source,
        workspace: &Workspace,
        root: &Path,
        moment: &Moment,
    ) -> Result<Self> {
        let is_needed = |name: &DatabaseName| is_needed_for(root, name);
        let joint = JointPlan::for_moment(&source.target, &source.catalog, moment, &is_needed)?;
        Self::from_plan(source, workspace, root, joint, Damage::new())
    }

    /// Downloads the tree of `joint`, and collects the items at and below `root`. `damage` has the databases for which
    /// no plan could be made.
    fn from_plan(
        source: &Source,
        workspace: &Workspace,
        root: &Path,
        joint: JointPlan,
        damage: Damage,
    ) -> Result<Self> {
        let tree = download_tree(source, workspace, &joint)?;
        let mut contents = Self::new(root, tree, joint)?;
        contents.add_entries()?;
        for (name, plan) in contents.joint_plan.plans.clone() {
            if !name.is_tree() {
                contents.add_database(name, plan);
            }
        }
        contents.items.extend(damage.into_iter().map(|(path, why)| (path, Item::Damaged(why))));
        if !contents.items.is_empty() && !root.as_os_str().is_empty() {
            contents.items.entry(root.to_owned()).or_insert(Item::ImpliedDirectory);
        }
        Ok(contents)
    }

    /// One state of one database, with its owner and mode as of `at_ms`. If those cannot be found, the user is warned,
    /// and the database is restored without them. With `needs_owner`, even a large tree is downloaded for them.
    pub fn for_database(
        source: &Source,
        workspace: &Workspace,
        name: &DatabaseName,
        plan: Plan,
        at_ms: Option<i64>,
        needs_owner: bool,
    ) -> Result<Self> {
        let tree = if name.is_tree() {
            None
        } else {
            match download_tree_for_owner(source, workspace, &plan, at_ms, needs_owner) {
                Ok(tree) => tree,
                // Another attempt may succeed, for example after an outage of the backup's storage.
                Err(error) if error.can_resume() => return Err(error),
                Err(error) => {
                    source.observer.warn(&format!(
                        "the owner and the mode of {name} are not restored: {error}"
                    ));
                    None
                }
            }
        };
        let root = Path::new(name.as_str());
        let plans = [(name.clone(), plan.clone())].into();
        let joint = JointPlan { plans, time_ms: plan.time_ms, index: None, exclude: Vec::new() };
        let mut contents = Self::new(root, tree, joint)?;
        let placeholder = match &contents.tree {
            Some(tree) => tree.entry(root)?.filter(Entry::is_file),
            None => None,
        };
        contents.items.insert(root.to_owned(), Item::Database(name.clone(), plan, placeholder));
        Ok(contents)
    }

    /// Returns contents that have their `parents`, but no items yet.
    fn new(root: &Path, tree: Option<TreeCopy>, joint: JointPlan) -> Result<Self> {
        let mut parents = BTreeMap::new();
        if let Some(tree) = &tree {
            for directory in root.ancestors().skip(1) {
                if let Some(entry) = tree.entry(directory)?.filter(Entry::is_directory) {
                    parents.insert(directory.to_owned(), entry);
                }
            }
        }
        Ok(Self { root: root.to_owned(), items: BTreeMap::new(), parents, tree, joint_plan: joint })
    }

    /// Adds the tree's entries at and below the root.
    fn add_entries(&mut self) -> Result<(), FileError> {
        let Some(tree) = &self.tree else { return Ok(()) };
        let mut entries = tree.below(&self.root)?;
        if let Some(entry) = tree.entry(&self.root)? {
            // A SQLite file that was copied onto the mount is an ordinary file until SQLite uses it. If the root is
            // such a file, it is incomplete without its journals. These are the only items that are not at or below the
            // root.
            for path in JOURNAL_SUFFIXES.map(|suffix| beside(&self.root, suffix)) {
                if let Some(journal) = tree.entry(&path)?.filter(Entry::is_file)
                    && is_sqlite_file(tree, &entry)?
                {
                    entries.push((path, journal));
                }
            }
            entries.push((self.root.clone(), entry));
        }
        // The backup may contain the temporary directory of another restore that was under way.
        entries.retain(|(path, _)| !path.iter().any(is_staging_name));
        for (path, entry) in entries {
            if !self.is_orphaned_placeholder(&path, &entry) {
                self.items.insert(path, Item::Entry(entry));
            }
        }
        Ok(())
    }

    /// Whether this is the placeholder of a database that is not restored. It must not come back as an empty file.
    fn is_orphaned_placeholder(&self, path: &Path, entry: &Entry) -> bool {
        if database_name(path).is_some_and(|name| self.joint_plan.plans.contains_key(&name)) {
            return false;
        }
        // A tombstone is the placeholder of a database that was being deleted.
        entry.is_tombstone() || (entry.is_file() && entry.size == 0 && self.was_excluded(path))
    }

    /// Adds a database in place of its placeholder, and the directories above it.
    fn add_database(&mut self, name: DatabaseName, plan: Plan) {
        let path = PathBuf::from(name.as_str());
        // On the mount, a database hides any ordinary files with the names of its companions, such as `NAME-wal`. So those are
        // not restored. The exception is `NAME-lock`, which is restored like any other file.
        for suffix in DatabaseName::SUFFIXES.into_iter().filter(|suffix| *suffix != "-lock") {
            let companion = beside(&path, suffix);
            if self.items.get(&companion).and_then(Item::entry).is_some_and(Entry::is_file) {
                self.items.remove(&companion);
            }
        }
        let is_restored = |directory: &&Path| {
            directory.starts_with(&self.root) && !directory.as_os_str().is_empty()
        };
        for directory in path.ancestors().skip(1).filter(is_restored) {
            self.items.entry(directory.to_owned()).or_insert(Item::ImpliedDirectory);
        }
        let placeholder =
            self.items.get(&path).and_then(Item::entry).filter(|entry| entry.is_file()).cloned();
        self.items.insert(path, Item::Database(name, plan, placeholder));
    }

    /// Moves all items to the paths that they would have below a new root.
    pub fn move_to(&mut self, root: PathBuf) {
        let moved = |path: PathBuf| match path.strip_prefix(&self.root) {
            Ok(relative) => root.iter().chain(relative).collect(),
            // An item that is not below the root is a journal beside it.
            Err(_) => beside(&root, journal_suffix(&path)),
        };
        let items = std::mem::take(&mut self.items).into_iter();
        self.items = items.map(|(path, item)| (moved(path), item)).collect();
        self.items.entry(root.clone()).or_insert(Item::ImpliedDirectory);
        self.root = root;
    }

    /// The ordinary files and symbolic links, each with the paths of all its hard links.
    pub(super) fn files(&self) -> Vec<(&Entry, Vec<&Path>)> {
        let mut files = BTreeMap::new();
        for (path, item) in self.items.iter().filter(|(_, item)| !item.is_directory()) {
            if let Item::Entry(entry) = item {
                // The hard links of a file share its id.
                let (_, paths) = files.entry(entry.id).or_insert((entry, Vec::new()));
                paths.push(path.as_path());
            }
        }
        files.into_values().collect()
    }

    /// The entry of an ordinary file.
    pub(super) fn file(&self, path: &Path) -> Option<&Entry> {
        match self.items.get(path) {
            Some(Item::Entry(entry)) if entry.is_file() => Some(entry),
            _ => None,
        }
    }

    /// Whether `backup.exclude` covered this path at the time of the restored state.
    pub fn was_excluded(&self, path: &Path) -> bool {
        let path = path.to_string_lossy();
        self.joint_plan.exclude.iter().any(|pattern| glob_matches(pattern, &path))
    }

    /// Whether the root is a directory.
    pub fn is_directory(&self) -> bool {
        self.items.get(&self.root).is_none_or(Item::is_directory)
    }

    /// Returns the tree, from which every `Item::Entry` comes.
    pub fn tree_copy(&self) -> Result<&TreeCopy> {
        self.tree.as_ref().ok_or(RestoreError::NoTree)
    }

    /// Names the state for the user, as in `as of 2026-11-29 12:00:00.000Z (entry 4711 of the log)`.
    pub fn as_of(&self) -> String {
        as_of(&self.joint_plan)
    }
}

/// Names the state of a plan for the user, like [`Contents::as_of`].
pub fn as_of(joint: &JointPlan) -> String {
    let index = joint.index.map(|index| format!(" (entry {index} of the log)"));
    format!("as of {}{}", utc(joint.time_ms), index.unwrap_or_default())
}

/// Warns if the databases are not from one moment.
pub fn warn_if_no_common_state(source: &Source, joint: &JointPlan) {
    if !joint.is_one_moment() && joint.plans.len() > 1 {
        source.observer.warn(
            "warning: the backup has no common state for that time, so each database, and the files, are as of their \
             own last upload before it",
        );
    }
}

/// Whether this database is needed to restore `root`: it is the tree, or lies at or below `root`.
pub fn is_needed_for(root: &Path, name: &DatabaseName) -> bool {
    name.is_tree() || Path::new(name.as_str()).starts_with(root)
}
