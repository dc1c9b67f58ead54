//! The units of one application, which start and stop together.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::directories::{state_directories, working_directory};
use super::unit::{DROP_IN, Properties, Unit, systemctl};
use crate::cgroup;
use crate::health::Condition;
use crate::places::HOST_DIRECTORY;
use crate::tool;

/// What the main service is doing.
pub struct MainState {
    pub condition: Condition,
    /// 0 if it has none.
    pub pid: u32,
    /// How often systemd has restarted it after a crash.
    pub restarts: u32,
    pub has_crashed: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Units {
    /// The application is up while this service is.
    pub main: Unit,
    pub others: Vec<Unit>,
}

/// The numbers of a user and its group on this machine.
pub(super) fn numbers_of(user: &str) -> io::Result<(u32, u32)> {
    let number = |option: &str| {
        let printed = tool::output(tool::command("id").args([option, "--", user]))?;
        printed.parse().map_err(io::Error::other)
    };
    Ok((number("-u")?, number("-g")?))
}

impl Units {
    /// Returns `None` unless the first one is a service.
    pub fn new(all: Vec<Unit>) -> Option<Self> {
        let mut all = all.into_iter();
        Some(Self { main: all.next().filter(Unit::is_service)?, others: all.collect() })
    }

    pub fn all(&self) -> impl Iterator<Item = &Unit> {
        std::iter::once(&self.main).chain(&self.others)
    }

    pub fn systemctl(&self, verb: &[&str]) -> io::Result<()> {
        let names: Vec<_> = self.all().map(|unit| unit.0.as_str()).collect();
        systemctl(&[verb, &["--"], &names].concat()).map(drop)
    }

    pub fn install(&self, application: &str, is_lasting: bool) -> io::Result<()> {
        self.all().try_for_each(|unit| unit.install_drop_in(application, is_lasting))?;
        self.all().try_for_each(|unit| unit.load(DROP_IN))
    }

    /// Removes the drop-ins. It first disables the units, which would otherwise start at boot with old data.
    pub fn uninstall(&self) -> io::Result<()> {
        for unit in self.all() {
            while let Some(starter) = unit.starter(&mut Vec::new())? {
                systemctl(&["disable", "--", &starter.0])?;
                if unit.starter(&mut Vec::new())?.as_ref() == Some(&starter) {
                    let why = format!("{} still starts at boot; remove what starts it", starter.0);
                    return Err(io::Error::other(why));
                }
            }
        }
        self.all().for_each(Unit::remove_drop_in);
        systemctl(&["daemon-reload"]).map(drop)
    }

    pub fn permit(&self, until: Duration) -> io::Result<()> {
        self.all().try_for_each(|unit| unit.permit(until))
    }

    /// All units, except those that are left to a timer or a socket among them.
    fn started(&self) -> io::Result<Vec<&str>> {
        let mut names = vec![self.main.0.as_str()];
        for unit in &self.others {
            let shown = unit.show("TriggeredBy")?;
            let is_listed = |name: &str| self.others.iter().any(|other| other.0 == name);
            if !shown.get("TriggeredBy").split(' ').any(is_listed) {
                names.push(&unit.0);
            }
        }
        Ok(names)
    }

    /// Returns when the units have started, or one has failed to.
    pub fn start(&self) -> io::Result<()> {
        systemctl(&[&["start", "--"], &self.started()?[..]].concat()).map(drop)
    }

    /// The command that undoes the disabling of [`Self::uninstall`], and starts the units.
    pub fn enabling_command(&self) -> io::Result<String> {
        let mut names: BTreeSet<_> = self.started()?.into_iter().map(str::to_owned).collect();
        for unit in self.all() {
            names.extend(unit.starter(&mut Vec::new())?.map(|starter| starter.0));
        }
        let words: Vec<_> = names.iter().map(|name| name.replace('\\', "\\\\")).collect();
        Ok(format!("systemctl enable --now {}", words.join(" ")))
    }

    pub fn main_state(&self) -> io::Result<MainState> {
        let shown = self.main.show("ActiveState,SubState,MainPID,NRestarts")?;
        let (state, is_restarting) =
            (shown.get("ActiveState"), shown.get("SubState").contains("auto-restart"));
        let text = format!("{} is {state}", self.main.0);
        Ok(MainState {
            condition: match state {
                "active" | "reloading" | "refreshing" => Condition::Up,
                "activating" | "deactivating" if !is_restarting => Condition::Restarting(text),
                _ => Condition::Down(text),
            },
            pid: shown.get("MainPID").parse().unwrap_or(0),
            restarts: shown.get("NRestarts").parse().unwrap_or(0),
            has_crashed: is_restarting || state == "failed",
        })
    }

    /// Kills all processes of the units, and waits until they have stopped.
    pub fn kill(&self) {
        self.all().for_each(Unit::remove_permit);
        for verb in
            [&["stop", "--no-block"][..], &["kill", "--signal=KILL"], &["stop"], &["reset-failed"]]
        {
            // Each of these fails if there is nothing to do.
            let _ = self.systemctl(verb);
        }
    }

    pub fn processes(&self) -> Vec<u32> {
        let groups = self.all().filter_map(|unit| unit.show("ControlGroup").ok());
        let groups =
            groups.filter_map(|one| Some(one.get("ControlGroup").strip_prefix('/')?.to_owned()));
        groups.flat_map(|group| cgroup::processes(&Path::new(cgroup::ROOT).join(group))).collect()
    }

    /// The user and group that should own the files which the units see at `path`. Returns `None` if that is root, or
    /// if systemd sets the owner itself, as it does for a state directory.
    fn owner_of(&self, path: &Path) -> io::Result<Option<(u32, u32)>> {
        let services = self.all().filter(|unit| unit.is_service());
        let shown =
            services.map(|unit| unit.show("User,DynamicUser,StateDirectory,WorkingDirectory"));
        let shown = shown.collect::<io::Result<Vec<_>>>()?;
        if shown.iter().flat_map(state_directories).any(|state| state == path) {
            return Ok(None);
        }
        let works_there = |one: &&Properties| working_directory(one).starts_with(path);
        let owner = shown.iter().find(works_there).or(shown.first());
        let owner =
            owner.filter(|one| !one.get("User").is_empty() && one.get("DynamicUser") != "yes");
        owner.map(|one| numbers_of(one.get("User"))).transpose()
    }

    /// Gives `directory`, which the units see at `path`, to their user. Distributions number their system users in the
    /// order of installation, so the number can differ between machines.
    pub fn give(&self, directory: &Path, path: &Path) -> io::Result<()> {
        let Some((uid, gid)) = self.owner_of(path)? else { return Ok(()) };
        let found = directory.metadata()?;
        if found.uid() == 0 {
            // The directory of --data-at may already have the other places.
            let mut entries = directory.read_dir()?.flatten();
            let is_new = entries.all(|entry| entry.file_name() == HOST_DIRECTORY);
            return if is_new { chown(directory, Some(uid), Some(gid)) } else { Ok(()) };
        }
        let group = (found.uid() != uid && found.gid() != 0 && found.gid() != gid)
            .then(|| (format!(":{}", found.gid()), format!(":{gid}")));
        let owner = (found.uid() != uid).then(|| (found.uid().to_string(), uid.to_string()));
        // chown(1) changes the directory itself last, so the next start finishes an interrupted change.
        for (from, to) in group.into_iter().chain(owner) {
            let mut command = tool::command("chown");
            command.args(["--recursive", "--no-dereference", &format!("--from={from}"), &to, "--"]);
            tool::output(command.arg(directory))?;
        }
        Ok(())
    }
}
