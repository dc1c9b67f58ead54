//! What a path of the mount held at some time: its databases from the backup, and the rest from the backup of the tree.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::error::{Damage, RestoreError, Result};
use super::source::{Source, block_from};
use super::workspace::{Workspace, is_staging_name};
use litefs_py_backup::{BackupError, JointPlan, Moment, Plan};
use litefs_py_base::DatabaseName;
use litefs_py_base::SQLITE_MAGIC;
use litefs_py_base::date::utc;
use litefs_py_base::patterns::fits;
use litefs_py_files::{Entry, FileError, TreeCopy};
use litefs_py_store::beside;

/// The files that SQLite keeps beside a database, and that have a part of its content.
pub const JOURNALS: [&str; 2] = ["-wal", "-journal"];

/// The restore of one database reads its owner and mode from the tree, unless the tree is larger than both this limit
/// and the database.
const SMALL_TREE_BYTES: u64 = 256 << 20;

pub enum Item {
    /// The tree has no entry for a database that was imported, or is on a flat mount.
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

    pub fn entry(&self) -> Option<&Entry> {
        match self {
            Self::Database(_, _, entry) => entry.as_ref(),
            Self::Entry(entry) => Some(entry),
            Self::ImpliedDirectory | Self::Damaged(_) => None,
        }
    }

    pub fn bytes(&self) -> u64 {
        match self {
            Self::Database(_, plan, _) => plan.bytes(),
            Self::Entry(entry) if entry.is_file() => entry.size,
            _ => 0,
        }
    }
}

fn download_tree(
    source: &Source,
    workspace: &Workspace,
    joint: &JointPlan,
) -> Result<Option<TreeCopy>> {
    let Some(plan) = joint.plans.get(&DatabaseName::of_tree()) else { return Ok(None) };
    let file = workspace.path().join("tree");
    let target = source.target.clone();
    source.download(plan, &file, &source.progress("downloading the tree", plan.bytes()))?;
    Ok(Some(TreeCopy::open(&file, Box::new(move |block| block_from(&target, block)))?))
}

pub struct Contents {
    /// The path relative to the mount. It is empty for the top directory.
    pub root: PathBuf,
    /// The items by their paths on the mount, each directory before its content. The root is included, unless it is the
    /// top directory.
    pub items: BTreeMap<PathBuf, Item>,
    /// The tree's entries for the directories above the root.
    pub parents: BTreeMap<PathBuf, Entry>,
    /// `None`: the backup has no ordinary files.
    pub tree: Option<TreeCopy>,
    pub joint: JointPlan,
}

impl Contents {
    /// Reads everything as of one moment. There are no items if the path did not exist.
    pub fn read(
        source: &Source,
        workspace: &Workspace,
        root: &Path,
        at_ms: Option<i64>,
    ) -> Result<Self> {
        let is_needed = |name: &DatabaseName| is_needed_for(root, name);
        let (mut joint, damage) = source.joint_plan(at_ms, &is_needed)?;
        if joint.index.is_none() {
            joint.exclude.clone_from(&source.exclude);
        }
        Self::of_plan(source, workspace, root, joint, damage)
    }

    /// Reads everything exactly as this moment has it.
    pub fn of_moment(
        source: &Source,
        workspace: &Workspace,
        root: &Path,
        moment: &Moment,
    ) -> Result<Self> {
        let is_needed = |name: &DatabaseName| is_needed_for(root, name);
        let joint = JointPlan::of_moment(&source.target, &source.catalog, moment, &is_needed)?;
        Self::of_plan(source, workspace, root, joint, Damage::new())
    }

