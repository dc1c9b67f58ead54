//! The file with LiteFS's id for the cluster (`setClusterID`, store.go).

use std::io;
use std::path::Path;

use litefs_py_base::durable;

const FILE: &str = "clusterid";

/// Returns an empty string if there is no id.
pub fn litefs_cluster_id(directory: &Path) -> String {
    std::fs::read_to_string(directory.join(FILE)).unwrap_or_default().trim().to_owned()
}

pub fn write_litefs_cluster_id(directory: &Path, cluster_id: &str) -> io::Result<()> {
    durable::write(&directory.join(FILE), format!("{cluster_id}\n").as_bytes())
}
