//! The systemd units of one application, which start and stop together.
//!
//! A *guard* supervises the application, and lets it run on only one machine at a time. It [installs](Units::install)
//! drop-ins that let a unit start only with a *permit*, a file that is valid while this machine may run the
//! application. It then starts the units, checks their [`Condition`], and kills them when that permission ends.
//! `litefs-py app add`, which takes a running application over, uses the remaining methods to find out which units,
//! users and timeouts the application has. What it sees then is stored as [`Observed`], and later health checks expect
//! the same services and ports. All functions here block the calling thread.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::unit::{
    DROP_IN, DropIn, Properties, Unit, WRITES_DROP_IN, path_in, systemctl, words, write_unit_file,
};
use crate::accounts::User;
use crate::confinement::Writable;
use crate::health::{Condition, ConditionQuery, Stage};
use crate::observation::{Observed, listening_ports};
use crate::owners;
use crate::places::HOST_DIRECTORY;
use crate::tool;
use litefs_py_base::procfs::own_program;

/// The configuration file of dpkg that [`Units::install_dpkg_hook`] writes.
const DPKG_HOOK: &str = "/etc/dpkg/dpkg.cfg.d/litefs-py";

/// What the main service is doing.
pub struct MainState {
    pub condition: Condition,
    /// The id of its main process, or 0 if it has none.
    pub pid: u32,
    /// How often systemd has restarted it after a crash.
    pub restarts: u32,
    /// It has failed, or systemd is about to restart it after a crash.
    pub has_crashed: bool,
    /// It is stopped, without a failure.
    pub is_inactive: bool,
}

/// The units of one application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Units {
    /// The application is up while this service is.
    pub main: Unit,
    /// The further services, timers and sockets that belong to it.
    pub others: Vec<Unit>,
}

/// Parses a time as `systemctl show` prints it, such as `1min 30s` or `infinity` (`systemd.time(7)`). Parts in other
/// units than those below, such as `ms`, are ignored.
fn timespan(text: &str) -> Duration {
    let part = |word: &str| {
        let (number, unit) = word.split_at(word.find(|letter: char| letter.is_ascii_alphabetic())?);
        let (_, seconds) = [("d", 86_400), ("h", 3600), ("min", 60), ("s", 1)]
            .into_iter()
            .find(|(name, _)| *name == unit)?;
        Some(Duration::from_secs(number.parse::<u64>().ok()? * seconds))
    };
    if text == "infinity" { Duration::MAX } else { text.split(' ').filter_map(part).sum() }
}

impl Units {
    /// Makes the first unit the main one. Returns `None` unless that is a service.
    pub fn new(all: Vec<Unit>) -> Option<Self> {
        let mut all = all.into_iter();
        Some(Self { main: all.next().filter(Unit::is_service)?, others: all.collect() })
    }

    pub fn all(&self) -> impl Iterator<Item = &Unit> {
        std::iter::once(&self.main).chain(&self.others)
    }

    /// Runs one command of `systemctl` for all units.
    pub fn systemctl(&self, verb: &[&str]) -> io::Result<()> {
        let names: Vec<_> = self.all().map(|unit| unit.0.as_str()).collect();
        systemctl(&[verb, &["--"], &names].concat()).map(drop)
    }

    /// Writes the drop-ins that check the permit and that limit writes to the `writable` paths, and makes systemd load
    /// them. With `None`, writes are not limited. `drop_in` says whether the drop-ins survive a reboot.
    pub fn install(
        &self,
        application: &str,
        drop_in: DropIn,
        writable: Option<&Writable>,
    ) -> io::Result<()> {
        self.all().try_for_each(|unit| unit.install_drop_in(application, drop_in))?;
        self.confine(writable, drop_in)?;
        self.all().try_for_each(|unit| unit.load(DROP_IN))?;
        self.all().filter(|unit| unit.is_service()).try_for_each(|unit| unit.load(WRITES_DROP_IN))
    }

    /// The user of the main service. Returns `None` if systemd makes one up for each start.
    pub fn user(&self) -> Option<User> {
        let properties = self.main.show("User,DynamicUser").ok()?;
        if properties.get("DynamicUser") == "yes" {
            return None;
        }
        let name = properties.get("User");
        // A service without `User=` runs as root, whose id is 0.
        User::named(if name.is_empty() { "0" } else { name }).ok()
    }

