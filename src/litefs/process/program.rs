//! Finds the LiteFS program, which has to have our patch.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Why LiteFS cannot be run.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProgramError {
    #[error(
        "there is no LiteFS at {0}; set litefs.binary, or put `litefs` beside this program or on PATH"
    )]
    Missing(String),
    #[error("{program} cannot be run: {why}")]
    Broken { program: String, why: String },
    #[error(
        "{program} ({found}) lacks the patch that keeps other users out of the databases; use the LiteFS that comes \
         with this release of litefs-py, which python/litefs-py/build_litefs.py builds"
    )]
    Unpatched { program: String, found: String },
}

/// Where the Debian package has LiteFS, relative to this program's directory.
const PACKAGED: &str = "../lib/litefs-py/litefs";

/// The line that `python/litefs-py/litefs.patch` adds to the output of `litefs version`.
const PATCH: &str = "with revision 1 of the patch of litefs-py";

/// Returns the program and its version. It is the configured one, or the first one with the patch beside this program, on
/// PATH or in the package.
pub fn find(set: Option<&Path>) -> Result<(PathBuf, String), ProgramError> {
    let relative = |path| std::env::current_exe().ok().map(|me| me.with_file_name(path));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).map(|directory| directory.join("litefs"));
    let places: Vec<PathBuf> = match set {
        Some(path) => vec![path.to_owned()],
        None => relative("litefs").into_iter().chain(on_path).chain(relative(PACKAGED)).collect(),
    };
    let mut failure = ProgramError::Missing(set.unwrap_or("litefs".as_ref()).display().to_string());
    for place in places.iter().filter(|place| place.is_file()).flat_map(std::path::absolute) {
        match version(&place) {
            Ok(version) => return Ok((place, version)),
            Err(error) => failure = error,
        }
    }
    Err(failure)
}

/// Runs `litefs version`, and returns its first line.
fn version(program: &Path) -> Result<String, ProgramError> {
    let broken = |why: String| ProgramError::Broken { program: program.display().to_string(), why };
    let ran = Command::new(program).arg("version").stdin(Stdio::null()).output();
    let ran = ran.map_err(|error| broken(error.to_string()))?;
    if !ran.status.success() {
        return Err(broken(ran.status.to_string()));
    }
    let output = String::from_utf8_lossy(&ran.stdout);
    let found = output.lines().next().unwrap_or_default().to_owned();
    if output.lines().any(|line| line == PATCH) {
        return Ok(found);
    }
    Err(ProgramError::Unpatched { program: program.display().to_string(), found })
}
