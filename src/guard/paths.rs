//! Where a guard keeps its own files, and where a path of this machine leads.

use std::path::{Component, Path, PathBuf};

use rustix::fs::statfs;

use litefs_py_base::applications::GUARDS_DIRECTORY;

/// What the guard of an application leaves for its watchdog and for the node is here, until the next boot.
pub fn guard_directory(application: &str) -> PathBuf {
    Path::new(GUARDS_DIRECTORY).join(application)
}

/// Whether a path is on a FUSE mount whose daemon answers.
pub fn is_mounted(path: &Path) -> bool {
    statfs(path).is_ok_and(|found| i128::from(found.f_type) == i128::from(libc::FUSE_SUPER_MAGIC))
}

/// Resolves symbolic links as far as the path exists.
pub fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let (existing, real) =
        path.ancestors().find_map(|part| Some((part, part.canonicalize().ok()?)))?;
    let rest = path.strip_prefix(existing).ok()?;
    let is_plain = rest.components().all(|part| matches!(part, Component::Normal(_)));
    is_plain.then(|| real.components().chain(rest.components()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn links_are_resolved_as_far_as_the_path_exists() {
        let temporary = tempfile::tempdir().unwrap();
        let top = temporary.path().canonicalize().unwrap();
        std::fs::create_dir(top.join("real")).unwrap();
        std::os::unix::fs::symlink("real", top.join("link")).unwrap();
        assert_eq!(resolve(&top.join("link/new/file")), Some(top.join("real/new/file")));
        assert_eq!(resolve(&top.join("link/new/../file")), None);
    }
}
