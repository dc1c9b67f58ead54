//! The applications that this machine should add according to its *seed*, the file from which it sets itself up, and
//! has not added yet. `litefs-py apply-seed` writes them into the node's data directory, and the node reports them.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use crate::durable;

const FILE: &str = "not-added.json";

/// The reason for each application, by its name.
pub type NotAdded = BTreeMap<String, String>;

pub fn read(data_dir: &Path) -> NotAdded {
    let bytes = fs::read(data_dir.join(FILE)).unwrap_or_default();
    serde_json::from_slice(&bytes).unwrap_or_default()
}

pub fn write(data_dir: &Path, all: &NotAdded) -> io::Result<()> {
    if read(data_dir) == *all {
        Ok(())
    } else if all.is_empty() {
        fs::remove_file(data_dir.join(FILE))
    } else {
        durable::write_with_mode(data_dir, FILE, 0o600, &serde_json::to_vec(all)?)
    }
}
