//! Checks the mount point.

use std::path::Path;

use rustix::fs::{IFlags, Mode, OFlags};
use rustix::process::geteuid;

use super::super::dev::mounts::at_or_below;
use crate::core::config::{Config, Immutable};
use crate::core::report::doctor::Check;
use crate::store::bare;

const NAME: &str = "mount point";

pub fn inspect(config: &Config, runs: bool) -> Check {
    let path = &config.mount.path;
    if is_mounted(path) {
        return if runs {
            Check::fine(NAME, format!("{} is mounted", path.display()))
        } else {
            Check::warning(
                NAME,
                format!("{} is mounted, and no node answers", path.display()),
                "a node that was killed leaves its mount; the next start clears it",
            )
        };
    }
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
        return Check::wrong(
            NAME,
            format!("{} holds {}", path.display(), bare.rest.join(", ")),
            "move it away: it would be hidden, and a database in it is not replicated \
             (if the directory is immutable: chattr -i first)",
        );
    }
    if let Some(file) = bare.nothing.first() {
        return Check::warning(
            NAME,
            format!("a program has opened {}, which holds nothing", file.display()),
            "the node removes it when it starts; let the program start after the node",
        );
    }
    match immutable(path) {
        Some(true) => Check::fine(NAME, format!("{} is empty, and immutable", path.display())),
        // The node makes it immutable when it starts.
        _ if config.mount.immutable == Immutable::Auto && geteuid().is_root() => {
            Check::fine(NAME, format!("{} is empty", path.display()))
        }
        _ => Check::warning(
            NAME,
            format!("{} is empty, and programs may write into it", path.display()),
            "a program that runs while nothing is mounted makes a database that no other node has: \
             chattr +i (mount.immutable does that if the node runs as root)",
        ),
    }
}

fn is_mounted(path: &Path) -> bool {
    at_or_below(path).is_ok_and(|points| points.iter().any(|point| point == path))
}

fn immutable(path: &Path) -> Option<bool> {
    let folder = rustix::fs::open(path, OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()).ok()?;
    Some(rustix::fs::ioctl_getflags(folder).ok()?.contains(IFlags::IMMUTABLE))
}
