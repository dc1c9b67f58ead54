//! Inspects a systemd service for `app add` and `app update`, to learn what another machine needs to run it.
//!
//! An [`Inspection`] collects what is learnt about one application. [`Inspection::find_units`] runs first, and fills in
//! its `pids` and their details, `processes`. Then [`Inspection::observe_units`] writes three results:
//!
//! - `stored_facts` ([`Observed`]) is stored for all machines: the service's users, configuration files, ports and
//!   Debian packages. Its `needs` are what each machine has to provide, such as the user `git` or a free port 3000.
//!   For an update, the facts begin as those that were stored before, so a stopped service keeps its known ports.
//! - `local_paths` has what the service writes and each machine keeps for itself, such as `/var/log/gitea`.
//! - `notes` has remarks for the user.
//!
//! A *place* is a directory or file of the service that is kept on the replicated mount. The service expects it at the
//! place's `usual_path`, such as `/var/lib/gitea`.
//!
//! The parameter `settings` has the options of litefs-py for this application. In `settings_roots` and
//! `settings_files`, the word means the service's own configuration.

use super::Inspection;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use litefs_py_base::accounts::Accounts;
use litefs_py_base::procfs::Stat;
use litefs_py_guard::error::GuardError;
use litefs_py_guard::needs::Need;
use litefs_py_guard::observation::{
    Observed, Process, is_interpreter, list, listening_ports, numbers_in,
};
use litefs_py_guard::places::{Place, is_machine_specific};
use litefs_py_guard::settings::Settings;
use litefs_py_guard::systemd::software::{packages_of, settings_files};
use litefs_py_guard::systemd::{DropInPersistence, Evidence, Units};

impl Inspection {
    /// Checks `units`, adds those that belong to them, such as their sockets and timers, and finds their processes.
    pub(super) fn find_units(&mut self, units: &mut Units) -> Result<(), GuardError> {
        // Each unit has to exist, and to accept a drop-in that survives a reboot.
        units.all().try_for_each(|unit| unit.check(DropInPersistence::Lasting))?;
        *units = units.with_members().map_err(|error| units.main.failure(error.to_string()))?;
        self.pids = units.processes();
        self.processes = self.pids.iter().filter_map(|pid| Process::from_pid(*pid)).collect();
        Ok(())
    }

    /// Records the users, configuration files, ports and packages of systemd units, and the files that they write
    /// outside the places.
    pub(super) fn observe_units(&mut self, units: &Units, settings: &Settings, places: &[Place]) {
        let evidence = collect_path_evidence(units, &self.processes);
        let data_paths: Vec<_> =
            places.iter().filter_map(|place| place.usual_path.clone()).collect();
        let is_replicated = |path: &Path| {
            path.starts_with(&settings.mount) || data_paths.iter().any(|top| path.starts_with(top))
        };

        // Users and groups are recorded by name, because their numbers differ between machines.
        let facts = &mut self.stored_facts;
        let users = Accounts::users().names_of(evidence.uids.iter().copied());
        facts.users.extend(users.iter().cloned());
        facts
            .groups
            .extend(Accounts::groups().names_of(self.processes.iter().map(|process| process.gid)));

        // `settings_roots` are the paths in `/etc` that seem to be the service's configuration, and `settings_files` the
        // files below them. Replicated and local paths are left out.
        facts.settings_roots.extend(evidence.configuration_paths(&data_paths));
        facts.settings_files = settings_files(
            &facts.settings_roots,
            &[&data_paths[..], &settings.path_choices.local].concat(),
        );

        if !self.pids.is_empty() {
            self.observe_running_units(units, settings, users);
        } else if facts.ports.is_empty() {
            self.notes.push("it is not running here, so its ports are unknown; app update on its active machine records them".into());
        }
        // `observe_running_units` replaces the needs, so this step, which adds one, comes after it.
        self.observe_packages(units, &is_replicated);

        // The files that the service writes outside the places, such as logs, stay on each machine.
        let written = self.processes.iter().flat_map(|process| &process.written);
        let unreplicated = written.filter(|path| {
            path.is_file()
                && !is_replicated(path)
                && !path.starts_with("/dev")
                && !path.starts_with("/run")
        });
        self.local_paths = unreplicated.map(|file| local_path_for(file)).collect();

        if !self.stored_facts.settings_roots.is_empty() {
            let roots = list(self.stored_facts.settings_roots.iter().map(|root| root.display()));
            self.notes.push(format!(
                "each machine needs the settings in {roots}; app list says where they differ"
            ));
        }
    }