    fn of_plan(
        source: &Source,
        workspace: &Workspace,
        root: &Path,
        joint: JointPlan,
        damage: Damage,
    ) -> Result<Self> {
        let tree = download_tree(source, workspace, &joint)?;
        let mut contents = Self::new(root, tree, joint)?;
        contents.add_entries()?;
        for (name, plan) in contents.joint.plans.clone() {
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

    /// One state of one database, with its owner and mode as of `at_ms`. With `needs_owner`, even a large tree is
    /// downloaded for them.
    pub fn of_database(
        source: &Source,
        workspace: &Workspace,
        name: &DatabaseName,
        plan: Plan,
        at_ms: Option<i64>,
        needs_owner: bool,
    ) -> Result<Self> {
        let read_tree = || {
            let plan_tree = |at_ms| {
                JointPlan::new(&source.target, &source.catalog, at_ms, &DatabaseName::is_tree)
            };
            let joint = match plan_tree(at_ms) {
                // The owner and the mode of a little earlier are better than none.
                Err(BackupError::Older { time_ms, .. }) => plan_tree(Some(time_ms)),
                joint => joint,
            }?;
            let bytes: u64 = joint.plans.values().map(Plan::bytes).sum();
            if !needs_owner && bytes > SMALL_TREE_BYTES.max(plan.bytes()) {
                return Err(RestoreError::LargeTree);
            }
            download_tree(source, workspace, &joint)
        };
        let tree = match if name.is_tree() { Ok(None) } else { read_tree() } {
            Err(error) if !error.can_resume() => {
                source
                    .observer
                    .warn(&format!("the owner and the mode of {name} are not restored: {error}"));
                None
            }
            tree => tree?,
        };
        let root = Path::new(name.as_str());
        let plans = [(name.clone(), plan.clone())].into();
        let joint = JointPlan { plans, time_ms: plan.time_ms, index: None, exclude: Vec::new() };
        let mut contents = Self::new(root, tree, joint)?;
        let entry = contents.tree.as_ref().map(|tree| tree.entry(root)).transpose();
        let entry = entry?.flatten().filter(Entry::is_file);
        contents.items.insert(root.to_owned(), Item::Database(name.clone(), plan, entry));
        Ok(contents)
    }

    fn new(root: &Path, tree: Option<TreeCopy>, joint: JointPlan) -> Result<Self> {
        let mut parents = BTreeMap::new();
        for directory in root.ancestors().skip(1) {
            let entry = tree.as_ref().map(|tree| tree.entry(directory)).transpose();
            let entry = entry?.flatten().filter(Entry::is_directory);
            parents.extend(entry.map(|entry| (directory.to_owned(), entry)));
        }
        Ok(Self { root: root.to_owned(), items: BTreeMap::new(), parents, tree, joint })
    }

    fn add_entries(&mut self) -> Result<(), FileError> {
        let Some(copy) = &self.tree else { return Ok(()) };
        let mut entries = copy.below(&self.root)?;
        if let Some(entry) = copy.entry(&self.root)? {
            // A database that was copied onto the mount is an ordinary file until SQLite uses it.
            for path in JOURNALS.map(|suffix| beside(&self.root, suffix)) {
                if let Some(journal) = copy.entry(&path)?.filter(Entry::is_file)
                    && is_sqlite_file(copy, &entry)?
                {
                    entries.push((path, journal));
                }
            }
            entries.push((self.root.clone(), entry));
        }
        // The backup may have caught another restore at work.
        entries.retain(|(path, _)| !path.iter().any(is_staging_name));
        for (path, entry) in entries {
            let is_database =
                database_name(&path).is_some_and(|name| self.joint.plans.contains_key(&name));
            // The entry of a database is an empty file, which must not take the place of one that has no backup.
            let stands_for_database = entry.is_tombstone()
                || (entry.is_file() && entry.size == 0 && self.was_excluded(&path));
            if is_database || !stands_for_database {
                self.items.insert(path, Item::Entry(entry));
            }
        }
        Ok(())
    }

    /// A database hides the file of its name, and those beside it (database-is-a-file).
    fn add_database(&mut self, name: DatabaseName, plan: Plan) {
        let path = PathBuf::from(name.as_str());
        for suffix in DatabaseName::SUFFIXES.into_iter().filter(|suffix| *suffix != "-lock") {
            let companion = beside(&path, suffix);
            if self.items.get(&companion).and_then(Item::entry).is_some_and(Entry::is_file) {
                self.items.remove(&companion);
            }
        }
        let is_within = |directory: &&Path| {
            directory.starts_with(&self.root) && !directory.as_os_str().is_empty()
        };
        for directory in path.ancestors().skip(1).filter(is_within) {
            self.items.entry(directory.to_owned()).or_insert(Item::ImpliedDirectory);
        }
        let entry =
            self.items.get(&path).and_then(Item::entry).filter(|entry| entry.is_file()).cloned();
        self.items.insert(path, Item::Database(name, plan, entry));
    }

    /// Moves all items to the paths that they would have below a new root.
    pub fn move_to(&mut self, root: PathBuf) {
        let moved = |path: PathBuf| match path.strip_prefix(&self.root) {
            Ok(within) => root.iter().chain(within).collect(),
            Err(_) => beside(&root, journal_suffix(&path)),
        };
        let items = std::mem::take(&mut self.items).into_iter();
        self.items = items.map(|(path, item)| (moved(path), item)).collect();
        self.items.entry(root.clone()).or_insert(Item::ImpliedDirectory);
        self.root = root;
    }

    /// The ordinary files and symbolic links, each with all of its names.
    pub(super) fn files(&self) -> Vec<(&Entry, Vec<&Path>)> {
        let mut files = BTreeMap::new();
        for (path, item) in self.items.iter().filter(|(_, item)| !item.is_directory()) {
            if let Item::Entry(entry) = item {
                files.entry(entry.id).or_insert((entry, Vec::new())).1.push(path.as_path());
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

    /// Whether `backup.exclude` left a database of this path out at that time.
    pub fn was_excluded(&self, path: &Path) -> bool {
        let path = path.to_string_lossy();
        self.joint.exclude.iter().any(|pattern| fits(pattern, &path))
    }

    pub fn is_directory(&self) -> bool {
        self.items.get(&self.root).is_none_or(Item::is_directory)
    }

    /// Returns the tree, from which every `Item::Entry` comes.
    pub fn tree_copy(&self) -> Result<&TreeCopy> {
        self.tree.as_ref().ok_or(RestoreError::NoTree)
    }

    /// `as of 2026-11-29 12:00:00.000Z (entry 4711 of the log)`.
    pub fn as_of(&self) -> String {
        as_of(&self.joint)
    }
}

pub fn as_of(joint: &JointPlan) -> String {
    let index = joint.index.map(|index| format!(" (entry {index} of the log)"));
    format!("as of {}{}", utc(joint.time_ms), index.unwrap_or_default())
}

/// Warns if the databases are not from one moment.
pub fn warn_of_time(source: &Source, joint: &JointPlan) {
    if joint.index.is_none() && joint.plans.len() > 1 {
        source.observer.warn(
            "warning: the backup has no common state for that time, so each database, and the files, are as of their \
             own last upload before it",
        );
    }
}

/// Whether this database stores any of the content at `root`.
pub fn is_needed_for(root: &Path, name: &DatabaseName) -> bool {
    name.is_tree() || Path::new(name.as_str()).starts_with(root)
}

pub fn database_name(path: &Path) -> Option<DatabaseName> {
    DatabaseName::of_path(path.to_str()?).ok()
}

pub fn is_sqlite_file(tree: &TreeCopy, entry: &Entry) -> Result<bool, FileError> {
    Ok(entry.is_file() && tree.begins_with(entry, SQLITE_MAGIC)?)
}

/// What follows the name of the database in the path of its journal.
pub fn journal_suffix(path: &Path) -> &'static str {
    JOURNALS.into_iter().find(|suffix| path.to_string_lossy().ends_with(suffix)).unwrap_or_default()
}
