//! What the operations on files share.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{fmt, fs, io};

use parking_lot::Mutex;

use super::error::{FileError, Result};
use super::holdings::Holdings;
use super::open::{Draft, Instance, OpenFile};
use super::tables::{Entry, FileId, Permissions};
use super::tree::Tree;
use crate::commit::AllDatabases;
use crate::core::{DatabaseName, Position};
use crate::store::durable;

/// Tells the kernel that the content of an instance has changed, and has this size now. It may wait for programs that
/// read or write the file.
type DropCache = Arc<dyn Fn(Instance, u64) + Send + Sync>;

pub struct Files {
    pub(super) tree: Tree,
    /// Those of the settings, for what no program has made.
    pub(super) defaults: Permissions,
    /// It is taken before any draft.
    pub(super) open: Mutex<BTreeMap<Instance, Arc<OpenFile>>>,
    pub(super) holdings: Mutex<Holdings>,
    /// Held while the tree's locks are changed.
    pub(super) locking: Mutex<()>,
    /// The last version that was found to be no database, and why. SQLite asks again and again.
    pub(super) unfit: Mutex<(i64, String)>,
    pub drop_cache: OnceLock<DropCache>,
}

impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Files").finish_non_exhaustive()
    }
}

impl Files {
    /// Reads what the last daemon left in `folder`. `goes_on`: programs still use its mount.
    pub fn load(
        databases: Arc<AllDatabases>,
        folder: PathBuf,
        defaults: Permissions,
        goes_on: bool,
    ) -> io::Result<Arc<Self>> {
        durable::make_folder(&folder)?;
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o700))?;
        let (mut drafts, mut holdings) = (Draft::load_all(&folder)?, Holdings::load(&folder));
        if !goes_on {
            for draft in &mut drafts {
                draft.state.handles.clear();
                draft.state.is_fenced |= !draft.state.is_overdue;
                draft.note();
            }
            holdings.holders.values_mut().for_each(|holder| holder.handle = None);
            holdings.save(&folder);
        }
        let open =
            drafts.into_iter().map(|draft| (draft.instance(), Arc::new(OpenFile::new(draft))));
        let files = Self {
            tree: Tree::new(databases, folder),
            defaults,
            open: Mutex::new(open.collect()),
            holdings: Mutex::new(holdings),
            locking: Mutex::default(),
            unfit: Mutex::default(),
            drop_cache: OnceLock::new(),
        };
        // Best effort: the last daemon may have ended while it converted a file.
        let _ = fs::remove_dir_all(files.scratch());
        fs::create_dir_all(files.scratch())?;
        Ok(Arc::new(files))
    }

    pub(super) fn scratch(&self) -> PathBuf {
        self.tree.folder.join("scratch")
    }

    /// What was read of the tree is right for as long as this stays.
    pub fn position(&self) -> Position {
        self.tree.position()
    }

    pub fn entry_at(&self, path: &[u8]) -> Result<Option<Entry>> {
        self.tree.read(|tables| tables.at(path))
    }

    pub(super) fn open_file(&self, instance: Instance) -> Result<Arc<OpenFile>> {
        self.open.lock().get(&instance).cloned().ok_or(FileError::Errno(libc::ESTALE))
    }

    pub(super) fn instances(&self, file: FileId) -> Vec<Arc<OpenFile>> {
        let all = Instance { file, number: 0 }..=Instance { file, number: u16::MAX };
        self.open.lock().range(all).map(|(_, open)| Arc::clone(open)).collect()
    }

    /// The database that hides this path.
    pub(super) fn database_at(&self, path: &[u8]) -> Result<Option<DatabaseName>> {
        let name = str::from_utf8(path).ok().and_then(|path| DatabaseName::of_path(path).ok());
        let Some(database) =
            name.filter(|name| !name.is_tree()).and_then(|name| self.tree.databases.find(&name))
        else {
            return Ok(None);
        };
        // Until its first commit, the other nodes see an empty file. They may have filled or removed that.
        let is_outdated = database.incarnation().is_none()
            && self.entry_at(path)?.is_none_or(|entry| entry.size > 0 || !entry.is_file())
            && self.tree.databases.discard_empty(&database.name);
        Ok((!is_outdated).then(|| database.name.clone()))
    }

    /// The databases in this folder, and in the folders below it.
    pub(super) fn databases_below(&self, folder: &[u8]) -> Result<Vec<DatabaseName>> {
        let Ok(folder) = str::from_utf8(folder) else { return Ok(Vec::new()) };
        let prefix = if folder.is_empty() { String::new() } else { format!("{folder}/") };
        let names = self.tree.databases.names_with(&prefix);
        names
            .iter()
            .filter_map(|name| self.database_at(name.as_str().as_bytes()).transpose())
            .collect()
    }

    pub(super) fn folder_defaults(&self) -> Permissions {
        let mode = self.defaults.mode & 0o666;
        Permissions { mode: libc::S_IFDIR | mode | (mode & 0o444) >> 2, ..self.defaults }
    }

    /// Rule 16: on a thread that nobody waits for.
    pub(super) fn drop_cache_soon(&self, instance: Instance, size: u64) {
        if let Some(drop_cache) = self.drop_cache.get().cloned()
            && let Err(error) =
                std::thread::Builder::new().spawn(move || drop_cache(instance, size))
        {
            tracing::error!(%error, "the kernel keeps old bytes of a file until it is opened again");
        }
    }
}
