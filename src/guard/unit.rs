//! Runs a systemd service as the instance. All calls block.
//!
//! A drop-in makes each start of the service depend on a *permit*, a file that says until when the grant holds. So
//! neither `Restart=always` nor `systemctl start` starts it on a machine without the grant.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use super::clock::since_boot;
use super::error::GuardError;

/// Both are emptied at a reboot.
const DROP_INS: &str = "/run/systemd/system";
const PERMITS: &str = "/run/litefs-py-permits";

/// What a service is doing.
pub struct UnitState {
    /// Its `ActiveState` (`org.freedesktop.systemd1(5)`).
    pub active: String,
    /// 0 if it has none.
    pub main_pid: u32,
}

/// The name of a service.
#[derive(Debug, Clone)]
pub struct Unit(pub String);

/// Whether a permit exists, and its time has not passed.
pub fn is_permitted(permit: &Path) -> bool {
    let until_ms = fs::read_to_string(permit).ok().and_then(|text| text.parse().ok());
    until_ms.is_some_and(|ms| since_boot() < Duration::from_millis(ms))
}

/// One word of a command line in a unit file (`systemd.syntax(7)`, `systemd.unit(5)`, `systemd.service(5)`).
fn quoted(path: &Path) -> String {
    let text = path.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", text.replace('%', "%%").replace('$', "$$"))
}

fn systemctl(arguments: &[&str]) -> io::Result<String> {
    let mut command = Command::new("systemctl");
    command.arg("--no-ask-password").args(arguments).env_remove("NOTIFY_SOCKET");
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(said.lines().next().unwrap_or("systemctl failed").to_owned()))
}

impl Unit {
    fn permit_path(&self) -> PathBuf {
        Path::new(PERMITS).join(&self.0)
    }

    fn property(&self, name: &str) -> io::Result<String> {
        systemctl(&["show", "--value", "--property", name, "--", &self.0])
    }

    fn failure(&self, why: String) -> GuardError {
        GuardError::Unit { unit: self.0.clone(), why }
    }

    /// Fails if the service does not exist, or if it would start at boot, before any guard.
    pub fn check(&self) -> Result<(), GuardError> {
        let unreachable = |error| self.failure(format!("{error}; --unit needs a running systemd"));
        if self.property("LoadState").map_err(unreachable)? != "loaded" {
            return Err(self.failure("it is missing or masked; install it on this machine".into()));
        }
        for property in ["WantedBy", "RequiredBy"] {
            if self.property(property).map_err(unreachable)?.contains(".target") {
                return Err(
                    self.failure(format!("it starts at boot; run systemctl disable {}", self.0))
                );
            }
        }
        Ok(())
    }

    pub fn install_drop_in(&self) -> Result<(), GuardError> {
        let install = || {
            let directory = Path::new(DROP_INS).join(format!("{}.d", self.0));
            let (program, permit) =
                (quoted(&std::env::current_exe()?), quoted(&self.permit_path()));
            // The plus sign runs it outside of the service's sandbox.
            let text = format!(
                "[Unit]\nAfter=litefs-py.service\n\n[Service]\nExecCondition=+{program} run-permit {permit}\n"
            );
            fs::create_dir_all(PERMITS)?;
            fs::create_dir_all(&directory)?;
            fs::write(directory.join("litefs-py.conf"), text)?;
            systemctl(&["daemon-reload"]).map(drop)
        };
        install().map_err(|error: io::Error| self.failure(format!("{error}; --unit needs root")))
    }

    /// Lets the service start until this time of [`since_boot`].
    pub fn permit(&self, until: Duration) -> io::Result<()> {
        let (path, new) = (self.permit_path(), self.permit_path().with_extension("new"));
        fs::write(&new, until.as_millis().to_string())?;
        fs::rename(new, path)
    }

    /// Returns when the service has started, or failed to.
    pub fn start(&self) -> io::Result<()> {
        systemctl(&["start", "--", &self.0]).map(drop)
    }

    pub fn state(&self) -> io::Result<UnitState> {
        let shown = systemctl(&["show", "--property=ActiveState,MainPID", "--", &self.0])?;
        let value = |key| shown.lines().find_map(|line| line.strip_prefix(key)).unwrap_or_default();
        Ok(UnitState {
            active: value("ActiveState=").to_owned(),
            main_pid: value("MainPID=").parse().unwrap_or(0),
        })
    }

    pub fn begin_to_stop(&self) -> io::Result<()> {
        systemctl(&["stop", "--no-block", "--", &self.0]).map(drop)
    }

    /// Kills all processes of the service, and waits until it has stopped.
    pub fn kill(&self) {
        // Each of these fails if there is nothing to do.
        let _ = fs::remove_file(self.permit_path());
        let _ = self.begin_to_stop();
        for verb in [&["kill", "--signal=KILL"][..], &["stop"], &["reset-failed"]] {
            let _ = systemctl(&[verb, &["--", &self.0]].concat());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_one_word_in_a_unit_file() {
        assert_eq!(quoted(Path::new(r#"/a b/100%/$x/"\"#)), r#""/a b/100%%/$$x/\"\\""#);
    }

    #[test]
    fn a_permit_ends_at_its_time() {
        let directory = tempfile::tempdir().unwrap();
        let permit = directory.path().join("web.service");
        assert!(!is_permitted(&permit));
        for (until, expected) in
            [(since_boot() + Duration::from_hours(1), true), (since_boot(), false)]
        {
            fs::write(&permit, until.as_millis().to_string()).unwrap();
            assert_eq!(is_permitted(&permit), expected);
        }
    }
}
