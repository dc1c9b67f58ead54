//! One unit, and the drop-in that keeps it from starting without the grant.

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

/// The first two are emptied at a reboot.
pub const PERMITS: &str = "/run/litefs-py-permits";
const DROP_INS: &str = "/run/systemd/system";
const LASTING_DROP_INS: &str = "/etc/systemd/system";
pub const DROP_IN: &str = "litefs-py.conf";
pub const WRITES_DROP_IN: &str = "litefs-py-writes.conf";

/// A unit that one of these wants is the one to disable (`systemd.special(7)`).
const BOOT_TARGETS: [&str; 11] = [
    "sysinit.target",
    "basic.target",
    "multi-user.target",
    "graphical.target",
    "default.target",
    "network.target",
    "network-online.target",
    "timers.target",
    "sockets.target",
    "paths.target",
    "litefs-py.target",
];

/// How long the drop-in of a unit stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DropIn {
    UntilReboot,
    Lasting,
}

impl DropIn {
    fn directory(self) -> &'static str {
        match self {
            Self::UntilReboot => DROP_INS,
            Self::Lasting => LASTING_DROP_INS,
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

/// One word of a setting in a unit file (`systemd.syntax(7)`, `systemd.unit(5)`).
pub fn word(path: &Path) -> String {
    let text = path.to_string_lossy().replace('\\', "\\\\").replace('"', "\\\"");
    format!("\"{}\"", text.replace('%', "%%"))
}

/// One word of a command line in a unit file (`systemd.service(5)`).
pub fn quoted(path: &Path) -> String {
    word(path).replace('$', "$$")
}

/// Leaves an equal file alone, so that systemd needs no reload for it.
pub fn write_unit_file(path: &Path, text: &str) -> io::Result<()> {
    if fs::read_to_string(path).is_ok_and(|known| known == text) {
        Ok(())
    } else {
        fs::write(path, text)
    }
}

pub fn systemctl(arguments: &[&str]) -> io::Result<String> {
    tool::output(tool::command("systemctl").arg("--no-ask-password").args(arguments))
}

impl Unit {
    /// A name without a known suffix is that of a service. The characters are those of `systemd.unit(5)`.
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

    pub(super) fn drop_in(&self, kind: DropIn, name: &str) -> PathBuf {
        Path::new(kind.directory()).join(format!("{}.d", self.0)).join(name)
    }

    /// The name without its instance and its suffix.
    pub fn stem(&self) -> &str {
        let name = self.0.rsplit_once('.').map_or(&*self.0, |(name, _)| name);
        name.split('@').next().unwrap_or(name)
    }

    pub fn is_active(&self) -> bool {
        self.show("ActiveState").is_ok_and(|shown| shown.get("ActiveState") == "active")
    }

    pub fn processes(&self) -> Vec<u32> {
        let Ok(shown) = self.show("ControlGroup") else { return Vec::new() };
        let Some(group) = shown.get("ControlGroup").strip_prefix('/') else { return Vec::new() };
        cgroup::processes(&Path::new(cgroup::ROOT).join(group))
    }

    pub fn is_service(&self) -> bool {
        self.0.rsplit('.').next() == Some("service")
    }

    /// `names` are separated by commas.
    pub fn show(&self, names: &str) -> io::Result<Properties> {
        let shown = systemctl(&["show", "--property", names, "--", &self.0])?;
        let pairs = shown.lines().filter_map(|line| line.split_once('='));
        Ok(Properties(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()))
    }

    pub fn failure(&self, why: String) -> GuardError {
        GuardError::Unit { unit: self.0.clone(), why }
    }

    /// Fails if the unit does not exist. Unless it gets a lasting drop-in, it must not start at boot, before any guard.
    pub fn check(&self, drop_in: DropIn) -> Result<(), GuardError> {
        let unreachable = |error| self.failure(format!("{error}; --unit needs a running systemd"));
        if self.show("LoadState").map_err(unreachable)?.get("LoadState") != "loaded" {
            return Err(self.failure("it is missing or masked; install it on this machine".into()));
        }
        if drop_in == DropIn::Lasting && access(LASTING_DROP_INS, Access::WRITE_OK).is_err() {
            let why =
                format!("{LASTING_DROP_INS} is read-only; on NixOS, use services.litefs-py.apps");
            return Err(self.failure(why));
        }
        match self.starter(&mut Vec::new()).map_err(unreachable)? {
            // The module for NixOS installs a lasting drop-in by itself.
            Some(starter) if drop_in == DropIn::UntilReboot && !self.has_drop_in() => {
                Err(self.failure(format!("it starts at boot; run systemctl disable {}", starter.0)))
            }
            _ => Ok(()),
        }
    }

    /// The unit that has to be disabled so that this one does not start at boot: itself, or a target that wants it.
    pub fn starter(&self, seen: &mut Vec<String>) -> io::Result<Option<Self>> {
        for target in self.wanting()?.into_iter().filter(Self::is_target) {
            // A service pulls in a target such as network-online.target.
            if BOOT_TARGETS.contains(&target.0.as_str())
                || !target.wanting()?.iter().all(Self::is_target)
            {
                return Ok(Some(self.clone()));
            }
            if !seen.contains(&target.0) {
                seen.push(target.0.clone());
                if let Some(starter) = target.starter(seen)? {
                    return Ok(Some(starter));
                }
            }
        }
        Ok(None)
    }

    fn is_target(&self) -> bool {
        self.0.rsplit('.').next() == Some("target")
    }

    fn wanting(&self) -> io::Result<Vec<Self>> {
        let shown = self.show("WantedBy,RequiredBy")?;
        Ok(shown
            .0
            .values()
            .flat_map(|all| all.split_whitespace())
            .map(|it| Self(it.to_owned()))
            .collect())
    }

    /// It takes effect at the next reload of systemd.
    pub fn install_drop_in(&self, application: &str, drop_in: DropIn) -> io::Result<()> {
        let program = own_program()?;
        let permit = self.permit_path();
        // systemd checks no condition of [Unit] before an automatic restart. The plus sign lifts the service's
        // sandbox, except for its root directory.
        let mut text = if self.is_service() {
            let program = quoted(&program);
            let permit = quoted(&permit);
            // Whoever installs a lasting drop-in also removes it.
            let option = match drop_in {
                DropIn::Lasting => format!(" --application={application}"),
                DropIn::UntilReboot => format!(" --until-forgotten={application}"),
            };
            format!(
                "[Unit]\nAfter=litefs-py.service\n\n[Service]\nExecCondition=+{program} run-permit {permit}{option}\n"
            )
        } else {
            format!("[Unit]\nConditionPathExists={}\n", permit.to_string_lossy().replace('%', "%%"))
        };
        if !self.show("RootDirectory,RootImage")?.0.values().all(String::is_empty) {
            text = format!("{text}BindReadOnlyPaths=-{PERMITS} {}\n", word(&program));
        }
        fs::create_dir_all(PERMITS)?;
        self.write_drop_in(drop_in, DROP_IN, &text)
    }

    pub(super) fn write_drop_in(&self, kind: DropIn, name: &str, text: &str) -> io::Result<()> {
        let path = self.drop_in(kind, name);
        path.parent().iter().try_for_each(fs::create_dir_all)?;
        write_unit_file(&path, text)
    }

    /// Reloads systemd unless it has the present version of a file of this unit. A reload takes seconds on a slow
    /// machine, and each application would ask for one at boot. `NeedDaemonReload` misses a new drop-in.
    pub fn load(&self, file_name: &str) -> io::Result<()> {
        let shown = self.show("NeedDaemonReload,FragmentPath,DropInPaths")?;
        let mut files = shown.get("DropInPaths").split(' ').chain([shown.get("FragmentPath")]);
        if shown.get("NeedDaemonReload") == "no"
            && files.any(|it| Path::new(it).ends_with(file_name))
        {
            return Ok(());
        }
        systemctl(&["daemon-reload"]).map(drop)
    }

    pub(super) fn has_drop_in(&self) -> bool {
        self.drop_in(DropIn::Lasting, DROP_IN).exists()
    }

    pub fn remove_drop_in(&self) {
        let of_kind = |kind| [DROP_IN, WRITES_DROP_IN].map(|name| self.drop_in(kind, name));
        for path in [DropIn::UntilReboot, DropIn::Lasting].into_iter().flat_map(of_kind) {
            // Some are missing, and the directory may have the user's own drop-ins.
            let _ = fs::remove_file(&path);
            let _ = path.parent().map(fs::remove_dir);
        }
    }

    /// Lets the unit start until this time of [`since_boot`].
    pub fn permit(&self, until: Duration) -> io::Result<()> {
        let new = Path::new(PERMITS).join(format!("{}.new", self.0));
        fs::write(&new, until.as_millis().to_string())?;
        fs::rename(new, self.permit_path())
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
