//! Finds the LiteFS program and checks its version.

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
    #[error("{program} reports the version {found:?}, but only LiteFS 0.5 is supported")]
    Version { program: String, found: String },
}

/// Where the Debian package has LiteFS, relative to this program's directory.
const PACKAGED: &str = "../lib/litefs-py/litefs";

/// Finds the program: the configured path, or `litefs` beside this program, on PATH or in the package.
pub fn find(set: Option<&Path>) -> Result<PathBuf, ProgramError> {
    if let Some(path) = set {
        let missing = || ProgramError::Missing(path.display().to_string());
        return path.is_file().then(|| path.to_owned()).ok_or_else(missing);
    }
    let relative = |path| std::env::current_exe().ok().map(|me| me.with_file_name(path));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let on_path = std::env::split_paths(&path).map(|directory| directory.join("litefs"));
    let mut places = relative("litefs").into_iter().chain(on_path).chain(relative(PACKAGED));
    places.find(|place| place.is_file()).ok_or_else(|| ProgramError::Missing("litefs".into()))
}

/// Checks the output of `litefs version`. A program without a version number was built by its user,
/// and is accepted.
fn check_version(program: &Path, output: &str) -> Result<String, ProgramError> {
    let line = output.lines().next().unwrap_or_default().trim().to_owned();
    let wrong =
        || ProgramError::Version { program: program.display().to_string(), found: line.clone() };
    let rest = line.strip_prefix("LiteFS ").ok_or_else(wrong)?;
    if rest == "development build" || rest.starts_with("commit=") {
        return Ok(line);
    }
    let number = rest.split(',').next().unwrap_or_default().trim_start_matches('v');
    if number.starts_with("0.5.") { Ok(line) } else { Err(wrong()) }
}

/// Runs `litefs version`, and returns what it says.
///
/// # Errors
/// The program cannot be run, or has an unknown version.
pub fn version(program: &Path) -> Result<String, ProgramError> {
    let broken = |why: String| ProgramError::Broken { program: program.display().to_string(), why };
    let ran = Command::new(program).arg("version").stdin(Stdio::null()).output();
    let ran = ran.map_err(|error| broken(error.to_string()))?;
    if !ran.status.success() {
        return Err(broken(ran.status.to_string()));
    }
    check_version(program, &String::from_utf8_lossy(&ran.stdout))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_version_0_5_and_development_builds_are_accepted() {
        let check = |said: &str| check_version(Path::new("/litefs"), said);
        assert!(check("LiteFS v0.5.14, commit=abc\n").is_ok());
        assert!(check("LiteFS 0.5.8, commit=abc").is_ok());
        assert!(check("LiteFS development build\n").is_ok());
        for other in ["LiteFS v0.4.0, commit=a", "LiteFS v0.6.1, commit=a", "something else", ""] {
            assert!(matches!(check(other), Err(ProgramError::Version { .. })), "{other}");
        }
    }
}
