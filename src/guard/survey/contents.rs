//! Judges by its files whether a directory that an application can write has data that a failover would leave behind.
//!
//! A [`Survey`] is one search of the machine's directories for the data of one application. It knows the application's
//! `processes`, when the oldest of them `started`, its users and groups (`identity`), and the `homes` of those users
//! that are no system users. Its `derived_places` are the directories that are replicated because a systemd unit's
//! settings name them, such as `StateDirectory`.
//!
//! The survey calls [`Survey::classify`] for each writable directory, and collects the verdicts in [`Undecided`], the
//! paths that the user has neither replicated nor declared local. The first row that applies decides:
//!
//! | The directory | [`Verdict`] |
//! |---|---|
//! | contains a derived place | `ContainsPlace`, with its own files (if it is hidden in a home, only the changed ones) |
//! | is in `/etc`, or is hidden in a home | `Data` if the application has changed a file since its start, or else `Foreign` |
//! | has no file | `Empty` |
//! | has backups, or only the installed program | `Unneeded` |
//! | has other files | `Data` |
//!
//! Only *candidate files* count as files. Those are regular files, apart from logs, PID files and the paths for which
//! `needs_decision` is false: temporary ones, and those that the survey skips, such as replicated and `--local` paths.

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use super::{Survey, Undecided, entries};
use crate::gaps::is_database;
use crate::places::is_runtime_file;

/// The bit of a file's mode that lets all users write.
const OTHERS_WRITE: u32 = 0o002;

/// Other units of a package keep copies of the data here, under the same user, as PostgreSQL's `pg_dump@.service` does.
const BACKUPS: &str = "/var/backups";

/// What is written to a program's directory within this time of its creation is taken for a part of the program.
const INSTALLATION_TIME: Duration = Duration::from_mins(10);

/// What a writable directory holds.
pub(super) enum Verdict {
    /// A derived place is below it. The directory is not offered as a whole, because the answer `--local` would cover
    /// that place too. So only these files right in it are data, and each subdirectory needs a verdict of its own.
    ContainsPlace {
        data_files: Vec<PathBuf>,
    },
    /// Settings, or the files of other programs.
    Foreign,
    Empty,
    /// Nothing that a failover needs.
    Unneeded,
    Data,
}

impl Undecided {
    /// Files a directory under its verdict.
    pub(super) fn add(&mut self, directory: &Path, verdict: Verdict) {
        let set = match verdict {
            Verdict::ContainsPlace { data_files } => return self.with_data.extend(data_files),
            Verdict::Foreign => return,
            Verdict::Empty => &mut self.empty,
            Verdict::Unneeded => &mut self.unneeded,
            Verdict::Data => &mut self.with_data,
        };
        set.insert(directory.to_owned());
    }
}

fn is_changed_after(metadata: &Metadata, time: SystemTime) -> bool {
    metadata.modified().is_ok_and(|changed| changed > time)
}

impl Survey<'_> {
    /// Applies the table at the top of this file.
    pub(super) fn classify(&self, directory: &Path, metadata: &Metadata) -> Verdict {
        // For example `~/.config` or `~/.local/share/app`.
        let is_hidden_in_home = self.homes.iter().any(|home| {
            directory.strip_prefix(home).is_ok_and(|it| it.to_string_lossy().starts_with('.'))
        });
        if self.derived_places.iter().any(|place| place.starts_with(directory)) {
            let counts = |_: &Path, file: &Metadata| !is_hidden_in_home || self.has_changed(file);
            Verdict::ContainsPlace { data_files: self.candidate_files_in(directory, &counts) }
        } else if directory.starts_with("/etc") || is_hidden_in_home {
            let has_changed_file =
                self.has_candidate_file(directory, &|_, file| self.has_changed(file));
            if has_changed_file { Verdict::Data } else { Verdict::Foreign }
        } else if !self.is_nonempty(directory, metadata) {
            Verdict::Empty
        } else if directory.starts_with(BACKUPS) || self.is_installation(directory, metadata) {
            Verdict::Unneeded
        } else {
            Verdict::Data
        }
    }

    /// Whether the application owns a file, and that has changed since the application's start.
    fn has_changed(&self, file: &Metadata) -> bool {
        self.identity.owns(file) && is_changed_after(file, self.started)
    }

    /// Whether a home is the working directory of a process, and has a visible file of the application that has changed
    /// since the start.
    pub(super) fn keeps_files_in_home(&self, home: &Path) -> bool {
        let is_visible_and_changed = |file: &Path, metadata: &Metadata| {
            let is_hidden =
                file.file_name().is_some_and(|it| it.as_encoded_bytes().starts_with(b"."));
            !is_hidden && self.has_changed(metadata)
        };
        self.processes.iter().any(|process| process.working_directory == home)
            && !self.candidate_files_in(home, &is_visible_and_changed).is_empty()
    }

    /// Whether a directory has a file at any depth.
    ///
    /// Other programs may have files in a directory that all users can write, and that the application does not own. So
    /// only the application's own files count there. If the application runs only as root, all files count even there,
    /// because the owner root does not show which program has made a file.
    pub(super) fn is_nonempty(&self, directory: &Path, metadata: &Metadata) -> bool {
        let is_public = metadata.mode() & OTHERS_WRITE != 0
            && !self.identity.owns(metadata)
            && !self.identity.non_root_uids.is_empty();
        self.has_candidate_file(directory, &|_, file| !is_public || self.identity.owns(file))
    }

    /// Whether a directory has the application's program, no database, and nothing that was written after the
    /// installation.
    fn is_installation(&self, directory: &Path, metadata: &Metadata) -> bool {
        let mut programs =
            self.processes.iter().flat_map(|it| it.script.iter().chain([&it.program]));
        let Ok(created) = metadata.created() else { return false };
        // The installation is taken to have ended when the application started, or `INSTALLATION_TIME` after the
        // directory was created, whichever came first.
        let installed = self.started.min(created + INSTALLATION_TIME);
        programs.any(|program| program.starts_with(directory))
            && !self.has_candidate_file(directory, &|path, file| {
                is_changed_after(file, installed) || is_database(path)
            })
    }

    /// Whether this is a regular file that needs a decision, is no log or PID file, and passes `filter`.
    fn is_candidate_file(&self, file: &Path, filter: &dyn Fn(&Path, &Metadata) -> bool) -> bool {
        self.needs_decision(file)
            && !is_runtime_file(file)
            && file
                .symlink_metadata()
                .is_ok_and(|metadata| metadata.is_file() && filter(file, &metadata))
    }

    /// The files right in a directory that pass `filter`.
    pub(super) fn candidate_files_in(
        &self,
        directory: &Path,
        filter: &dyn Fn(&Path, &Metadata) -> bool,
    ) -> Vec<PathBuf> {
        let paths = entries(directory).map(|(path, _)| path);
        paths.filter(|path| self.is_candidate_file(path, filter)).collect()
    }

    /// Whether there is a [candidate file](Self::is_candidate_file) at any depth. `__pycache__` is left out, because Python
    /// compiles its modules again where they are missing (PEP 3147).
    fn has_candidate_file(
        &self,
        directory: &Path,
        filter: &dyn Fn(&Path, &Metadata) -> bool,
    ) -> bool {
        entries(directory).any(|(path, kind)| {
            if kind.is_dir() {
                self.needs_decision(&path)
                    && !path.ends_with("__pycache__")
                    && self.has_candidate_file(&path, filter)
            } else {
                self.is_candidate_file(&path, filter)
            }
        })
    }
}
