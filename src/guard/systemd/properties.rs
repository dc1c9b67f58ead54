//! The properties of a unit, as `systemctl show` prints them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::usual_paths::PRIVATE_STATE;

/// Some properties of a unit (`org.freedesktop.systemd1(5)`).
pub struct Properties(pub(super) BTreeMap<String, String>);

impl Properties {
    /// It is empty if the unit has no such property.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(super) fn state_directories(&self) -> Vec<PathBuf> {
        let base = if self.get("DynamicUser") == "yes" { PRIVATE_STATE } else { "/var/lib" };
        words(self.get("StateDirectory"))
            .iter()
            .map(|one| Path::new(base).join(path_in(one)))
            .collect()
    }

    pub(super) fn working_directory(&self) -> &Path {
        path_in(self.get("WorkingDirectory"))
    }
}

/// Splits a list as `systemctl show` prints it. It quotes a word that has spaces.
pub fn words(list: &str) -> Vec<String> {
    let mut all = vec![String::new()];
    let mut is_quoted = false;
    let mut rest = list.chars();
    while let Some(next) = rest.next() {
        match next {
            '"' => is_quoted = !is_quoted,
            ' ' if !is_quoted => all.push(String::new()),
            other => all.last_mut().into_iter().for_each(|word| {
                word.extend(if other == '\\' { rest.next() } else { Some(other) });
            }),
        }
    }
    all.retain(|word| !word.is_empty());
    all
}

/// The first path of an entry such as `-/srv/a:/a:rbind`.
pub(super) fn path_in(entry: &str) -> &Path {
    entry.trim_start_matches(['-', '+', '!']).split(':').next().unwrap_or_default().as_ref()
}