    /// The users that the services name.
    pub fn users(&self) -> Vec<User> {
        let names =
            self.all().filter_map(|unit| Some(unit.show("User").ok()?.get("User").to_owned()));
        let names: BTreeSet<_> = names.filter(|name| !name.is_empty()).collect();
        names.iter().filter_map(|name| User::named(name).ok()).collect()
    }

    /// The directories that the services declare as caches, which anybody may empty (`systemd.exec(5)`).
    pub fn caches(&self) -> Vec<PathBuf> {
        let properties = self.all().filter_map(|unit| unit.show("CacheDirectory").ok());
        let names = properties.flat_map(|properties| words(properties.get("CacheDirectory")));
        // With `DynamicUser=`, the directory is below `private`.
        let possible_paths = |name: String| {
            ["/var/cache", "/var/cache/private"].map(|top| Path::new(top).join(path_in(&name)))
        };
        names.flat_map(possible_paths).collect()
    }

    /// Makes dpkg remove the *covers* before it works, and mount them again afterwards (`--pre-invoke` in dpkg(1),
    /// dpkg.cfg(5)). A cover is a mount that makes an application's data directory inaccessible while the application
    /// runs on another machine. The scripts of packages change the owners of those directories, and would fail on a
    /// cover. It does nothing on a system without dpkg.
    pub fn install_dpkg_hook() -> io::Result<()> {
        let hook = Path::new(DPKG_HOOK);
        if !hook.parent().is_some_and(Path::is_dir) {
            return Ok(());
        }
        let program = tool::shell_word(&own_program()?);
        let line = |option: &str, flag: &str| {
            // `|| true` keeps dpkg working even if litefs-py fails or has been removed.
            format!("{option}=true && {program} app cover{flag} 2>/dev/null || true\n")
        };
        write_unit_file(hook, &(line("pre-invoke", " --lift") + &line("post-invoke", "")))
    }

    /// Removes the drop-ins. It first disables the units, which would otherwise start at boot with old data.
    pub fn uninstall(units: &[&Unit]) -> io::Result<()> {
        // Without a drop-in, no guard has run here, and the unit is still the machine's own.
        let units: Vec<_> = units.iter().filter(|unit| unit.has_drop_in()).collect();
        for unit in &units {
            // A *starter* is the unit that has to be disabled so that this one does not start at boot: itself, or a target
            // that wants it. There may be several. One that is found again after its disabling would loop for ever.
            while let Some(starter) = unit.starter(&mut Vec::new())? {
                systemctl(&["disable", "--", &starter.0])?;
                if unit.starter(&mut Vec::new())?.as_ref() == Some(&starter) {
                    let why = format!("{} still starts at boot; remove what starts it", starter.0);
                    return Err(io::Error::other(why));
                }
            }
        }
        for unit in &units {
            unit.remove_drop_in();
        }
        if units.is_empty() { Ok(()) } else { systemctl(&["daemon-reload"]).map(drop) }
    }

    /// Writes the permits, which let all units start until this time since boot.
    pub fn permit(&self, until: Duration) -> io::Result<()> {
        self.all().try_for_each(|unit| unit.write_permit(until))
    }

    /// The names of the units that have to be started: all except those that a timer or a socket among them triggers.
    fn names_to_start(&self) -> io::Result<Vec<&str>> {
        let mut names = vec![self.main.0.as_str()];
        for unit in &self.others {
            let properties = unit.show("TriggeredBy")?;
            let is_listed = |name: &str| self.others.iter().any(|other| other.0 == name);
            if !properties.get("TriggeredBy").split(' ').any(is_listed) {
                names.push(&unit.0);
            }
        }
        Ok(names)
    }

    /// Starts the units, and returns when they have started, or one has failed to.
    pub fn start(&self) -> io::Result<()> {
        // systemd refuses to start a socket whose service is running.
        let (sockets, others): (Vec<_>, Vec<_>) = self
            .names_to_start()?
            .into_iter()
            .partition(|name| name.rsplit('.').next() == Some("socket"));
        for names in [sockets, others].iter().filter(|names| !names.is_empty()) {
            systemctl(&[&["start", "--"], &names[..]].concat())?;
        }
        Ok(())
    }

