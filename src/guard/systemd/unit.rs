//! One systemd unit: its properties, and the drop-in that keeps it from starting on the wrong machine.
//!
//! An application may run only on the machine that has the cluster's *grant*, a lease which that machine's *guard* (the
//! supervising process) keeps renewing. During the grant, the guard's watchdog keeps a *permit* for each unit: a file
//! with the time at which the lease ends. The drop-in makes every start check that file, so neither a boot,
//! `Restart=always` nor `systemctl start` starts the unit without the grant. A second drop-in, which
//! [`sandbox`](super::sandbox) writes, limits where a service can write. All functions here block the calling thread.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::fs::{Access, access};
use serde::{Deserialize, Serialize};

use super::properties::Properties;
use crate::cgroup;
use crate::clock::since_boot;
use crate::error::GuardError;
use crate::tool;
use litefs_py_base::procfs::own_program;

/// The directory of the permits. Like [`RUNTIME_UNIT_DIRECTORY`], it is emptied at a reboot.
pub const PERMITS: &str = "/run/litefs-py-permits";
/// The directories for [`DropInPersistence::UntilReboot`] and [`DropInPersistence::Lasting`].
const RUNTIME_UNIT_DIRECTORY: &str = "/run/systemd/system";
const LASTING_UNIT_DIRECTORY: &str = "/etc/systemd/system";
/// The name of the drop-in that checks the permit.
pub const PERMIT_DROP_IN: &str = "litefs-py.conf";
/// The name of the drop-in that limits where a service can write.
pub const WRITES_DROP_IN: &str = "litefs-py-writes.conf";

/// How long the drop-in of a unit stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropInPersistence {
    /// It is in `/run`, for a guard that was started by hand.
    UntilReboot,
    /// It is in `/etc`, for an application of `litefs-py app add`.
    Lasting,
}

impl DropInPersistence {
    fn directory(self) -> &'static str {
        match self {
            Self::UntilReboot => RUNTIME_UNIT_DIRECTORY,
            Self::Lasting => LASTING_UNIT_DIRECTORY,
        }
    }
}

/// The name of a unit, with its suffix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Unit(pub String);

/// Whether a permit exists, and its time has not passed.
pub fn is_permitted(permit: &Path) -> bool {
    let until_ms = fs::read_to_string(permit).ok().and_then(|text| text.parse().ok());
    until_ms.is_some_and(|ms| since_boot() < Duration::from_millis(ms))
}

/// Quotes a path as one word of a setting in a unit file (`systemd.syntax(7)`, `systemd.unit(5)`).
pub fn quote_unit_setting(path: &Path) -> String {
    let text = path.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", text.replace('%', "%%"))
}

/// Quotes a path as one word of a command line in a unit file (`systemd.service(5)`).
pub fn quote_unit_argument(path: &Path) -> String {
    quote_unit_setting(path).replace('$', "$$")
}

/// Writes a file unless it has this text already, so that systemd needs no reload for it.
pub fn write_unit_file(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|known| known == text) {
        Ok(())
    } else {
        fs::write(path, text)
    }
}

/// Runs `systemctl`, and returns its output.
pub fn systemctl(arguments: &[&str]) -> io::Result<String> {
    tool::output(tool::command("systemctl").arg("--no-ask-password").args(arguments))
}

