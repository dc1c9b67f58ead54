//! Chooses the files of a Compose project that are stored for all machines, and packs them into a tar archive.
//!
//! The files that containers mount but only read, such as `nginx.conf`, are called *frozen*: an edit reaches the
//! containers only with `app update`. Others, such as `compose.yaml` and the build contexts, are stored so that any
//! machine can make updates. Directories with data, the *places*, are left out, because they are replicated instead.
//!
//! [`ProjectFiles::choose`] classifies the paths, and [`ProjectFiles::write_archive`] packs them into the [`Store`], the
//! directory on the replicated mount that has the application's definitions.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use crate::definition::Store;
use litefs_py_base::report::size;
use litefs_py_guard::compose::{Invocation, Layout, Model, override_link, reader};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::places::Choices;
use litefs_py_guard::tool;
use litefs_py_guard::tree::TreeSize;
use litefs_py_guard::usual_paths::ASIDE_SUFFIX;

/// The limit for the total size of the frozen files.
const FROZEN_BYTES_MAX: u64 = 256 << 20;

/// The limit for the total size of the build contexts.
const BUILD_CONTEXT_BYTES_MAX: u64 = 64 << 20;

/// A file at the top of the project that no container reads is stored only up to this size.
const TOP_FILE_BYTES_MAX: u64 = 1 << 20;

/// The size of an entry's header in a tar archive.
const TAR_HEADER_BYTES: u64 = 512;

/// The paths of a project, classified by what becomes of them. They are relative to its directory, unless noted.
pub(super) struct ProjectFiles {
    /// The paths that go into the archive.
    archived: BTreeSet<PathBuf>,
    /// The subset of `archived` that the containers mount.
    pub frozen: BTreeSet<PathBuf>,
    /// The paths with replicated data, which the archive leaves out.
    replicated: BTreeSet<PathBuf>,
    /// The absolute paths that containers mount, but that are neither frozen nor replicated. Each machine has its own.
    pub machine_local: Vec<PathBuf>,
    /// Remarks for the user.
    pub notes: Vec<String>,
}

impl ProjectFiles {
    /// Classifies the paths of the project that Compose has resolved to `model`. `layout.local` are its mounts that are
    /// not replicated, and `choices` has the user's `--local`. Fails if the frozen files are too large.
    pub fn choose(model: &Model, layout: &Layout, choices: &Choices) -> Result<Self, GuardError> {
        let directory = model.directory();
        let relative = |path: &Path| Some(path.strip_prefix(directory).ok()?.to_owned());
        // Take what the containers mount from the project's directory without replication: volumes, secrets and configs.
        // It is frozen, unless the user has given it to `--local`, or it is a socket, a device or the like.
        let unreplicated = layout
            .local
            .iter()
            .cloned()
            .chain(model.config.files())
            .filter(|path| path.starts_with(directory));
        let is_special = |path: &Path| {
            path.metadata().is_ok_and(|metadata| !metadata.is_file() && !metadata.is_dir())
        };
        let (machine_local, frozen): (Vec<_>, Vec<_>) =
            unreplicated.partition(|path| choices.is_local(path) || is_special(path));
        let replicated = layout
            .places()
            .iter()
            .filter_map(|place| relative(place.usual_path.as_ref()?))
            .collect();
        let mut files = Self {
            archived: BTreeSet::new(),
            frozen: frozen
                .iter()
                .filter(|path| path.exists())
                .filter_map(|path| relative(path))
                .collect(),
            replicated,
            machine_local,
            notes: Vec::new(),
        };
        files.check_frozen_size(directory)?;
        files.choose_archived(model, choices);
        Ok(files)
    }

    /// Fails if the frozen files are too large to be stored. The error names the largest path.
    fn check_frozen_size(&self, directory: &Path) -> Result<(), GuardError> {
        let sizes: Vec<_> = self
            .frozen
            .iter()
            .map(|relative| {
                (TreeSize::at(&directory.join(relative)).bytes, directory.join(relative))
            })
            .collect();
        if let Some((_, largest)) = sizes.iter().max()
            && sizes.iter().map(|(bytes, _)| bytes).sum::<u64>() > FROZEN_BYTES_MAX
        {
            return Err(GuardError::Input(format!(
                "the project's read-only files have more than {}; give --replicate {1} or --local {1}",
                size(FROZEN_BYTES_MAX),
                largest.display()
            )));
        }
        Ok(())
    }