    /// A shell command for the user that undoes the disabling of [`Self::uninstall`], and starts the units.
    pub fn enabling_command(&self) -> io::Result<String> {
        let mut names: BTreeSet<_> =
            self.names_to_start()?.into_iter().map(str::to_owned).collect();
        names.extend(self.starters()?);
        // Backslashes in names are doubled for the shell. The sockets come first, for the same reason as in `start`.
        let mut words: Vec<_> = names.iter().map(|name| name.replace('\\', "\\\\")).collect();
        words.sort_by_key(|name| name.rsplit('.').next() != Some("socket"));
        Ok(format!("systemctl enable --now {}", words.join(" ")))
    }

    /// Asks systemd about the main service.
    pub fn main_state(&self) -> io::Result<MainState> {
        let properties = self.main.show("ActiveState,SubState,MainPID,NRestarts")?;
        let state = properties.get("ActiveState");
        let is_restarting = properties.get("SubState").contains("auto-restart");
        let text = format!("{} is {state}", self.main.0);
        Ok(MainState {
            condition: match state {
                "active" | "reloading" | "refreshing" => Condition::Up,
                // A start or a stop is under way. While systemd restarts the service after a crash, it is down instead.
                "activating" | "deactivating" if !is_restarting => Condition::Restarting(text),
                _ => Condition::Down(text),
            },
            pid: properties.get("MainPID").parse().unwrap_or(0),
            restarts: properties.get("NRestarts").parse().unwrap_or(0),
            has_crashed: is_restarting || state == "failed",
            is_inactive: state == "inactive",
        })
    }

    /// The health of the units. Without `observed`, that is the state of the main service. With it, the services that
    /// `app add` saw running have to have processes too, and have to listen on the ports that they had then.
    pub fn condition(
        &self,
        observed: Option<&Observed>,
        query: ConditionQuery,
    ) -> io::Result<Condition> {
        let main = self.main_state()?;
        let Some(observed) = observed else { return Ok(main.condition) };
        // Before its first start, the service is inactive without anybody having stopped it.
        if main.is_inactive && query.stage != Stage::Starting {
            return Ok(Condition::Stopped(format!("somebody has stopped {}", self.main.0)));
        }
        if main.condition != Condition::Up {
            return Ok(main.condition);
        }
        let mut processes = Vec::new();
        let mut condition = Condition::Up;
        for unit in self.all().filter(|unit| unit.is_service()) {
            let unit_processes = unit.processes();
            let was_running = observed.lasting.contains(&unit.0);
            if unit_processes.is_empty() && was_running {
                condition = Condition::Degraded(format!("{} is not running", unit.0));
            }
            processes.extend(unit_processes);
        }
        // The observation stores the ports of all units together, under the empty name.
        let expected = observed.ports_of("").copied().collect();
        Ok(condition.or_worse(Condition::from_ports(
            &self.main.0,
            &expected,
            &listening_ports(&processes, &observed.port_numbers()),
            query,
        )))
    }

    /// These units, together with their members: the units that are `PartOf=` them, and the timers and sockets that
    /// trigger them. A member has to be active, or be wanted or required by its unit. The first service that is not a
    /// `oneshot` becomes the main unit, because Debian's `postgresql.service`, for example, only stands for the real server.
    pub fn with_members(&self) -> io::Result<Self> {
        let mut all: Vec<_> = self.all().cloned().collect();
        // The list grows while it is read, so members of members are found too.
        let mut next = 0;
        while let Some(unit) = all.get(next) {
            next += 1;
            let properties = unit.show("ConsistsOf,TriggeredBy,Wants,Requires")?;
            let names = |property| properties.get(property).split_whitespace();
            let is_wanted =
                |name: &str| names("Wants").chain(names("Requires")).any(|wanted| wanted == name);
            for member in names("ConsistsOf")
                .chain(names("TriggeredBy"))
                .filter_map(|name| Unit::named(name).ok())
            {
                if !all.contains(&member) && (is_wanted(&member.0) || member.is_active()) {
                    all.push(member);
                }
            }
        }
        let is_server = |unit: &Unit| {
            unit.is_service()
                && unit.show("Type").is_ok_and(|properties| properties.get("Type") != "oneshot")
        };
        let main = all.remove(all.iter().position(is_server).unwrap_or(0));
        Ok(Self { main, others: all })
    }

