//! How an addition is taken back on the machine where it began. It is stored before the original stops, so that
//! `app serve` can do that if the command has died (Rule 159).

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::Installation;
use super::installation::KEPT_CONTAINERS_EXTENSION;
use super::original::{Revival, Successor};
use super::transfer::discard;
use super::undo::keep_failed;
use litefs_py_base::durable;
use litefs_py_guard::error::{GuardError, failed};
use litefs_py_guard::incomplete_copy::begun_on;
use litefs_py_guard::tree::remove_all;

#[derive(Serialize, Deserialize)]
pub struct WayBack {
    /// The release that the addition makes.
    pub release: u64,
    /// The revision of the approval before it, or 0.
    pub revision: u64,
    pub(super) revival: Revival,
    pub(super) data: PathBuf,
    /// The application's directory did not exist before.
    pub(super) is_new_directory: bool,
    /// The places that are copied into it.
    pub(super) copies: Vec<PathBuf>,
}

/// A stored [`WayBack`], which one process has at a time.
pub struct StoredWayBack {
    pub way_back: WayBack,
    path: PathBuf,
    _lock: File,
}

fn path_of(installation: &Installation) -> PathBuf {
    installation.undo_directory().with_added_extension("add")
}

impl WayBack {
    pub fn store(self, installation: &Installation) -> Result<StoredWayBack, GuardError> {
        let path = path_of(installation);
        let store = || {
            let directory = path.parent().unwrap_or(Path::new("/"));
            DirBuilder::new().recursive(true).mode(0o700).create(directory)?;
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            durable::write_with_mode(directory, &name, 0o600, &serde_json::to_vec(&self)?)?;
            let lock = File::open(&path)?;
            lock.lock().map(|()| lock)
        };
        let lock = store().map_err(failed("write", &path))?;
        Ok(StoredWayBack { way_back: self, path, _lock: lock })
    }

    /// Starts the application as it ran before. Returns whether it did run.
    pub fn revive(&self, application: &str, successor: Successor) -> Result<bool, GuardError> {
        self.revival
            .run(application, successor)
            .map_err(GuardError::system("start the application again"))
    }

    /// Takes the copies off the mount. If an instance has run on them, they are kept, and this returns where.
    pub fn clear_mount(&self) -> Result<Option<PathBuf>, GuardError> {
        if !self.is_new_directory {
            return discard(&self.data, &self.copies).map(|()| None);
        }
        if self.data.exists() && begun_on(&self.data).is_none() {
            return keep_failed(&self.data).map(Some);
        }
        remove_all(&self.data).map(|()| None).map_err(failed("remove", &self.data))
    }
}

impl StoredWayBack {
    /// The names of the applications that have one on this machine.
    pub fn applications(installations: &Path) -> Vec<String> {
        let directory =
            Installation::without_service(installations, "any").undo_directory().with_file_name("");
        let names = fs::read_dir(directory).into_iter().flatten().flatten();
        names
            .filter_map(|it| Some(it.file_name().to_str()?.strip_suffix(".add")?.to_owned()))
            .collect()
    }

    /// Returns `None` if there is none. Waits while another process has it.
    pub fn take(installation: &Installation) -> Result<Option<Self>, GuardError> {
        let path = path_of(installation);
        let read = || {
            let lock = File::open(&path)?;
            lock.lock()?;
            // Its last holder may have removed it.
            let way_back = serde_json::from_slice(&fs::read(&path)?)?;
            io::Result::Ok(Self { way_back, path: path.clone(), _lock: lock })
        };
        match read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            read => read.map(Some).map_err(failed("read", &path)),
        }
    }

    pub fn remove(self) -> Result<(), GuardError> {
        // Only a project has this list.
        let _ = fs::remove_file(self.path.with_extension(KEPT_CONTAINERS_EXTENSION));
        fs::remove_file(&self.path).map_err(failed("remove", &self.path))
    }
}
