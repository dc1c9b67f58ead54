//! Preserves the files that a container has written outside its volumes, before that container is replaced.
//!
//! `app add` puts a running Compose project under the cluster's control, for which Compose has to create its containers
//! anew. That discards their writable layers. So each such container is copied first, for two purposes:
//! [`KeptContainer::extract`] reads the directories that the user wants replicated, and [`KeptContainer::put_back`]
//! restores the files if the addition is undone. All functions block.
//!
//! Renaming the container would not do. Compose removes every container that has the labels of a service, and labels
//! cannot be changed. So the original is committed to an image, of which a stopped container without those labels is
//! made.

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

/// Runs `writer | reader`, and fails if either does.
fn pipe(writer: &mut Command, reader: &mut Command) -> io::Result<()> {
    let mut writer_process = writer.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
    let pipe = writer_process.stdout.take().map_or_else(Stdio::null, Stdio::from);
    let reader_result = tool::output(reader.stdin(pipe));
    // The `Command` still holds the reading end of the pipe. Close it, or the writer could block on a full pipe for
    // ever.
    reader.stdin(Stdio::null());
    let writer_result = tool::check_output(writer, writer_process.wait_with_output());
    reader_result.and(writer_result).map(drop)
}

/// A `tar` command that works in `directory`, with the archive on its standard input or output.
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
        // Remove the copy that an earlier attempt may have left. This fails if there is none.
        let _ = docker(&["rm", "--volumes", &name]);
        docker(&[
            "commit",
            "--change=LABEL com.docker.compose.project=\"\"",
            &container.id,
            &image,
        ])?;
        // The new container would inherit the labels through the image. `--label=KEY=` overrides each with an empty
        // value.
        let empty_labels =
            container.config.labels.iter().flatten().map(|(key, _)| format!("--label={key}="));
        // The container is never started, but `docker create` needs some entry point, here the program `true`.
        let mut create = tool::command("docker");
        create.args([
            "create",
            "--pull=never",
            "--network=none",
            "--entrypoint=true",
            "--name",
            &name,
        ]);
        tool::output(create.args(empty_labels).arg(image))?;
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

    /// Copies `files` into the container that now has the original's name, which the caller has just created again.
    pub fn put_back(&self, scratch: &Path) -> io::Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }
        // List the files without the leading slash, and with the directories above them, so that those get their owners
        // back.
        let paths = self
            .files
            .iter()
            .flat_map(|file| file.ancestors())
            .filter_map(|path| path.strip_prefix("/").ok());
        let paths: std::collections::BTreeSet<_> =
            paths.filter(|path| *path != Path::new("")).collect();
        with_scratch(scratch, || {
            // Unpack the copy's whole file system.
            pipe(
                tool::command("docker").args(["export", &self.name]),
                &mut tar("--extract", scratch),
            )?;
            // Pack the listed paths that exist there, and unpack them in the new container. tar reads their names from
            // an unlinked temporary file.
            let mut names = nameless_file(scratch).map_err(io::Error::other)?;
            for path in paths.iter().filter(|path| fs::symlink_metadata(scratch.join(path)).is_ok())
            {
                names.write_all(&[path.as_os_str().as_encoded_bytes(), b"\0"].concat())?;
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
