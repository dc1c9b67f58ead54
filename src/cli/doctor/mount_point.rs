//! The checks of `litefs-py doctor` for the directory on which the node mounts its FUSE file system.
//!
//! A program that writes there while nothing is mounted creates files that are not replicated, and that the next mount
//! hides. So the *bare* directory, the one beneath the mount, has to be empty. The node protects it against writes in
//! the first way that works ([`Protection`]):
//!
//! - `Immutable`: with `chattr +i`.
//! - `Covered`: with an empty read-only tmpfs on top, which lasts only until the machine restarts.
//! - `ReadOnly`: with `chmod a-w`, which does not hold back root.
//!
//! While the mount is there, nobody can look at the bare directory. The check then relies on the [`MountPointState`],
//! the record that the node has written into its data directory before it mounted.

use std::path::Path;

use crate::dev::machine_of;
use litefs_py_base::report::doctor::Check;
use litefs_py_config::{Config, EngineKind, Immutable};
use litefs_py_node::{MountPointState, Protection, aside_directory_of, is_fuse_mounted};
use litefs_py_store::bare;

const NAME: &str = "mount point";

/// Checks that the bare directory is empty and protected.
pub fn inspect(config: &Config, is_node_running: bool) -> Check {
    let path = &config.mount.path;
    let record = MountPointState::read(&config.data_dir, path);
    if !is_fuse_mounted(path) {
        return inspect_unmounted(config, record.as_ref());
    }
    match record {
        _ if !is_node_running => Check::warning(
            NAME,
            format!("{} is mounted, and no node answers", path.display()),
            "a node that was killed leaves its mount; the next start clears it",
        ),
        Some(MountPointState { hidden: Some(names), .. }) => warn_of_hidden_files(path, &names),
        Some(record) => judge_protection(
            config,
            &format!("{} is mounted, and the directory beneath it", path.display()),
            record.protection,
        ),
        None => Check::warning(
            NAME,
            format!(
                "{} is mounted, and it is not known whether the directory beneath it is protected",
                path.display()
            ),
            "run this as the node's user; after an upgrade, it is known once the node was stopped and started",
        ),
    }
}

/// Warns for as long as there are files that the node has found in the bare directory, and has moved to a directory of
/// their own.
pub fn inspect_stray_files(config: &Config) -> Option<Check> {
    let aside = aside_directory_of(&config.mount.path);
    aside.is_dir().then(|| {
        Check::warning(
            "stray files",
            format!("{} has files that were written while nothing was mounted", aside.display()),
            "they are not replicated; copy what you need into the mount, and remove that directory",
        )
    })
}

/// Checks the bare directory while nothing is mounted on it. `record` is `None` if the node has never mounted there.
fn inspect_unmounted(config: &Config, record: Option<&MountPointState>) -> Check {
    let path = &config.mount.path;
    let bare = match bare::inspect(path) {
        Ok(bare) => bare,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Check::fine(NAME, format!("{} will be made", path.display()));
        }
        Err(error) => {
            return Check::wrong(
                NAME,
                format!("{}: {error}", path.display()),
                "it has to be a directory",
            );
        }
    };
    // `other_names` is everything in the directory but the empty databases below.
    if !bare.other_names.is_empty() {
        let found = format!("{} holds {}", path.display(), bare.other_names.join(", "));
        let advice = "correct mount.path, or move it away: it would be hidden, and a database in it is not \
                      replicated (if the directory is immutable: chattr -i first)";
        // If the node has once found the directory empty, these files were meant for the mount, and the node moves them
        // away. Otherwise `mount.path` may name the wrong directory, which is an error with the built-in engine.
        return if record.is_some_and(|record| record.was_empty) {
            Check::warning(
                NAME,
                found,
                "it is not replicated; the node sets it aside when it starts",
            )
        } else if config.engine == EngineKind::Litefs {
            Check::warning(NAME, found, advice)
        } else {
            Check::wrong(NAME, found, advice)
        };
    }
    // These are empty databases, which a program has created by merely opening them.
    if let Some(file) = bare.empty_databases.first() {
        return Check::warning(
            NAME,
            format!("a program has opened {}, which holds nothing", file.display()),
            "the node removes it when it starts; let the program start after the node",
        );
    }
    // The directory looks empty. What remains to check is its protection.
    match (Protection::detect(path), record) {
        // It may look empty only because of the tmpfs on top. The record says what is beneath that.
        (Protection::Covered, Some(MountPointState { hidden: Some(names), .. })) => {
            warn_of_hidden_files(path, names)
        }
        (Protection::None, None) if config.mount.immutable == Immutable::Auto => Check::warning(
            NAME,
            format!("{} is empty, and not protected yet", path.display()),
            "the node protects it when it starts; start no application before that",
        ),
        (protection, _) => {
            judge_protection(config, &format!("{} is empty, and", path.display()), protection)
        }
    }
}

/// Returns the warning that the mount hides the files with these names.
fn warn_of_hidden_files(path: &Path, names: &str) -> Check {
    Check::warning(
        NAME,
        format!("the mount on {} hides {names}", path.display()),
        "it is not replicated; stop the node, and move it away (after chattr -i or umount of the directory)",
    )
}

/// Judges how an empty bare directory is protected. `subject` is the beginning of the message.
fn judge_protection(config: &Config, subject: &str, protection: Protection) -> Check {
    match protection {
        Protection::Immutable => Check::fine(NAME, format!("{subject} is immutable")),
        Protection::ReadOnly => {
            Check::fine(NAME, format!("{subject} is read-only for all users but root"))
        }
        Protection::Covered => Check::warning(
            NAME,
            format!("{subject} is read-only until the machine restarts"),
            "programs can write into it between a boot and the node's start; give a container the capability \
             LINUX_IMMUTABLE, and use a file system that supports chattr +i",
        ),
        // The node belongs to a local test cluster, whose directory the user must be able to remove.
        Protection::None if machine_of(config).is_some() => {
            Check::fine(NAME, format!("{subject} is left writable by litefs-py dev"))
        }
        Protection::None => Check::warning(
            NAME,
            format!("{subject} is not protected"),
            "a program that runs while nothing is mounted saves data that no other node has; \
             start the node with mount.immutable: auto, as root or as the directory's owner",
        ),
    }
}
