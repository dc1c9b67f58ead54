//! The checks of `litefs-py doctor` for `AppArmor` and `SELinux`, which can keep the node from mounting or applications
//! from using the mount. A machine on which neither is enforced gets no line.
//!
//! The functions take the root directory as `root`, so that tests can supply a fake one. The paths below are relative
//! to it.

use std::fs;
use std::path::Path;

use rustix::process::geteuid;

use litefs_py_base::report::doctor::Check;
use litefs_py_config::{Config, EngineKind};

/// The `AppArmor` profile of fusermount3, the helper through which a process without root mounts a FUSE file system.
const PROFILE: &str = "etc/apparmor.d/fusermount3";
/// The profile includes this file, which is for the administrator's own rules.
const LOCAL_RULES: &str = "etc/apparmor.d/local/fusermount3";
/// The Debian package makes the local rules include this file.
const PACKAGE_RULES: &str = "usr/share/litefs-py/apparmor-fusermount3";

/// Returns a check for each of the two security modules that is enforced.
pub fn inspect(config: &Config) -> impl Iterator<Item = Check> {
    let root = Path::new("/");
    // LiteFS runs fusermount3 even as root.
    let needs_fusermount = config.engine != EngineKind::Embedded || !geteuid().is_root();
    apparmor(root, &config.mount.path, needs_fusermount).into_iter().chain(selinux(root))
}

fn read(root: &Path, path: &str) -> Option<String> {
    fs::read_to_string(root.join(path)).ok()
}

/// Returns whether `AppArmor` enforces the profile of fusermount3. Only root may read the list of the loaded profiles, so
/// for other users it is inferred from the files in /etc.
fn is_enforced(root: &Path) -> bool {
    if let Some(loaded) = read(root, "sys/kernel/security/apparmor/profiles") {
        return loaded.lines().any(|line| line.ends_with("fusermount3 (enforce)"));
    }
    read(root, "sys/module/apparmor/parameters/enabled").is_some_and(|flag| flag.trim() == "Y")
        && root.join(PROFILE).exists()
        && !root.join("etc/apparmor.d/disable/fusermount3").exists()
}

/// Returns whether `rule` has the form `mount ... -> PATTERN,` of `apparmor.d(5)`, and names the directory `mount` or a
/// tree that contains it.
fn allows(rule: &str, mount: &Path) -> bool {
    let rule = rule.trim().strip_prefix("mount ").and_then(|rule| rule.split_once("->"));
    let Some((_, pattern)) = rule else { return false };
    let pattern = pattern.trim().trim_end_matches(',').trim_matches('"');
    let pattern = pattern.replace("@{HOME}", "/home");
    match pattern.split_once(['*', '{', '@']) {
        Some((tree, _)) => pattern.contains("**") && tree.len() > 1 && mount.starts_with(tree),
        None => mount == Path::new(&pattern),
    }
}

/// Checks that the profile allows the mount point. Since 25.04, Ubuntu lets fusermount3 mount only in a few places,
/// such as /mnt and the homes. Returns `None` if the profile is not enforced.
fn apparmor(root: &Path, mount: &Path, needs_fusermount: bool) -> Option<Check> {
    let name = "apparmor";
    if !is_enforced(root) {
        return None;
    }
    if !needs_fusermount {
        return Some(Check::fine(name, "it confines fusermount3, which root does not need"));
    }
    let local = read(root, LOCAL_RULES);
    let has_package = local.as_ref().is_some_and(|rules| rules.contains(PACKAGE_RULES));
    let files =
        [read(root, PROFILE), local, if has_package { read(root, PACKAGE_RULES) } else { None }];
    let path = mount.display();
    if files.iter().flatten().flat_map(|text| text.lines()).any(|rule| allows(rule, mount)) {
        return Some(Check::fine(name, format!("the profile of fusermount3 allows {path}")));
    }
    Some(Check::warning(
        name,
        format!("no rule of the profile of fusermount3 was found that allows {path}"),
        format!(
            "add the lines 'mount fstype={{fuse,fuse.*}} -> \"{path}/\",' and 'umount \"{path}/\",' to \
             /{LOCAL_RULES}, and run apparmor_parser -r /{PROFILE}"
        ),
    ))
}

/// Returns a warning if `SELinux` is enforcing.
fn selinux(root: &Path) -> Option<Check> {
    read(root, "sys/fs/selinux/enforce").filter(|mode| mode.trim() == "1")?;
    Some(Check::warning(
        "selinux",
        "it is enforcing, and litefs-py is untested with it",
        "all files on the mount have the type fusefs_t, so a confined application needs a boolean such as \
         httpd_use_fusefs or virt_use_fusefs (setsebool -P); ausearch -m avc shows what was refused",
    ))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use litefs_py_base::report::doctor::State;

    const MOUNTS_ITSELF: bool = false;
    const NEEDS_FUSERMOUNT: bool = true;

    const RULES: &str = "profile fusermount3 /usr/bin/fusermount3 {
  mount fstype=@{fuse_types} options=(nosuid,nodev) -> @{HOME}/**/,
  mount fstype=@{fuse_types} options=(nosuid,nodev) -> /mnt/{,**/},
  # mount -> /srv/**/,
  umount /litefs/,
}";

    fn write(root: &TempDir, path: &str, text: &str) {
        let path = root.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    fn state(root: &TempDir, mount: &str) -> Option<State> {
        apparmor(root.path(), Path::new(mount), NEEDS_FUSERMOUNT).map(|check| check.state)
    }

    #[test]
    fn a_mount_point_that_apparmor_refuses_is_named_with_the_rules_that_allow_it() {
        let root = TempDir::new().unwrap();
        write(&root, PROFILE, RULES);
        assert_eq!(state(&root, "/litefs"), None);
        write(&root, "sys/module/apparmor/parameters/enabled", "Y\n");
        for mount in ["/mnt", "/mnt/a/b", "/home/me/litefs"] {
            assert_eq!(state(&root, mount), Some(State::Fine), "{mount}");
        }
        for mount in ["/litefs", "/mnt2", "/srv/litefs"] {
            assert_eq!(state(&root, mount), Some(State::Warning), "{mount}");
        }
        assert_eq!(
            apparmor(root.path(), Path::new("/litefs"), MOUNTS_ITSELF).unwrap().state,
            State::Fine
        );

        let advice =
            apparmor(root.path(), Path::new("/srv/my data"), NEEDS_FUSERMOUNT).unwrap().advice;
        write(&root, LOCAL_RULES, &advice.unwrap().replace('\'', "\n"));
        assert_eq!(state(&root, "/srv/my data"), Some(State::Fine));

        write(&root, PACKAGE_RULES, "mount fstype={fuse,fuse.*} -> /litefs/,\n");
        assert_eq!(state(&root, "/litefs"), Some(State::Warning));
        write(&root, LOCAL_RULES, &format!("include if exists \"/{PACKAGE_RULES}\"\n"));
        assert_eq!(state(&root, "/litefs"), Some(State::Fine));

        write(&root, "sys/kernel/security/apparmor/profiles", "fusermount3 (complain)\n");
        assert_eq!(state(&root, "/mnt2"), None);
    }

    #[test]
    fn selinux_is_reported_only_while_it_enforces() {
        let root = TempDir::new().unwrap();
        write(&root, "sys/fs/selinux/enforce", "0");
        assert!(selinux(root.path()).is_none());
        write(&root, "sys/fs/selinux/enforce", "1");
        assert_eq!(selinux(root.path()).unwrap().state, State::Warning);
    }
}
