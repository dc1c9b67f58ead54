//! Checks the mount point.

use std::path::Path;

use crate::dev::machine_of;
use litefs_py_base::report::doctor::Check;
use litefs_py_config::{Config, EngineKind, Immutable};
use litefs_py_node::{BareRecord, Protection, aside_of, is_fuse_mounted};
use litefs_py_store::bare;

const NAME: &str = "mount point";

pub fn inspect(config: &Config, runs: bool) -> Check {
    let path = &config.mount.path;
    let record = BareRecord::read(&config.data_dir, path);
    if !is_fuse_mounted(path) {
        return unmounted(config, record.as_ref());
    }
    match record {
        _ if !runs => Check::warning(
            NAME,
            format!("{} is mounted, and no node answers", path.display()),
            "a node that was killed leaves its mount; the next start clears it",
        ),
        Some(BareRecord { hidden: Some(found), .. }) => hides(path, &found),
        Some(record) => protected(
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

/// Warns for as long as files that were set aside are there.
pub fn set_aside(config: &Config) -> Option<Check> {
    let aside = aside_of(&config.mount.path);
    aside.is_dir().then(|| {
        Check::warning(
            "stray files",
            format!("{} has files that were written while nothing was mounted", aside.display()),
            "they are not replicated; copy what you need into the mount, and remove that directory",
        )
    })
}

fn unmounted(config: &Config, record: Option<&BareRecord>) -> Check {
    let path = &config.mount.path;
    let bare = match bare::look(path) {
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
    if !bare.rest.is_empty() {
        let found = format!("{} holds {}", path.display(), bare.rest.join(", "));
        let advice = "correct mount.path, or move it away: it would be hidden, and a database in it is not \
                      replicated (if the directory is immutable: chattr -i first)";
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
    if let Some(file) = bare.nothing.first() {
        return Check::warning(
            NAME,
            format!("a program has opened {}, which holds nothing", file.display()),
            "the node removes it when it starts; let the program start after the node",
        );
    }
    match (Protection::of(path), record) {
        (Protection::Covered, Some(BareRecord { hidden: Some(found), .. })) => hides(path, found),
        (Protection::None, None) if config.mount.immutable == Immutable::Auto => Check::warning(
            NAME,
            format!("{} is empty, and not protected yet", path.display()),
            "the node protects it when it starts; start no application before that",
        ),
        (protection, _) => {
            protected(config, &format!("{} is empty, and", path.display()), protection)
        }
    }
}

fn hides(path: &Path, found: &str) -> Check {
    Check::warning(
        NAME,
        format!("the mount on {} hides {found}", path.display()),
        "it is not replicated; stop the node, and move it away (after chattr -i or umount of the directory)",
    )
}

fn protected(config: &Config, subject: &str, protection: Protection) -> Check {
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