    /// The longest timeout that a service sets for itself in a `property` such as `TimeoutStartUSec`. Returns `None` if
    /// all have systemd's default. Services of the type `oneshot` do not count.
    pub fn own_timeout(&self, property: &str) -> Option<Duration> {
        let default =
            systemctl(&["show", "--value", "--property", &format!("Default{property}")]).ok()?;
        let services = self
            .all()
            .filter(|unit| unit.is_service())
            .filter_map(|unit| unit.show(&format!("Type,{property}")).ok());
        let with_own_timeout = services.filter(|properties| {
            properties.get("Type") != "oneshot" && properties.get(property) != default
        });
        with_own_timeout.map(|properties| timespan(properties.get(property))).max()
    }

    /// The units that make these start at boot.
    pub fn starters(&self) -> io::Result<BTreeSet<String>> {
        let starters =
            self.all().map(|unit| unit.starter(&mut Vec::new())).collect::<io::Result<Vec<_>>>()?;
        Ok(starters.into_iter().flatten().map(|starter| starter.0).collect())
    }

    /// Removes the permits, kills all processes of the units, and waits until they have stopped.
    pub fn kill(&self) {
        self.all().for_each(Unit::remove_permit);
        // The stop is queued first, so that systemd does not take the kill for a crash and restart the units. The second
        // stop waits until they are gone.
        for verb in
            [&["stop", "--no-block"][..], &["kill", "--signal=KILL"], &["stop"], &["reset-failed"]]
        {
            // Each of these fails if there is nothing to do.
            let _ = self.systemctl(verb);
        }
    }

    pub fn processes(&self) -> Vec<u32> {
        self.all().flat_map(Unit::processes).collect()
    }

    /// The user that should own the files which the units see at `path`. Returns `None` if that is root, or
    /// if systemd sets the owner itself, as it does for a state directory.
    pub(crate) fn owner_of(&self, path: &Path) -> io::Result<Option<User>> {
        let services = self.all().filter(|unit| unit.is_service());
        let properties =
            services.map(|unit| unit.show("User,DynamicUser,StateDirectory,WorkingDirectory"));
        let properties = properties.collect::<io::Result<Vec<_>>>()?;
        if properties.iter().flat_map(Properties::state_directories).any(|state| state == path) {
            return Ok(None);
        }
        // The deciding service is the one whose working directory is at or below `path`, or else the main one.
        let works_there = |service: &&Properties| service.working_directory().starts_with(path);
        let Some(service) = properties.iter().find(works_there).or(properties.first()) else {
            return Ok(None);
        };
        if service.get("User").is_empty() || service.get("DynamicUser") == "yes" {
            return Ok(None);
        }
        User::named(service.get("User")).map(Some)
    }

    /// Changes the owner of `directory` on the replicated mount, which the units see at `path`, to their user.
    /// Distributions number their system users in the order of installation, so the user's id can differ from that on the
    /// previous machine. This is for an application without [`Observed`], which would list the owners of its files.
    pub fn chown_to_service_user(&self, directory: &Path, path: &Path) -> io::Result<()> {
        let Some(User { uid, gid, .. }) = self.owner_of(path)? else { return Ok(()) };
        let metadata = directory.metadata()?;
        // A directory of root gets a new owner only while it is empty, because the files in it may be meant to be root's.
        if metadata.uid() == 0 {
            // The application's top directory still counts as empty if it has only `HOST_DIRECTORY`, in which the other
            // replicated directories are stored.
            let mut entries = directory.read_dir()?.flatten();
            let is_new = entries.all(|entry| entry.file_name() == HOST_DIRECTORY);
            return if is_new { chown(directory, Some(uid), Some(gid)) } else { Ok(()) };
        }
        owners::give(directory, uid, gid)
    }
}