impl Unit {
    /// Parses the name of a unit. One without a known suffix is that of a service. The characters are those of
    /// `systemd.unit(5)`.
    pub fn named(text: &str) -> Result<Self, &'static str> {
        let kinds = ["service", "socket", "timer", "path", "target"];
        let split = text.rsplit_once('.').filter(|(_, kind)| kinds.contains(kind));
        let (stem, kind) = split.unwrap_or((text, "service"));
        let is_valid = !stem.is_empty()
            && stem.bytes().all(|byte| byte.is_ascii_alphanumeric() || b":-_.\\@".contains(&byte));
        if !is_valid {
            return Err("write the name of a service, such as gitea.service");
        }
        Ok(Self(format!("{stem}.{kind}")))
    }

    fn permit_path(&self) -> PathBuf {
        Path::new(PERMITS).join(&self.0)
    }

    /// The path of this unit's drop-in with this file name.
    pub(super) fn drop_in_path(&self, persistence: DropInPersistence, name: &str) -> PathBuf {
        Path::new(persistence.directory()).join(format!("{}.d", self.0)).join(name)
    }

    /// The name without its instance and its suffix.
    pub fn stem(&self) -> &str {
        let name = self.0.rsplit_once('.').map_or(&*self.0, |(name, _)| name);
        name.split('@').next().unwrap_or(name)
    }

    pub fn is_active(&self) -> bool {
        self.show("ActiveState").is_ok_and(|properties| properties.get("ActiveState") == "active")
    }

    /// The processes in the unit's control group. There are none if systemd cannot be asked.
    pub fn processes(&self) -> Vec<u32> {
        let Ok(properties) = self.show("ControlGroup") else { return Vec::new() };
        let Some(group) = properties.get("ControlGroup").strip_prefix('/') else {
            return Vec::new();
        };
        cgroup::processes(&Path::new(cgroup::ROOT).join(group))
    }

    /// Whether a control group, whose path is relative to the root group, is this unit's or within it.
    pub fn has_control_group(&self, group: &Path) -> bool {
        // A unit's group is the first one below the slices, as in `system.slice/wiki.service/worker`.
        let mut names = group.iter().filter_map(|name| name.to_str());
        let first = names.find(|name| name.rsplit('.').next() != Some("slice"));
        // systemd puts an underscore before a name that could be a file of the kernel (`cg_escape` in its source).
        first.is_some_and(|name| name.strip_prefix('_').unwrap_or(name) == self.0)
    }

    pub fn is_service(&self) -> bool {
        self.0.rsplit('.').next() == Some("service")
    }

    /// Asks systemd for some properties of the unit, whose `names` are separated by commas.
    pub fn show(&self, names: &str) -> io::Result<Properties> {
        let properties = systemctl(&["show", "--property", names, "--", &self.0])?;
        let pairs = properties.lines().filter_map(|line| line.split_once('='));
        Ok(Properties(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }

    /// The error that says why this unit cannot be used.
    pub fn failure(&self, why: String) -> GuardError {
        GuardError::Unit { unit: self.0.clone(), why }
    }

    /// Fails if the unit does not exist, or cannot be guarded with this `persistence`. A reboot removes a drop-in that lasts
    /// `UntilReboot`, so a unit that starts at boot would then run without a permit, and is refused.
    pub fn check(&self, persistence: DropInPersistence) -> Result<(), GuardError> {
        let no_systemd = |error| self.failure(format!("{error}; --unit needs a running systemd"));
        if self.show("LoadState").map_err(no_systemd)?.get("LoadState") != "loaded" {
            return Err(self.failure("it is missing or masked; install it on this machine".into()));
        }
        if persistence == DropInPersistence::Lasting
            && access(LASTING_UNIT_DIRECTORY, Access::WRITE_OK).is_err()
        {
            let why = format!(
                "{LASTING_UNIT_DIRECTORY} is read-only; on NixOS, use services.litefs-py.apps"
            );
            return Err(self.failure(why));
        }
        match self.boot_starter().map_err(no_systemd)? {
            // Only a lasting drop-in guards the unit at boot. On NixOS, the litefs-py module has installed one itself.
            Some(starter)
                if persistence == DropInPersistence::UntilReboot && !self.has_lasting_drop_in() =>
            {
                Err(self.failure(format!("it starts at boot; run systemctl disable {}", starter.0)))
            }
            _ => Ok(()),
        }
    }

    /// Writes the drop-in that checks the permit. It takes effect at the next reload of systemd.
    pub fn install_drop_in(
        &self,
        application: &str,
        persistence: DropInPersistence,
    ) -> io::Result<()> {
        let program = own_program()?;
        let permit = self.permit_path();
        // A service needs `ExecCondition`, because systemd checks no condition of [Unit] before an automatic restart.
        // `litefs-py run-permit` is the check. The plus sign lifts the service's sandbox for it, except for the root
        // directory. Timers, sockets and other units can only test that the permit exists.
        let mut text = if self.is_service() {
            let program = quote_unit_argument(&program);
            let permit = quote_unit_argument(&permit);
            // With `--application`, the check also waits for a new release's firewall, and records the packages' versions. A
            // drop-in in `/run` may outlast its application, so `--until-forgotten` lets the unit start without a permit then.
            let option = match persistence {
                DropInPersistence::Lasting => format!(" --application={application}"),
                DropInPersistence::UntilReboot => format!(" --until-forgotten={application}"),
            };
            format!(
                "[Unit]\nAfter=litefs-py.service\n\n[Service]\nExecCondition=+{program} run-permit {permit}{option}\n"
            )
        } else {
            format!("[Unit]\nConditionPathExists={}\n", permit.to_string_lossy().replace('%', "%%"))
        };
        // A service with a root directory of its own has to see the permits and this program there. No other unit has one.
        if !self.show("RootDirectory,RootImage")?.0.values().all(String::is_empty) {
            text = format!("{text}BindReadOnlyPaths=-{PERMITS} {}\n", quote_unit_setting(&program));
        }
        fs::create_dir_all(PERMITS)?;
        self.write_drop_in(persistence, PERMIT_DROP_IN, &text)
    }

    /// Writes one of this unit's drop-ins, and creates its directory if necessary.
    pub(super) fn write_drop_in(
        &self,
        persistence: DropInPersistence,
        name: &str,
        text: &str,
    ) -> io::Result<()> {
        let path = self.drop_in_path(persistence, name);
        if let Some(directory) = path.parent() {
            fs::create_dir_all(directory)?;
        }
        write_unit_file(&path, text)
    }

    /// Makes systemd load `file_name`, which is this unit's file or one of its drop-ins. A reload takes seconds on a slow
    /// machine, and each application would ask for one at boot, so it is skipped if systemd has the file already.
    /// `NeedDaemonReload` shows a changed file, but not a new drop-in. So the list of loaded files is checked too.
    pub fn reload_unless_loaded(&self, file_name: &str) -> io::Result<()> {
        let properties = self.show("NeedDaemonReload,FragmentPath,DropInPaths")?;
        let mut files =
            properties.get("DropInPaths").split(' ').chain([properties.get("FragmentPath")]);
        if properties.get("NeedDaemonReload") == "no"
            && files.any(|loaded| Path::new(loaded).ends_with(file_name))
        {
            return Ok(());
        }
        systemctl(&["daemon-reload"]).map(drop)
    }

    /// Whether the unit has the lasting drop-in that checks the permit.
    pub(super) fn has_lasting_drop_in(&self) -> bool {
        self.drop_in_path(DropInPersistence::Lasting, PERMIT_DROP_IN).exists()
    }

    /// Removes all of the guard's drop-ins for this unit.
    pub fn remove_drop_ins(&self) {
        let paths = |persistence| {
            [PERMIT_DROP_IN, WRITES_DROP_IN].map(|name| self.drop_in_path(persistence, name))
        };
        for path in
            [DropInPersistence::UntilReboot, DropInPersistence::Lasting].into_iter().flat_map(paths)
        {
            // Both calls may fail: not all of the files exist, and the directory may have the user's own drop-ins.
            let _ = fs::remove_file(&path);
            if let Some(directory) = path.parent() {
                let _ = fs::remove_dir(directory);
            }
        }
    }

    /// Writes the permit, which lets the unit start until this time of [`since_boot`].
    pub fn write_permit(&self, until: Duration) -> io::Result<()> {
        // The rename keeps a start from reading a half-written permit.
        let temporary = Path::new(PERMITS).join(format!("{}.new", self.0));
        fs::write(&temporary, until.as_millis().to_string())?;
        fs::rename(temporary, self.permit_path())
    }

    pub fn remove_permit(&self) {
        // It may be missing.
        let _ = fs::remove_file(self.permit_path());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_stays_one_word_in_a_unit_file() {
        assert_eq!(
            quote_unit_argument(Path::new(r#"/a b/100%/$x/"\"#)),
            r#""/a b/100%%/$$x/\"\\""#
        );
    }

    #[test]
    fn a_unit_of_the_same_name_in_a_container_is_another_one() {
        let has = |group: &str| Unit("cpu.service".into()).has_control_group(group.as_ref());
        assert!(has("system.slice/_cpu.service") && has("a.slice/a-b.slice/_cpu.service/worker"));
        assert!(!has("machine.slice/box.scope/system.slice/_cpu.service") && !has(""));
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
