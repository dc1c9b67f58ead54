//! The systemd units of one application, which start and stop together.
//!
//! A *guard* supervises the application, and lets it run on only one machine at a time. It [installs](Units::install)
//! drop-ins that let a unit start only with a *permit*, a file that is valid while this machine may run the
//! application. It then starts the units, checks their [`Condition`], and kills them when that permission ends.
//! Health checks expect the services and ports that `litefs-py app add` has [`Observed`] when it took the application
//! over. All functions here block the calling thread.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::unit::{DropInPersistence, PERMIT_DROP_IN, Unit, WRITES_DROP_IN, systemctl};
use crate::confinement::Writable;
use crate::health::{Condition, ConditionQuery, Stage};
use crate::observation::{Observed, listening_ports};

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
    /// them. With `None`, writes are not limited.
    pub fn install(
        &self,
        application: &str,
        persistence: DropInPersistence,
        writable: Option<&Writable>,
    ) -> io::Result<()> {
        self.all().try_for_each(|unit| unit.install_drop_in(application, persistence))?;
        self.confine(writable, persistence)?;
        self.all().try_for_each(|unit| unit.reload_unless_loaded(PERMIT_DROP_IN))?;
        self.all()
            .filter(|unit| unit.is_service())
            .try_for_each(|unit| unit.reload_unless_loaded(WRITES_DROP_IN))
    }

    /// Removes the drop-ins. It first disables the units, which would otherwise start at boot with old data.
    pub fn uninstall(units: &[&Unit]) -> io::Result<()> {
        // Without a drop-in, no guard has run here, and the unit is still the machine's own.
        let units: Vec<_> = units.iter().filter(|unit| unit.has_lasting_drop_in()).collect();
        for unit in &units {
            // Several units may have to be disabled. One that is found again after its disabling would loop for ever.
            while let Some(starter) = unit.boot_starter()? {
                systemctl(&["disable", "--", &starter.0])?;
                if unit.boot_starter()?.as_ref() == Some(&starter) {
                    let why = format!("{} still starts at boot; remove what starts it", starter.0);
                    return Err(io::Error::other(why));
                }
            }
        }
        for unit in &units {
            unit.remove_drop_ins();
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

    /// A shell command for the user that enables and starts the units again after [`Self::uninstall`].
    pub fn enabling_command(&self) -> io::Result<String> {
        let mut names: BTreeSet<_> =
            self.names_to_start()?.into_iter().map(str::to_owned).collect();
        names.extend(self.boot_starters()?);
        // Backslashes in names are doubled for the shell. The sockets come first, for the same reason as in `start`.
        let mut words: Vec<_> = names.iter().map(|name| name.replace('\\', "\\\\")).collect();
        words.sort_by_key(|name| name.rsplit('.').next() != Some("socket"));
        Ok(format!("systemctl enable --now {}", words.join(" ")))
    }

    /// Asks systemd about the main service.
    pub fn main_state(&self) -> io::Result<MainState> {
        let properties = self.main.show("ActiveState,SubState,MainPID,NRestarts")?;
        let state = properties.get("ActiveState");
        let is_restarting_after_crash = properties.get("SubState").contains("auto-restart");
        let text = format!("{} is {state}", self.main.0);
        Ok(MainState {
            condition: match state {
                "active" | "reloading" | "refreshing" => Condition::Up,
                // A start or a stop is under way. While systemd restarts the service after a crash, it is down instead.
                "activating" | "deactivating" if !is_restarting_after_crash => {
                    Condition::Restarting(text)
                }
                _ => Condition::Down(text),
            },
            pid: properties.get("MainPID").parse().unwrap_or(0),
            restarts: properties.get("NRestarts").parse().unwrap_or(0),
            has_crashed: is_restarting_after_crash || state == "failed",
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

    /// The enabled units that make these start at boot, one for each.
    pub fn boot_starters(&self) -> io::Result<BTreeSet<String>> {
        let starters = self.all().map(Unit::boot_starter).collect::<io::Result<Vec<_>>>()?;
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
}
