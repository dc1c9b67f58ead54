//! Compares the Debian packages and the configuration files of a service between the machines.
//!
//! Only a service's data is replicated. Each machine has its own packages and its own files in `/etc`, and
//! `litefs-py app add` has [`Observed`] which ones matter. The machine that runs the service records its versions and
//! hashes in the application's replicated directory, and the others compare theirs with that. A machine with an older
//! package, or without a configuration file, does not take over. All functions here block the calling thread.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::error::GuardError;
use crate::observation::{Observed, list};
use crate::tool;
use crate::tree::{join, walk};
use litefs_py_base::{durable, hex};

/// This file in the application's directory has the [`Software`] that ran last. A restore from the backup brings its old
/// content back together with the data, so that the packages of that time may start again.
pub const RECORD_FILE: &str = "software.json";

/// A larger file is data, and not settings.
const SETTINGS_BYTES_MAX: u64 = 1 << 20;

/// The most bytes of file names in the message about missing files. The whole message has to fit into a report to the
/// cluster's leader, together with its advice.
const NAMES_BYTES_MAX: usize = 110;

/// What editors and dpkg leave beside a file.
const LEFTOVER_ENDINGS: [&str; 9] =
    ["~", ".swp", ".bak", ".orig", ".old", "-old", "-dist", "-new", "-bak"];

/// The packages and the configuration files that one machine has for a service.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Software {
    /// The version of each package, without Debian's revision, which changes no format of the data.
    packages: BTreeMap<String, String>,
    /// The hash of each configuration file.
    settings: BTreeMap<PathBuf, String>,
}

/// The Debian packages that have these files. There are none on other distributions.
pub fn packages_of(files: &[PathBuf]) -> BTreeSet<String> {
    // On a merged /usr, dpkg may know /usr/sbin/nginx only as /sbin/nginx. So both spellings are looked up.
    let without_usr =
        files.iter().filter_map(|file| Some(Path::new("/").join(file.strip_prefix("/usr").ok()?)));
    let mut search = tool::command("dpkg-query");
    // The query fails if one of the files belongs to no package, but still prints the others.
    let printed = search.args(["--search", "--"]).args(files).args(without_usr).output();
    let printed = printed.map_or_default(|output| output.stdout);
    // A line is `package[:architecture]: /path`. A name with a space is that of a diversion, or a list of several packages.
    let package = |line: &str| Some(line.split_once(": /")?.0.split(':').next()?.to_owned());
    String::from_utf8_lossy(&printed)
        .lines()
        .filter_map(package)
        .filter(|name| !name.contains(' '))
        .collect()
}

/// The upstream version of each of these packages that is installed.
fn versions(packages: &BTreeSet<String>) -> BTreeMap<String, String> {
    if packages.is_empty() {
        return BTreeMap::new();
    }
    let mut query = tool::command("dpkg-query");
    query.args(["--show", "--showformat=${Package} ${Version}\\n", "--"]).args(packages);
    let printed = query.output().map_or_default(|output| output.stdout);
    let upstream = |line: &str| {
        let (package, version) = line.split_once(' ').filter(|(_, version)| !version.is_empty())?;
        // Debian's revision follows the last hyphen, as in `1.22.1-9`.
        Some((package.to_owned(), version.rsplit_once('-').map_or(version, |it| it.0).to_owned()))
    };
    String::from_utf8_lossy(&printed).lines().filter_map(upstream).collect()
}

/// Compares two versions as dpkg does.
fn is_older(version: &str, than: &str) -> bool {
    let compare = ["--compare-versions", "--", version, "lt", than];
    version != than && tool::output(tool::command("dpkg").args(compare)).is_ok()
}

/// The configuration files at and below these paths, except those below `ignored`, large files and the leftovers of
/// editors.
pub fn settings_files(roots: &BTreeSet<PathBuf>, ignored: &[PathBuf]) -> BTreeSet<PathBuf> {
    let paths_below = |root: &PathBuf| {
        let entries = walk(root).unwrap_or_default().into_iter();
        entries.map(|(relative, _)| join(root, &relative)).collect::<Vec<_>>()
    };
    let is_setting = |path: &PathBuf| {
        path.metadata()
            .is_ok_and(|metadata| metadata.is_file() && metadata.len() <= SETTINGS_BYTES_MAX)
            && !LEFTOVER_ENDINGS.iter().any(|ending| path.to_string_lossy().ends_with(ending))
            && !ignored.iter().any(|top| path.starts_with(top))
            // The record is JSON, which cannot store a path that is not UTF-8.
            && path.to_str().is_some()
    };
    roots.iter().flat_map(paths_below).filter(is_setting).collect()
}

