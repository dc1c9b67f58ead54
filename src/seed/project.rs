//! Stores the directory of a Docker Compose project in a seed, the one file from which blank machines form a cluster.
//!
//! [`Project::read`] copies the directory into memory when `litefs-py seed` makes the seed, in which it is serialized
//! as JSON. [`Project::write`] recreates it on a machine, with the same modes and owners.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::error::{SeedError, failed};
use crate::media::{IMAGE_FILE, SEED_FILE, USER_DATA_FILE};
use litefs_py_base::report::size;
use litefs_py_guard::remove_directory;

/// The limit for all projects together. A seed can be passed as user data of cloud-init, which holds several copies of
/// that in memory.
pub const PROJECTS_BYTES_MAX: u64 = 8 << 20;

/// What each file and directory counts toward that limit, besides its content.
const ENTRY_BYTES: u64 = 256;

/// The bytes of a file, which are stored in Base64.
#[derive(Clone, PartialEq, Eq)]
pub struct Content(pub Vec<u8>);

impl Serialize for Content {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Content {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        STANDARD.decode(String::deserialize(deserializer)?).map(Self).map_err(de::Error::custom)
    }
}

/// A file or a directory of a project.
#[derive(Clone, Serialize, Deserialize)]
struct Entry {
    mode: u32,
    /// The ids of the user and the group are kept, because a container may have to write there.
    owner: (u32, u32),
    /// The content of a file, or `None` for a directory.
    content: Option<Content>,
}

impl Entry {
    fn write(&self, path: &Path) -> io::Result<()> {
        match &self.content {
            Some(Content(bytes)) => {
                fs::write(path, bytes)?;
                fs::File::open(path)?.sync_all()?;
            }
            None => DirBuilder::new().recursive(true).mode(0o700).create(path)?,
        }
        let (uid, gid) = self.owner;
        chown(path, Some(uid), Some(gid))?;
        fs::set_permissions(path, Permissions::from_mode(self.mode))
    }
}

/// Whether this is one of the three files that `litefs-py seed` writes. Names such as `user-data` may also be the user's
/// own, so they count only if the seed's main file is in the same directory.
fn is_earlier_seed(path: &Path) -> bool {
    let has_name_of_seed =
        [SEED_FILE, USER_DATA_FILE, IMAGE_FILE].iter().any(|name| path.ends_with(name));
    has_name_of_seed && path.with_file_name(SEED_FILE).exists()
}

/// The entries of a project by their relative paths, which begin with `.`. A directory sorts before what it contains.
#[derive(Clone, Default, Serialize, Deserialize)]
pub struct Project(BTreeMap<PathBuf, Entry>);

impl Project {
    /// Reads the directory `root`, and follows symbolic links. It leaves out `.git`, the files of earlier seeds, and
    /// the `excluded` paths, which have to be canonical. It subtracts the size from `room_bytes`, and fails if that is
    /// used up.
    pub fn read(
        root: &Path,
        excluded: &[PathBuf],
        room_bytes: &mut u64,
    ) -> Result<Self, SeedError> {
        let mut entries = BTreeMap::new();
        let mut to_visit = vec![PathBuf::from(".")];
        while let Some(relative) = to_visit.pop() {
            // Collecting the components removes the `.` from the middle of the path.
            let path: PathBuf = root.join(&relative).components().collect();
            let unreadable = failed("read", &path);
            if relative.ends_with(".git")
                || is_earlier_seed(&path)
                || excluded.contains(&path.canonicalize().map_err(&unreadable)?)
            {
                continue;
            }
            let metadata = path.metadata().map_err(&unreadable)?;
            let bytes = ENTRY_BYTES + if metadata.is_file() { metadata.len() } else { 0 };
            *room_bytes = room_bytes.checked_sub(bytes).ok_or_else(|| {
                SeedError::Input(format!(
                    "with {}, the projects have more than {}; leave the data out, or use litefs-py app add later",
                    path.display(),
                    size(PROJECTS_BYTES_MAX)
                ))
            })?;

            let refuse = |why| Err(SeedError::Input(format!("{} {why}", path.display())));
            if relative.to_str().is_none() {
                return refuse("has a name that is not UTF-8; rename it");
            }
            let content = if metadata.is_dir() {
                for entry in fs::read_dir(&path).map_err(&unreadable)? {
                    to_visit.push(relative.join(entry.map_err(&unreadable)?.file_name()));
                }
                None
            } else if metadata.is_file() {
                Some(Content(fs::read(&path).map_err(&unreadable)?))
            } else {
                return refuse("is neither a file nor a directory; move it out of the project");
            };
            let mode = metadata.mode() & 0o777;
            let owner = (metadata.uid(), metadata.gid());
            entries.insert(relative, Entry { mode, owner, content });
        }
        Ok(Self(entries))
    }

    /// Returns whether the project has an entry at this relative path.
    pub fn contains(&self, relative: &Path) -> bool {
        self.0.contains_key(&Path::new(".").join(relative))
    }

    /// Returns the names at the top of the project: its files, and the directories that contain files.
    pub fn top_names(&self) -> Vec<String> {
        let files = self.0.iter().filter(|(_, entry)| entry.content.is_some());
        // The first component of each path is the `.`, and the second is the name at the top.
        let tops =
            files.filter_map(|(relative, _)| Some(relative.iter().nth(1)?.display().to_string()));
        let mut names: Vec<_> = tops.collect();
        names.dedup();
        names
    }

    /// Replaces the directory `root` with the project. If this has to create a parent, only its owner can enter that.
    pub fn write(&self, root: &Path) -> Result<(), SeedError> {
        remove_directory(root).map_err(failed("remove", root))?;
        for (relative, entry) in &self.0 {
            let path: PathBuf = root.join(relative).components().collect();
            entry.write(&path).map_err(failed("write", &path))?;
        }
        Ok(())
    }
}
