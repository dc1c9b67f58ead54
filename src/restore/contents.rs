//! Looks up in the backup what a path of the replicated mount held at some time. Every restore begins here.
//!
//! The backup stores each SQLite database by itself, and a [`Plan`] lists the backup files that give one state of it.
//! All directories and ordinary files are in one more database, the *tree*, in which each has an [`Entry`]. A *moment*
//! is a restore point that has the positions of all databases at one entry of the Raft log, and a [`JointPlan`] has the
//! plans for one.
//!
//! [`find`] downloads the tree, and merges its entries with the databases into [`Contents`]. It downloads no other data.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::error::{Damage, RestoreError, Result};
use super::source::{Source, block_from};
use super::workspace::{Workspace, is_staging_name};
use litefs_py_backup::{BackupError, JointPlan, Moment, Plan, Wanted};
use litefs_py_base::date::utc;
use litefs_py_base::patterns::glob_matches;
use litefs_py_base::{DatabaseName, SQLITE_MAGIC};
use litefs_py_files::{Entry, FileError, Permissions, TreeCopy};
use litefs_py_store::beside;

/// The files that SQLite keeps beside a database, and that have a part of its content.
pub const JOURNALS: [&str; 2] = ["-wal", "-journal"];

/// The restore of one database downloads the tree for the owner and the mode, unless the tree is larger than both this
/// limit and the database.
const SMALL_TREE_BYTES: u64 = 256 << 20;

/// What the backup has at one path.
pub enum Item {
    /// A replicated database, with its entry in the tree. It has none if it was imported, or if the mount has only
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

/// Downloads and opens the tree, or returns `None` if the plan has none. The content of large files is not in it, and
/// is read from the backup on demand.
fn download_tree(
    source: &Source,
    workspace: &Workspace,
    joint: &JointPlan,
) -> Result<Option<TreeCopy>> {
    let Some(plan) = joint.plans.get(&DatabaseName::tree()) else { return Ok(None) };
    let file = workspace.path().join("tree");
    let target = source.target.clone();
    source.download(plan, &file, &source.progress("downloading the tree", plan.bytes()))?;
    Ok(Some(TreeCopy::open(&file, Box::new(move |block| block_from(&target, block)))?))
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
    pub joint: JointPlan,
}

impl Contents {
    /// Reads everything as of the last moment up to `at_ms`, or the newest one. There are no items if the path did not
    /// exist.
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
    pub fn for_database(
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

    /// Adds the tree's entries at and below the root.
    fn add_entries(&mut self) -> Result<(), FileError> {
        let Some(copy) = &self.tree else { return Ok(()) };
        let mut entries = copy.below(&self.root)?;
        if let Some(entry) = copy.entry(&self.root)? {
            // A database that was copied onto the mount is an ordinary file until SQLite uses it, so its journals come
            // too.
            for path in JOURNALS.map(|suffix| beside(&self.root, suffix)) {
                if let Some(journal) = copy.entry(&path)?.filter(Entry::is_file)
                    && is_sqlite_file(copy, &entry)?
                {
                    entries.push((path, journal));
                }
            }
            entries.push((self.root.clone(), entry));
        }
        // The backup may contain the temporary directory of another restore that was under way.
        entries.retain(|(path, _)| !path.iter().any(is_staging_name));
        for (path, entry) in entries {
            let is_database =
                database_name(&path).is_some_and(|name| self.joint.plans.contains_key(&name));
            // The tree has an empty placeholder file for each database. It must not be restored in place of a database
            // that was deleted, or that has no backup.
            let stands_for_database = entry.is_tombstone()
                || (entry.is_file() && entry.size == 0 && self.was_excluded(&path));
            if is_database || !stands_for_database {
                self.items.insert(path, Item::Entry(entry));
            }
        }
        Ok(())
    }

    /// Adds a database, and the directories above it. As on the mount, it hides the tree's file of its name, and SQLite's
    /// files beside that.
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

    /// The ordinary files and symbolic links, each with the paths of all its hard links.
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
        self.joint.exclude.iter().any(|pattern| glob_matches(pattern, &path))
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
        as_of(&self.joint)
    }
}

/// Names the state of a plan for the user, like [`Contents::as_of`].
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

/// The name that a database at this path would have, or `None` if no database can have that path.
pub fn database_name(path: &Path) -> Option<DatabaseName> {
    DatabaseName::from_path(path.to_str()?).ok()
}

pub fn is_sqlite_file(tree: &TreeCopy, entry: &Entry) -> Result<bool, FileError> {
    Ok(entry.is_file() && tree.begins_with(entry, SQLITE_MAGIC)?)
}

/// The suffix from [`JOURNALS`] with which the path ends, or an empty string.
pub fn journal_suffix(path: &Path) -> &'static str {
    JOURNALS.into_iter().find(|suffix| path.to_string_lossy().ends_with(suffix)).unwrap_or_default()
}