    /// Records what only a running service shows: its ports, and which of its units have processes (`lasting`). It
    /// replaces all earlier needs with two kinds: that these `users` exist, and that the ports are free.
    fn observe_running_units(
        &mut self,
        units: &Units,
        settings: &Settings,
        users: BTreeSet<String>,
    ) {
        let facts = &mut self.stored_facts;
        let ports = listening_ports(&self.pids, &possible_fixed_ports(&self.pids, settings, facts));
        facts.needs = users.into_iter().map(Need::User).collect();
        // A port that is bound to one of this machine's own addresses cannot be checked on another machine.
        let on_any_machine = ports.iter().filter(|port| port.ip.is_none_or(|ip| ip.is_loopback()));
        facts.needs.extend(on_any_machine.copied().map(Need::FreePort));
        // The ports of a Compose project are keyed by service. Those of systemd units all have the empty key.
        facts.ports = [(String::new(), ports)].into();
        let long_running_units =
            units.all().filter(|unit| unit.is_active() && !unit.processes().is_empty());
        facts.lasting = long_running_units.map(|unit| unit.0.clone()).collect();
    }

    /// Records the Debian packages that have the unit files and the main program. If that program is neither packaged
    /// nor replicated, each machine needs a file at its path.
    fn observe_packages(&mut self, units: &Units, is_replicated: &dyn Fn(&Path) -> bool) {
        let unit_files = units.all().filter_map(|unit| {
            Some(PathBuf::from(unit.show("FragmentPath").ok()?.get("FragmentPath")))
        });
        let main_process = units
            .main
            .show("MainPID")
            .ok()
            .and_then(|properties| Process::from_pid(properties.get("MainPID").parse().ok()?));
        let main_program =
            main_process.map(|process| process.program).filter(|program| !is_interpreter(program));
        let files: Vec<_> =
            unit_files.filter(|file| file.is_absolute()).chain(main_program.clone()).collect();
        self.stored_facts.packages.extend(packages_of(&files));
        // The path of a packaged program is not required, because it may change with the package's version.
        if let Some(program) = main_program
            && packages_of(std::slice::from_ref(&program)).is_empty()
            && !is_replicated(&program)
            && self.processes.iter().any(|process| process.program == program)
        {
            self.stored_facts.needs.push(Need::Path(program));
        }
    }
}

/// Collects the clues from which a service's directories are derived: its processes, its units' names, and its users
/// other than root.
pub(super) fn collect_path_evidence<'a>(units: &Units, processes: &'a [Process]) -> Evidence<'a> {
    let users = Accounts::users();
    let configured_uids = units
        .all()
        .filter_map(|unit| Some(users.named(unit.show("User").ok()?.get("User"))?.number));
    let uids = processes
        .iter()
        .map(|process| process.uid)
        .chain(configured_uids)
        .filter(|uid| *uid != 0)
        .collect();
    Evidence { processes, names: units.all().map(|unit| unit.stem().to_owned()).collect(), uids }
}

/// The numbers that may be fixed ports of a service: its known ports, and all numbers in its command lines, environment
/// and configuration files. A port in the kernel's ephemeral range is taken to be random unless it is among these.
/// This call blocks.
fn possible_fixed_ports(pids: &[u32], settings: &Settings, facts: &Observed) -> BTreeSet<u16> {
    let of_process = |pid| ["cmdline", "environ"].map(|name| format!("/proc/{pid}/{name}").into());
    // Only top-level processes count. One may choose a random port for its child and pass it on, as `JupyterHub` does.
    let is_top = |pid: &&u32| Stat::read(pid).is_some_and(|stat| !pids.contains(&stat.parent()));
    let files =
        pids.iter().filter(is_top).flat_map(of_process).chain(facts.settings_files.iter().cloned());
    let mut numbers = facts.port_numbers();
    // `--to` has the addresses on which the user says that the application listens.
    numbers.extend(settings.app_addresses.iter().map(std::net::SocketAddr::port));
    for content in files.filter_map(|file: PathBuf| std::fs::read(file).ok()) {
        numbers.extend(numbers_in(&String::from_utf8_lossy(&content)));
    }
    numbers
}

/// The path that stands for an unreplicated file in the list of local paths. That is the file itself, or its directory
/// if that is the application's own one for logs, caches or temporary files, such as `/var/log/gitea`.
fn local_path_for(file: &Path) -> PathBuf {
    match file.parent() {
        // The root counts as a component, so `/var/log` has three.
        Some(parent) if is_machine_specific(parent) && parent.iter().count() > 3 => {
            parent.to_owned()
        }
        _ => file.to_owned(),
    }
}
