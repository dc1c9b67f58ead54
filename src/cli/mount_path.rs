//! Reads a path on the mount, which all commands take in the same two forms: `shop/app.db` and `/litefs/shop/app.db`.

use std::path::{Component, Path, PathBuf};

use super::dev::machine_of;
use super::target::NodeArgs;
use super::{Exit, Failure};
use litefs_py_base::DatabaseName;
use litefs_py_guard::normalize;

/// Returns a path that the user gave relative to the mount. It is empty for the top directory.
pub fn within(given: &Path, target: &NodeArgs) -> Result<PathBuf, Failure> {
    let wrong = |why: &str| {
        let advice = "write it as it is within the mount, such as shop/app.db";
        Failure::new(Exit::Usage, format!("the path {:?} {why}; {advice}", given.to_string_lossy()))
    };
    if given.as_os_str().is_empty() {
        return Err(wrong("is empty"));
    }
    if given.components().any(|part| part == Component::ParentDir) {
        return Err(wrong("has .. in it"));
    }
    let path = if given.is_absolute() && given != Path::new("/") {
        let config = target.running_or_file_config().map_err(|failure| {
            wrong(&format!("is absolute, and the mount is unknown ({})", failure.message))
        })?;
        let mounts = machine_of(&config).map_or(vec![config.mount.path], |dev| dev.mounts);
        below_any(given, &mounts).ok_or_else(|| wrong("is not on the mount"))?
    } else {
        on_dev_mount(given, target).unwrap_or_else(|| given.to_owned())
    };
    Ok(path.components().filter(|part| matches!(part, Component::Normal(_))).collect())
}

/// Returns the name of the database at a path that the user gave.
pub fn database(given: &Path, target: &NodeArgs) -> Result<DatabaseName, Failure> {
    let wrong = |why: String| Failure::new(Exit::Usage, why);
    let name = within(given, target)?.into_os_string().into_string();
    let name = name.map_err(|_| wrong(format!("the name {} is not UTF-8", given.display())))?;
    DatabaseName::from_path(name).map_err(|error| wrong(error.to_string()))
}

/// Resolves a relative path that leads into the mount of a `dev` node, such as `demo/n1/mount/app.db` with `--dir demo`.
/// Returns `None` for any other path, and if the working directory is itself in such a mount.
fn on_dev_mount(given: &Path, target: &NodeArgs) -> Option<PathBuf> {
    let dir = target.dir.as_ref()?;
    let mounts = super::dev::Layout::open(dir).ok()?.mounts();
    let is_in_mount = below_any(&normalize(Path::new(".")), &mounts).is_some();
    let path = below_any(&normalize(given), &mounts);
    if is_in_mount { None } else { path }
}

/// Returns `path` relative to the one of `mounts` that contains it. It follows the symbolic links that lead to a mount,
/// and never looks into the mount, which may hang.
fn below_any(path: &Path, mounts: &[PathBuf]) -> Option<PathBuf> {
    let plain = mounts.iter().find_map(|mount| path.strip_prefix(mount).ok());
    if plain.is_some() {
        return plain.map(Path::to_owned);
    }
    let mut reached = PathBuf::new();
    let mut rest = path.components();
    while !mounts.contains(&reached) {
        reached.push(rest.next()?);
        if !mounts.contains(&reached) {
            reached = reached.canonicalize().ok()?;
        }
    }
    Some(rest.collect())
}

#[cfg(test)]
mod tests {
    use litefs_py_config::{example, show};

    use super::*;

    #[test]
    fn a_database_has_one_name_however_its_path_is_written() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap();
        let mut config = example();
        config.mount.path = top.join("mount");
        config.api.socket = top.join("api.sock");
        std::fs::write(top.join("config.yml"), show(&config).unwrap()).unwrap();
        std::os::unix::fs::symlink(&top, top.join("link")).unwrap();
        let target = NodeArgs::for_config(&top.join("config.yml"));
        let whole = top.join("mount/shop/app.db");
        let linked = top.join("link/mount/shop/app.db");
        for path in [Path::new("shop/app.db"), Path::new("./shop//app.db"), &whole, &linked] {
            assert_eq!(database(path, &target).unwrap().as_str(), "shop/app.db", "{path:?}");
        }
        for (path, why) in [
            (top.join("mountain/app.db"), "is not on the mount"),
            (top.join("mount/../app.db"), "has .. in it"),
            (top.join("mount"), "cannot be empty"),
            ("app.db-wal".into(), "belongs to SQLite"),
        ] {
            let failure = database(&path, &target).unwrap_err();
            assert!(failure.exit == Exit::Usage && failure.message.contains(why), "{failure}");
        }
    }
}