    /// Fills `archived`: the frozen paths, the small files at the top of the project, all that Compose reads, and the
    /// build contexts that fit.
    fn choose_archived(&mut self, model: &Model, choices: &Choices) {
        let directory = model.directory();
        let link = guard_link(model);
        let is_skipped = |path: &Path| {
            choices.is_local(path)
                || self.replicated.iter().any(|relative| directory.join(relative) == path)
                || path.ends_with(".git")
                || Some(path) == link.as_deref()
                // The old data that were renamed when the application was added.
                || path
                    .file_name()
                    .is_some_and(|name| name.to_string_lossy().contains(ASIDE_SUFFIX))
        };

        let mut files = small_top_files(directory, &is_skipped);
        files.extend(compose_inputs(&model.invocation));

        // The build contexts, each as a whole or not at all. One that is not an absolute path is a URL.
        let mut room_bytes = BUILD_CONTEXT_BYTES_MAX;
        for (name, service) in &model.config.services {
            let context = service.build.as_ref().map(|build| build.context.path());
            let Some(context) = context.filter(|context| context.is_absolute()) else { continue };
            let mut sources = Vec::new();
            if context.starts_with(directory)
                && list_sources(&context, &is_skipped, &mut room_bytes, &mut sources)
            {
                files.append(&mut sources);
            } else {
                self.notes.push(format!("the sources of {name} are too large or outside the project, so only this machine can build it"));
            }
        }

        // Only files inside the project's directory can be stored. Those below a frozen path are covered by that path.
        let outside =
            files.iter().filter(|path| !path.starts_with(directory)).collect::<BTreeSet<_>>();
        self.notes.extend(outside.iter().map(|path| {
            format!(
                "{} is outside the project, so an update needs it on its machine",
                path.display()
            )
        }));
        let inside = files
            .iter()
            .filter(|path| path.exists())
            .filter_map(|path| Some(path.strip_prefix(directory).ok()?.to_owned()));
        self.archived = inside
            .filter(|path| !self.frozen.iter().any(|frozen| path.starts_with(frozen)))
            .chain(self.frozen.clone())
            .collect();
    }

    /// Writes the tar archive to the store, and returns its id.
    pub fn write_archive(&self, model: &Model, store: &Store) -> Result<String, GuardError> {
        let mut tar = tool::command("tar");
        tar.args([
            "--create",
            "--file=-",
            "--dereference",
            "--hard-dereference",
            "--numeric-owner",
            "--sort=name",
            "--directory",
        ]);
        tar.arg(model.directory()).args(["--anchored", "--no-wildcards"]);
        // A stored directory may contain replicated data, or the link to the supervisor's override file. If the whole
        // project is replicated, its relative path is empty. That would exclude everything, and so is skipped.
        let link = guard_link(model);
        let link_name = link.iter().filter_map(|link| Some(Path::new(link.file_name()?)));
        let excluded = self.replicated.iter().map(PathBuf::as_path).chain(link_name);
        tar.args(
            excluded
                .filter(|path| *path != Path::new(""))
                .map(|path| format!("--exclude=./{}", path.display())),
        );
        // tar reads the names from its standard input, each ended by a NUL byte.
        let mut names = Vec::new();
        for file in &self.archived {
            names.extend(
                Path::new(".").join(file).as_os_str().as_encoded_bytes().iter().chain(&[0]),
            );
        }
        tar.args(["--null", "--files-from=-"]);
        let (reader, mut writer) = io::pipe().map_err(GuardError::system("pack the project"))?;
        tar.stdin(reader);
        // A thread writes the names, because tar blocks until its output is read. If tar ends early, its own error says
        // why.
        std::thread::spawn(move || writer.write_all(&names));
        store_output(store, tar)
    }
}

/// The small files at the top of the project. Of the symbolic links, only `.env` is followed.
fn small_top_files(directory: &Path, is_skipped: &dyn Fn(&Path) -> bool) -> Vec<PathBuf> {
    let is_small_file = |path: &PathBuf| {
        (!path.is_symlink() || path.ends_with(".env"))
            && path
                .metadata()
                .is_ok_and(|metadata| metadata.is_file() && metadata.len() <= TOP_FILE_BYTES_MAX)
    };
    let top = fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    top.filter(|path| !is_skipped(path)).filter(is_small_file).collect()
}

/// The files that Compose is given, and those to which they refer, as with `include` and `extends`.
fn compose_inputs(invocation: &Invocation) -> Vec<PathBuf> {
    let mut files: Vec<_> = invocation.files.iter().chain(&invocation.env_files).cloned().collect();
    if let Ok(parsed) = reader::read(invocation) {
        files.extend(parsed.files);
    }
    files
}

/// The path of the symbolic link, such as `compose.override.yaml`, that the guard (the application's supervisor) puts
/// beside the user's Compose file. It is no part of the user's project.
fn guard_link(model: &Model) -> Option<PathBuf> {
    model.invocation.files.first().and_then(|file| override_link(file))
}

/// Adds the files of a build context to `sources`, and subtracts their sizes from `room_bytes`. Returns whether all of
/// them fit, and stops at the first that does not. What cannot be read is skipped.
fn list_sources(
    directory: &Path,
    is_skipped: &dyn Fn(&Path) -> bool,
    room_bytes: &mut u64,
    sources: &mut Vec<PathBuf>,
) -> bool {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| !is_skipped(&entry.path())) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            if !list_sources(&entry.path(), is_skipped, room_bytes, sources) {
                return false;
            }
        } else if let Some(file) = entry.path().metadata().ok().filter(fs::Metadata::is_file) {
            sources.push(entry.path());
            let Some(left) = room_bytes.checked_sub(file.len() + TAR_HEADER_BYTES) else {
                return false;
            };
            *room_bytes = left;
        }
    }
    true
}

/// Runs a command, writes its output to the store, and returns the id of that file.
fn store_output(store: &Store, mut command: Command) -> Result<String, GuardError> {
    let cannot_pack = GuardError::system("pack the project");
    let mut child =
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().map_err(&cannot_pack)?;
    let mut output: Box<dyn Read> =
        child.stdout.take().map_or(Box::new(io::empty()), |output| Box::new(output));
    let stored = store.put(&mut output);
    // Close the pipe first, so that the command cannot block on it after `put` has failed.
    drop(output);
    let ended = tool::check_output(&command, child.wait_with_output());
    let id = stored?;
    ended.map_err(cannot_pack)?;
    Ok(id)
}
