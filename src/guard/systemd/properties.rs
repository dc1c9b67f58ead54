//! Parses the properties of a unit, as `systemctl show` prints them.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use crate::usual_paths::PRIVATE_STATE;

/// Some properties of a unit, as `systemctl show` prints them (`org.freedesktop.systemd1(5)`).
pub struct Properties(pub(super) BTreeMap<String, String>);

impl Properties {
    /// The value of a property. It is empty if the unit has no such property.
    pub fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// The absolute paths of `StateDirectory`.
    pub(super) fn state_directories(&self) -> Vec<PathBuf> {
        let base = if self.get("DynamicUser") == "yes" { PRIVATE_STATE } else { "/var/lib" };
        split_unit_list(self.get("StateDirectory"))
            .iter()
            .map(|one| Path::new(base).join(first_path_of(one)))
            .collect()
    }

    pub(super) fn working_directory(&self) -> &Path {
        first_path_of(self.get("WorkingDirectory"))
    }
}

/// Splits a list as `systemctl show` prints it, which quotes a word that has spaces. A backslash escapes the next
/// character.
pub fn split_unit_list(list: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    let mut is_quoted = false;
    let mut characters = list.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' => is_quoted = !is_quoted,
            ' ' if !is_quoted => words.push(std::mem::take(&mut word)),
            '\\' => word.extend(characters.next()),
            other => word.push(other),
        }
    }
    words.push(word);
    words.retain(|word| !word.is_empty());
    words
}

/// The first path of an entry such as `-/srv/a:/a:rbind`.
pub(super) fn first_path_of(entry: &str) -> &Path {
    entry.trim_start_matches(['-', '+', '!']).split(':').next().unwrap_or_default().as_ref()
}
