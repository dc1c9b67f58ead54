//! Finds and runs other programs, such as `docker` and `systemctl`, and reports their failures in one line.

use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use rustix::fs::{Access, access};

/// These variables of systemd are meant for the guard, and not for its children (`sd_notify(3)`).
pub const NOT_INHERITED: [&str; 3] = ["NOTIFY_SOCKET", "WATCHDOG_PID", "WATCHDOG_USEC"];

/// This program, even if its file has been replaced by an upgrade.
pub const OWN_PROGRAM: &str = "/proc/self/exe";

/// Builds a command that has no input, and lacks the variables of [`NOT_INHERITED`].
pub fn command(program: &str) -> Command {
    let mut command = Command::new(program);
    for variable in NOT_INHERITED {
        command.env_remove(variable);
    }
    command.stdin(Stdio::null());
    command
}

/// Runs a command, and returns its trimmed standard output. Fails unless it exits with 0. This call blocks.
pub fn output(command: &mut Command) -> io::Result<String> {
    let output = command.output();
    check_output(command, output)
}

/// Runs `docker` with these arguments, like [`output`].
pub fn docker(words: &[&str]) -> io::Result<String> {
    output(command("docker").args(words))
}

/// Like [`output`]. The program is killed if the future is dropped.
pub async fn output_async(command: Command) -> io::Result<String> {
    let mut command = tokio::process::Command::from(command);
    let output = command.kill_on_drop(true).output().await;
    check_output(command.as_std(), output)
}

/// Turns the result of a command into its trimmed standard output, or into an error. The error is the last line that
/// the program has printed, because warnings and progress come first.
pub fn check_output(command: &Command, output: io::Result<Output>) -> io::Result<String> {
    let program = command.get_program().display();
    let output = output
        .map_err(|error| io::Error::new(error.kind(), format!("cannot run {program}: {error}")))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let stderr = String::from_utf8_lossy(&output.stderr);
    // systemctl and docker end with a pointer to their logs or their help, which only its wording tells from the error.
    let is_advice = |line: &str| line.starts_with("See ") || line.starts_with("Run '");
    let last = stderr.lines().map(str::trim).rfind(|line| !line.is_empty() && !is_advice(line));
    let ended = || format!("{program} ended with {}", output.status);
    Err(io::Error::other(last.map_or_else(ended, str::to_owned)))
}

/// Looks for a program as `execvp(3)` does.
pub fn is_installed(program: &OsStr) -> bool {
    let is_executable = |path: &Path| path.is_file() && access(path, Access::EXEC_OK).is_ok();
    if program.as_encoded_bytes().contains(&b'/') {
        return is_executable(program.as_ref());
    }
    let search = std::env::var_os("PATH").unwrap_or_else(|| "/bin:/usr/bin".into());
    std::env::split_paths(&search).any(|directory| is_executable(&directory.join(program)))
}

/// Quotes a path as one word for a shell, if that is needed.
pub fn shell_word(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_plain = text.chars().all(|one| one.is_ascii_alphanumeric() || "/._-".contains(one));
    if is_plain { text.into_owned() } else { format!("'{}'", text.replace('\'', "'\\''")) }
}