/// A message that names the missing configuration `files`. If the first file is inside one of the directories `roots`, it
/// suggests replicating that directory. Returns `None` if no file is missing.
fn describe_lacking(files: &[&PathBuf], roots: &BTreeSet<PathBuf>) -> Option<String> {
    let first = files.first()?;
    let names = |count: usize| list(files[..count].iter().map(|file| file.display()));
    // Name as many files as fit, but at least one.
    let count = (2..=files.len())
        .take_while(|count| names(*count).len() <= NAMES_BYTES_MAX)
        .last()
        .unwrap_or(1);
    let more = if count < files.len() {
        format!(" and {} more", files.len() - count)
    } else {
        String::new()
    };
    let directory = roots.iter().find(|root| first.starts_with(root) && root != first);
    let replicate = directory.map_or_default(|it| format!("--replicate {} or ", it.display()));
    Some(format!(
        "it lacks the settings in {}{more}; copy them, or give litefs-py app update {replicate}--local",
        names(count)
    ))
}

impl Software {
    /// Reads what this machine has. `ignored` has the paths that are replicated, or that the user has left to each
    /// machine.
    pub fn read_machine(observed: &Observed, ignored: &[PathBuf]) -> Self {
        let hashed = |path: PathBuf| {
            let hash = hex(&Sha256::digest(fs::read(&path).ok()?));
            Some((path, hash))
        };
        let files = settings_files(&observed.settings_roots, ignored);
        Self {
            packages: versions(&observed.packages),
            settings: files.into_iter().filter_map(hashed).collect(),
        }
    }

    /// Reads what has last run on the application's directory `data`. A record that is missing or damaged is empty.
    pub fn load(data: &Path) -> Self {
        serde_json::from_slice(&fs::read(data.join(RECORD_FILE)).unwrap_or_default())
            .unwrap_or_default()
    }

    /// Stores this as what has last run on the application's directory `data`.
    pub fn save(&self, data: &Path) -> io::Result<()> {
        if *self == Self::load(data) {
            return Ok(());
        }
        durable::write(&data.join(RECORD_FILE), &serde_json::to_vec_pretty(self)?)
    }

    /// Fails if a package is older than in `last`, the software that ran last, because an older version may damage data
    /// that a newer one has migrated. The application's directory `data` is only named in the message.
    pub fn check_versions(&self, last: &Self, data: &Path) -> Result<(), GuardError> {
        for (package, own) in &self.packages {
            if let Some(newer) = last.packages.get(package).filter(|newer| is_older(own, newer)) {
                return Err(GuardError::Obstacle(format!(
                    "its {package} {own} is older than {newer}, which has run; upgrade it, or remove {} to go back",
                    data.join(RECORD_FILE).display()
                )));
            }
        }
        Ok(())
    }

    /// Fails if this machine lacks a configuration file that `app add` has observed, and that the machine which ran the
    /// service last still had (`last`). Otherwise it returns a note for the user if any of the files differ from those.
    pub fn check_settings(
        &self,
        last: &Self,
        observed: &Observed,
    ) -> Result<Option<String>, GuardError> {
        let is_lacking = |path: &&PathBuf| {
            observed.settings_files.contains(*path) && !self.settings.contains_key(*path)
        };
        let lacking: Vec<_> = last.settings.keys().filter(is_lacking).collect();
        if let Some(why) = describe_lacking(&lacking, &observed.settings_roots) {
            return Err(GuardError::Obstacle(why));
        }
        let different =
            last.settings.iter().filter(|(path, hash)| self.settings.get(*path) != Some(hash));
        let names = list(different.map(|(path, _)| path.display()));
        Ok((!names.is_empty())
            .then(|| format!("these settings differ from those that ran last: {names}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_missing_settings_are_counted_and_their_replication_is_proposed() {
        let roots = ["/etc/default/synapse", "/etc/synapse"].map(PathBuf::from).into();
        let describe = |files: &[PathBuf]| describe_lacking(&Vec::from_iter(files), &roots);
        let files: Vec<_> =
            (1..=9).map(|number| format!("/etc/synapse/{number}.yaml").into()).collect();
        assert_eq!(
            describe(&files[..2]).unwrap(),
            "it lacks the settings in /etc/synapse/1.yaml, /etc/synapse/2.yaml; copy them, \
             or give litefs-py app update --replicate /etc/synapse or --local"
        );
        assert!(describe(&files).unwrap().contains("/5.yaml and 4 more; copy"));
        assert!(!describe(&["/etc/default/synapse".into()]).unwrap().contains("--replicate"));
        assert_eq!(describe(&[]), None);
    }
}