/// Whether a single database's owner and mode have to be looked up even if that means downloading a large tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Needed,
    NotNeeded,
}

/// Finds what the path `root` held at the time `at_ms`, or in the newest state. A database can also be chosen by
/// `position`.
///
/// The path is first tried as a database, which needs no recorded moment, so that more of its states can be restored.
/// Then it is tried as a file or a directory. Without a time, a deleted database is found in its last state.
pub fn find(
    source: &Source,
    workspace: &Workspace,
    root: &Path,
    at_ms: Option<i64>,
    position: Option<Wanted>,
    owner: Owner,
) -> Result<Contents> {
    let needs_owner = owner == Owner::Needed;
    let wanted = at_ms.map(Wanted::At).or(position).unwrap_or(Wanted::Newest);
    let name = database_name(root);
    let mut absence = None;
    if let Some(name) = &name {
        match source.plan(name, wanted) {
            Err(error) if error.is_absence() && position.is_none() => absence = Some(error),
            plan => {
                let plan = plan?;
                let at_ms = position.map(|_| plan.time_ms).or(at_ms);
                return Contents::for_database(source, workspace, name, plan, at_ms, needs_owner);
            }
        }
    } else if position.is_some() {
        return Err(RestoreError::PositionOfFiles);
    }
    let contents = Contents::read(source, workspace, root, at_ms)?;
    if !contents.items.is_empty() {
        return Ok(contents);
    }
    let deleted_ms =
        name.as_ref().and_then(|name| source.catalog.databases().get(name)?.lines.last()?.ended_ms);
    match (name, deleted_ms, absence) {
        (Some(name), Some(deleted_ms), _) if at_ms.is_none() => {
            let plan = source.plan(&name, Wanted::At(deleted_ms - 1))?;
            Contents::for_database(
                source,
                workspace,
                &name,
                plan,
                Some(deleted_ms - 1),
                needs_owner,
            )
        }
        (_, _, Some(error @ (BackupError::Deleted { .. } | BackupError::TooEarly { .. }))) => {
            Err(error.into())
        }
        _ => Err(source.not_found(root, at_ms)),
    }
}

/// The search permission of a directory for its group, and for both its group and others.
const GROUP_ENTERS: u32 = 0o010;
const ALL_ENTER: u32 = 0o011;

/// Returns the mode of `own` without the rights of those whom the directory above it has kept out. For an unknown
/// directory, only the owner's rights stay.
fn mode_behind(directory: Option<Permissions>, own: Permissions) -> u32 {
    match directory {
        Some(it) if it.mode & ALL_ENTER == ALL_ENTER => own.mode,
        Some(it) if it.mode & GROUP_ENTERS != 0 && it.gid == own.gid => own.mode & !0o007,
        _ => own.mode & !0o077,
    }
}

impl Contents {
    /// Restricts the root's mode for a copy outside the mount, so that the copy is as private as the directories above
    /// the original have kept that. `way` has the permissions of the mount's top directory and those above it, if they
    /// are known.
    pub fn keep_private_outside(&mut self, way: Option<Vec<Permissions>>) {
        match way {
            // Only root can give a copy the original's group.
            Some(way) if rustix::process::geteuid().is_root() => {
                for directory in way {
                    self.restrict_root(Some(directory));
                }
            }
            _ => self.restrict_root(None),
        }
        self.keep_private_at(Path::new(""));
    }

    /// The same for a copy at another path of the mount. The directories that are above both protect the copy too.
    pub fn keep_private_at(&mut self, new_root: &Path) {
        let root = self.root.clone();
        for directory in root.ancestors().skip(1).filter(|it| !new_root.starts_with(it)) {
            self.restrict_root(self.parents.get(directory).map(|entry| entry.permissions));
        }
    }

    /// Removes from the root, and from the journals beside it, the rights that this directory has withheld.
    fn restrict_root(&mut self, directory: Option<Permissions>) {
        for (path, item) in &mut self.items {
            if let Item::Entry(entry) | Item::Database(_, _, Some(entry)) = item
                && path.parent() == self.root.parent()
            {
                entry.permissions.mode = mode_behind(directory, entry.permissions);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_loses_the_rights_of_those_whom_a_directory_has_kept_out() {
        let own = Permissions { mode: 0o100_664, uid: 1, gid: 2 };
        for (mode, gid, left) in [
            (0o755, 0, 0o664),
            (0o711, 0, 0o664),
            (0o750, 2, 0o660),
            (0o750, 3, 0o600),
            (0o705, 2, 0o600),
            (0o744, 2, 0o600),
        ] {
            let directory = Permissions { mode, uid: 0, gid };
            assert_eq!(mode_behind(Some(directory), own), 0o100_000 | left, "{mode:o}");
        }
        assert_eq!(mode_behind(None, own), 0o100_600);
    }
}
