//! Preserves a container whose writable layer has files, before `app add` lets Compose replace it.
//!
//! The preserved copy is the source for directories that the user wants replicated, and for putting the files back if the
//! addition is undone. All functions block.
//!
//! Compose removes every container that has the labels of a service, and labels cannot be changed. So the original is
//! committed to an image, of which a stopped container without those labels is made.

use std::fs::{self, DirBuilder};
use std::io::{self, Seek, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use serde::{Deserialize, Serialize};

use super::store::nameless_file;
use litefs_py_guard::compose::Container;
use litefs_py_guard::tool::{self, docker};
use litefs_py_guard::tree::remove_directory;
use litefs_py_guard::usual_paths::ASIDE_SUFFIX;

/// The number of digits of a container's id that go into names, which is as many as Docker shows.
const SHORT_ID_DIGITS: usize = 12;

/// A stopped container that has the files of one of the user's original containers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct KeptContainer {
    /// The name of the copy.
    pub name: String,
    /// The name of the original container.
    pub original: String,
    /// The Compose service of the original.
    pub service: String,
    /// The files outside its volumes that are neither logs, caches nor temporary files.
    pub files: Vec<PathBuf>,
}

/// Runs `from | to`, and fails if either does.
fn pipe(from: &mut Command, to: &mut Command) -> io::Result<()> {
    let mut source = from.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let taken = tool::output(to.stdin(source.stdout.take().map_or_else(Stdio::null, Stdio::from)));
    // `to` still holds the reading end of the pipe, so the first program could block on it for ever.
    to.stdin(Stdio::null());
    let given = tool::check_output(from, source.wait_with_output());
    taken.and(given).map(drop)
}

fn tar(action: &str, directory: &Path) -> Command {
    let mut tar = tool::command("tar");
    tar.args([action, "--file=-", "--numeric-owner", "--directory"]).arg(directory);
    tar
}

/// Calls `work` with an empty private directory, which is removed afterwards.
pub(super) fn with_scratch<T>(
    scratch: &Path,
    work: impl FnOnce() -> io::Result<T>,
) -> io::Result<T> {
    remove_directory(scratch)?;
    DirBuilder::new().recursive(true).mode(0o700).create(scratch)?;
    let outcome = work();
    remove_directory(scratch).and(outcome)
}

impl KeptContainer {
    /// Makes a copy of `container`, which has to be stopped. `files` are the ones that [`Self::put_back`] restores.
    pub fn keep(container: &Container, files: Vec<PathBuf>) -> io::Result<Self> {
        let id = container.id.get(..SHORT_ID_DIGITS).unwrap_or_default();
        let name = format!("{}-{id}{ASIDE_SUFFIX}", container.name());
        let image = format!("localhost/litefs-py-original:{id}");
        // A container of this name exists only after an earlier attempt with the same original.
        let _ = docker(&["rm", "--volumes", &name]);
        docker(&[
            "commit",
            "--change=LABEL com.docker.compose.project=\"\"",
            &container.id,
            &image,
        ])?;
        let labels =
            container.config.labels.iter().flatten().map(|(key, _)| format!("--label={key}="));
        let mut create = tool::command("docker");
        create.args([
            "create",
            "--pull=never",
            "--network=none",
            "--entrypoint=true",
            "--name",
            &name,
        ]);
        tool::output(create.args(labels).arg(image))?;
        Ok(Self {
            name,
            original: container.name().to_owned(),
            service: container.service().to_owned(),
            files,
        })
    }

    /// Copies one of its directories into `scratch`, with the owners. Returns the path of the copy.
    pub fn extract(&self, directory: &Path, scratch: &Path) -> io::Result<PathBuf> {
        let source = format!("{}:{}", self.name, directory.display());
        pipe(tool::command("docker").args(["cp", &source, "-"]), &mut tar("--extract", scratch))?;
        Ok(scratch.join(directory.file_name().unwrap_or_default()))
    }

    /// Copies `files` into a new container that has the original's name.
    pub fn put_back(&self, scratch: &Path) -> io::Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }
        // The directories above the files are included, so that they get their owners back.
        let all = self
            .files
            .iter()
            .flat_map(|file| file.ancestors())
            .filter_map(|it| it.strip_prefix("/").ok());
        let all: std::collections::BTreeSet<_> = all.filter(|it| *it != Path::new("")).collect();
        with_scratch(scratch, || {
            pipe(
                tool::command("docker").args(["export", &self.name]),
                &mut tar("--extract", scratch),
            )?;
            let mut names = nameless_file(scratch).map_err(io::Error::other)?;
            for within in all.iter().filter(|it| fs::symlink_metadata(scratch.join(it)).is_ok()) {
                names.write_all(&[within.as_os_str().as_encoded_bytes(), b"\0"].concat())?;
            }
            names.rewind()?;
            let mut pack = tar("--create", scratch);
            pack.args(["--no-recursion", "--null", "--files-from=-"]).stdin(names);
            pipe(
                &mut pack,
                tool::command("docker").args(["cp", "-", &format!("{}:/", self.original)]),
            )
        })
    }
}
