//! Inspects an application on this machine through `/proc`, systemd and Docker, to learn what other machines need to
//! run it.
//!
//! `app add` and `app update` use it while they plan, and it changes nothing on the machine. The application is a
//! command, some systemd units (a *service*), or a Docker Compose *project*.
//!
//! 1. [`Observation::begin`] finds its processes and containers. It proposes the *places*, the directories and files
//!    that will be kept on the replicated mount, by adding them to the user's `--replicate` in `settings.choices`.
//! 2. The caller resolves the settings to a [`Payload`], which is the application with its final places.
//! 3. [`Observation::complete`] records the users, ports, packages and programs, and enforces the rule below.
//!
//! The resulting [`Observed`] goes into the application's stored *definition*. The *guard*, which supervises the
//! application on each machine, checks its machine against that before it offers to take over.
//!
//! # Rules
//!
//! - **All data are accounted for.** Each path at which the application has files has to be *decided*: either it is
//!   replicated (`--replicate`), or it is *local* (`--local`), which means that each machine has its own. Otherwise the
//!   plan is refused, so no planned move leaves known data behind. Afterwards the guard *confines* a service or a
//!   command: it can write only to the mount, to the decided paths, and to the directories for temporary files, logs,
//!   caches and outgoing mail. Without this, the uploads could be in `/srv`, the cluster would report `safe`, and a
//!   failover would leave all of them behind.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::Code;
use litefs_py_base::accounts::Accounts;
use litefs_py_base::hex;
use litefs_py_base::procfs::Stat;
use litefs_py_guard::accounts::User;
use litefs_py_guard::compose::layer::{ChangedFile, Layer, directories_of};
use litefs_py_guard::compose::{
    Container, Docker, Layout, Model, Project, ProjectContainers, choose_written_files,
    is_mount_of_place, observe_needs,
};
use litefs_py_guard::confinement::{Writable, directory_to_choose, mailboxes_of};
use litefs_py_guard::error::GuardError;
use litefs_py_guard::gaps::is_database;
use litefs_py_guard::needs::Need;
use litefs_py_guard::observation::{
    Observed, Process, is_interpreter, list, listening_ports, mapped_code, numbers_in, path_in,
};
use litefs_py_guard::parents::Parents;
use litefs_py_guard::payload::Payload;
use litefs_py_guard::places::{
    Choices, ContainerPath, Place, belongs_to_the_machine, refuse_undecided,
};
use litefs_py_guard::programs;
use litefs_py_guard::settings::{Settings, Workload};
use litefs_py_guard::survey::{Survey, outermost};
use litefs_py_guard::systemd::software::{packages_of, settings_files};
use litefs_py_guard::systemd::{DropIn, Evidence, Units};
use litefs_py_guard::tree::TreeSize;

/// All that has been learnt about an application on this machine.
#[derive(Default)]
pub(super) struct Observation {
    /// The part that is stored in the definition.
    pub observed: Observed,
    /// The processes that the application has on this machine now.
    pub pids: Vec<u32>,
    /// The existing containers of a Compose project.
    pub started: ProjectContainers,
    /// The paths that the application writes and that stay local, beyond those that the user has named.
    pub local: BTreeSet<PathBuf>,
    /// What the containers of a project have written outside their volumes.
    pub containers: ContainerLayers,
    /// The paths that stay in the containers' writable layers, as text for the user that also names the service.
    pub local_in_containers: BTreeSet<String>,
    /// The paths in the containers that are replicated or local.
    pub decided: Vec<PathBuf>,
    /// What the user has given to `--replicate`, without the paths that [`Self::begin`] has added.
    replicated_by_user: Vec<PathBuf>,
    /// Whether this is an addition, and not an update.
    is_new: bool,
    /// Remarks for the user.
    pub notes: Vec<String>,
    /// The details of `pids`, such as the files that they write. They are read only for a service.
    processes: Vec<Process>,
}

/// Collects the clues from which a service's directories are derived: its processes, its units' names, and its users
/// other than root.
fn evidence<'a>(units: &Units, processes: &'a [Process]) -> Evidence<'a> {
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
/// and settings files. A port in the kernel's ephemeral range is taken to be random unless it is among these. This
/// blocks.
fn possible_fixed_ports(pids: &[u32], settings: &Settings, observed: &Observed) -> BTreeSet<u16> {
    let of_process = |pid| ["cmdline", "environ"].map(|name| format!("/proc/{pid}/{name}").into());
    // Only top-level processes count. One may choose a random port for its child and pass it on, as `JupyterHub` does.
    let is_top = |pid: &&u32| Stat::read(pid).is_some_and(|stat| !pids.contains(&stat.parent()));
    let files = pids
        .iter()
        .filter(is_top)
        .flat_map(of_process)
        .chain(observed.settings_files.iter().cloned());
    let mut numbers = observed.port_numbers();
    // `--to` has the addresses on which the user says that the application listens.
    numbers.extend(settings.to.iter().map(std::net::SocketAddr::port));
    for content in files.filter_map(|file: PathBuf| std::fs::read(file).ok()) {
        numbers.extend(numbers_in(&String::from_utf8_lossy(&content)));
    }
    numbers
}

/// The owner of a new command's data, as whom the command runs by default. Returns `None` if that is the current user,
/// or if there is no data yet.
fn owner_of_data(settings: &Settings) -> Result<Option<String>, GuardError> {
    let data_directory = [settings.data()];
    let tops = if settings.choices.replicate.is_empty() {
        &data_directory[..]
    } else {
        &settings.choices.replicate
    };
    let owners: BTreeSet<_> =
        tops.iter().filter_map(|top| Some(top.metadata().ok()?.uid())).collect();
    let needs_user_option =
        |why: String| GuardError::Usage(format!("{why}; say with --user whom the command runs as"));
    match Vec::from_iter(owners)[..] {
        [] => Ok(None),
        [uid] if uid == User::current().uid => Ok(None),
        [uid] => match User::named(&uid.to_string()) {
            Ok(user) => Ok(Some(user.name)),
            Err(_) => Err(needs_user_option(format!(
                "its data belongs to the number {uid}, which no user has"
            ))),
        },
        _ => Err(needs_user_option(format!(
            "{} belong to different users",
            list(tops.iter().map(|top| top.display()))
        ))),
    }
}

/// The path that stands for an unreplicated file in the list of local paths. That is the file itself, or its directory
/// if that is the application's own one for logs, caches or temporary files, such as `/var/log/gitea`.
fn local_path_for(file: &Path) -> PathBuf {
    match file.parent() {
        // The root counts as a component, so `/var/log` has three.
        Some(parent) if belongs_to_the_machine(parent) && parent.iter().count() > 3 => {
            parent.to_owned()
        }
        _ => file.to_owned(),
    }
}

impl Observation {
    /// Finds the application's processes and containers, and completes `settings` with its user, its units and the
    /// paths to replicate. For an update, `previous` is the observation in the current definition, if that has one.
    pub async fn begin(
        settings: &mut Settings,
        previous: Option<&Observed>,
        is_new: bool,
    ) -> Result<Self, GuardError> {
        let mut observation = Self {
            observed: previous.cloned().unwrap_or_default(),
            replicated_by_user: settings.choices.replicate.clone(),
            is_new,
            ..Self::default()
        };
        match &mut settings.workload {
            Workload::Command(_) if is_new && settings.user.is_none() => {
                settings.user = owner_of_data(settings)?;
            }
            Workload::Command(_) => {}
            Workload::Units { units, is_derived } => {
                // Each unit has to exist and accept a permanent drop-in. Then add the units that belong to these, such
                // as their sockets and timers.
                units.all().try_for_each(|unit| unit.check(DropIn::Lasting))?;
                *units =
                    units.with_members().map_err(|error| units.main.failure(error.to_string()))?;
                observation.pids = units.processes();
                observation.processes =
                    observation.pids.iter().filter_map(|pid| Process::from_pid(*pid)).collect();
                // `is_derived` says that the places are to be derived from the units. An update skips that on a machine
                // where the service does not run, because the files that its packages have made there would look like
                // data.
                if *is_derived && (is_new || !observation.pids.is_empty()) {
                    let proposed = evidence(units, &observation.processes)
                        .propose(&settings.choices, &settings.mount);
                    settings.choices.replicate.extend(proposed);
                }
            }
            Workload::Compose { invocation, .. } => {
                let docker = Docker::find().await?;
                // Only the error matters: this fails for an engine that a guard cannot use.
                docker.has_systemd_driver().await?;
                if is_new {
                    // Use the files, profiles and name with which the user has started the containers.
                    *invocation = ProjectContainers::invocation(&docker, invocation).await?;
                }
                let model = Model::read(invocation).await?;
                // Refuse Compose keys with an unknown effect, and replicate the single files that containers can write.
                model.config.check_keys()?;
                choose_written_files(&model, &mut settings.choices);
                observation.started = ProjectContainers::find(&docker, &model.config.name).await?;
                observation.pids = observation.started.processes().concat();
                // An update reads the layers only if the project runs here and something is given to `--replicate`.
                // Stopped containers have only what an earlier run on this machine has left.
                let is_running_here = !observation.pids.is_empty();
                if is_new || (is_running_here && !settings.choices.replicate.is_empty()) {
                    observation.containers = ContainerLayers::read(&observation.started)?;
                }
                observation.containers.split_off_container_paths(
                    &model,
                    &mut settings.choices,
                    &observation.observed.in_containers,
                );
            }
        }
        Ok(observation)
    }

    /// Records the rest, once the places are known. Fails if the application has data that would be left behind.
    pub async fn complete(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        // A place's `original` is the path at which the application expects it.
        let single_files = payload.places.iter().filter(|place| place.is_file);
        self.observed.files = single_files.filter_map(|place| place.original.clone()).collect();
        if let Some(units) = payload.units() {
            self.observe_units(units, settings, &payload.places);
        }
        self.observe_programs(settings, payload);

        // Record the owners and modes of the directories above the places, and of the user's project directory, so that
        // other machines can create them. The user's directory is the last of `directories()`.
        let project_directory = payload.project().and_then(|project| project.directories().last());
        let directories =
            payload.usual_paths_outside_docker().filter_map(Path::parent).chain(project_directory);
        self.observed.parents = Parents::observe(directories, &self.observed.parents);

        if project_directory.is_some() {
            self.account_for_containers(settings, payload)?;
        } else {
            self.account_for_machine(settings, payload)?;
        }

        // Warn if this machine cannot confine the application (`gap`), or cannot report the writes that it refuses
        // (`note`). `shares_machine` is set on a `dev` cluster, whose nodes all run on one machine.
        self.notes.extend(payload.confinement.gap());
        if let Some(note) = payload.confinement.note()
            && !settings.shares_machine
        {
            self.notes.push(note);
        }

        // `model` is a project's Compose configuration, and `layout` says which of its volumes are replicated.
        if let Some((project, (model, layout))) = payload.planned_project() {
            self.observed.needs = observe_needs(&project.docker, model, layout).await?;
            self.observe_services(model, &settings.name);
            self.observe_neighbours(project, model, layout).await?;
        }
        Ok(())
    }

    /// Fails if a service or a command has data at a path that is neither replicated nor local. Also records the
    /// caches, and the directories that the guard is to watch because they are still empty.
    fn account_for_machine(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        let mut undecided_paths = BTreeSet::new();

        // Find what the application writes now, but could not write once it is confined.
        if let Some(writable) = payload.confinement.writable() {
            let written = self.processes.iter().flat_map(|process| &process.written);
            let refused = written.filter(|path| path.is_file() && !writable.includes(path));
            undecided_paths.extend(refused.map(|path| directory_to_choose(path).to_owned()));
            // A mail server has no mailbox open between deliveries, so those are looked up by the service's name.
            if self.is_new
                && let Some(units) = payload.units()
            {
                let mailboxes = mailboxes_of(units.main.stem());
                undecided_paths
                    .extend(mailboxes.into_iter().filter(|path| !writable.includes(path)));
            }
            self.note_arguments(settings, writable);
        }

        // A directory about which the user has decided by now needs no watching any more.
        let choices = &settings.choices;
        self.observed
            .watched
            .retain(|path| !choices.is_local(path) && !choices.is_replicated(path));

        // Search the machine for further files of the application. Only an addition does that, because afterwards the
        // guard keeps the application from writing anywhere else. A `dev` cluster (`shares_machine`) skips it too.
        if self.is_new && !settings.shares_machine {
            let units = payload.units();
            let users = units.map_or_else(|| Vec::from_iter(payload.user.clone()), Units::users);
            let caches = units.map_or_default(Units::caches);
            let likely_directories =
                units.map_or_default(|units| evidence(units, &self.processes).named_directories());
            let proposed_places = payload
                .usual_paths_outside_docker()
                .filter(|path| !self.replicated_by_user.iter().any(|given| given == path));
            let search = Survey::new(settings, payload, &self.processes, &users, &caches)
                .search_machine(proposed_places.map(Path::to_owned).collect(), &likely_directories);
            undecided_paths.extend(search.with_data);

            // Caches become local without a question, and so do directories that only have backups or the program.
            let is_local_cache = |path: &PathBuf| {
                path.exists() && !path.is_symlink() && !choices.is_replicated(path)
            };
            self.local.extend(caches.into_iter().filter(is_local_cache).chain(search.unneeded));

            // A service keeps the right to write to directories in which it has no file yet, so their names go into a
            // systemd drop-in. Anybody may have created one, and a line break in its name would add a setting there.
            let has_safe_name =
                |path: &PathBuf| path.to_str().is_some_and(|text| !text.contains(char::is_control));
            self.observed.watched = match units {
                Some(_) => search.empty.into_iter().filter(has_safe_name).collect(),
                None => BTreeSet::new(),
            };
        }

        // This fails, and lists the paths, unless there are none.
        refuse_undecided(&settings.name, outermost(undecided_paths))
    }

    /// Warns about the directories and databases that a command names in its arguments, but will not be able to write.
    fn note_arguments(&mut self, settings: &Settings, writable: &Writable) {
        if let Workload::Command(words) = &settings.workload {
            let paths = words.iter().skip(1).filter_map(|word| path_in(word.as_encoded_bytes()));
            let read_only = paths
                .filter(|path| !writable.includes(path) && (path.is_dir() || is_database(path)));
            self.notes.extend(read_only.map(|path| {
                format!(
                    "it can only read {}; if it writes there, give --replicate or --local",
                    path.display()
                )
            }));
        }
    }

    /// Records which paths inside the containers of a project are decided. For an addition, it fails if the containers
    /// have data at any other path outside their volumes.
    fn account_for_containers(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        // The paths inside containers that the user has given to `--replicate`, and to `--local`.
        let replicated = &settings.choices.in_containers;
        let local = &payload.accepted;
        self.observed.in_containers.clone_from(replicated);
        self.notes.extend(replicated.iter().map(|directory| {
            format!(
                "{} of {} becomes a volume, so a later image changes no file there",
                directory.path.display(),
                directory.service
            )
        }));
        self.decided = replicated
            .iter()
            .map(|directory| directory.path.clone())
            .chain(local.clone())
            .collect();
        if !self.is_new {
            return Ok(());
        }
        let report = self.containers.classify(&self.decided, local);
        self.local_in_containers = report.local;
        self.notes.extend(report.notes);
        refuse_undecided("outside its volumes, the project", outermost(report.undecided))
    }

    /// Hashes the programs that no Debian package owns, so that only machines with the same files take over. They are
    /// those on the command line, the main process's script, and the code that it has mapped from its program's
    /// directory.
    fn observe_programs(&mut self, settings: &Settings, payload: &Payload) {
        if payload.project().is_some() || settings.shares_machine {
            return;
        }
        let is_unpackaged_code = |path: &PathBuf| {
            // `belongs_to_the_machine` holds for devices, temporary files, logs and caches.
            let is_data = path.starts_with(&settings.mount)
                || payload.usual_paths_outside_docker().any(|place| path.starts_with(place))
                || belongs_to_the_machine(path);
            !is_data
                && !path.starts_with("/etc")
                && path.canonicalize().is_ok_and(|real| packages_of(&[real]).is_empty())
        };
        let on_command_line = Code::read(settings, payload).paths.into_keys();
        let mut paths: BTreeSet<_> =
            on_command_line.filter(|path| path.is_file() && is_unpackaged_code(path)).collect();

        // With a link such as `current -> releases/7`, a running process shows the paths of one release, which the next
        // deployment replaces. So its paths are added only if the command line uses no link.
        let has_links =
            paths.iter().any(|path| path.canonicalize().is_ok_and(|real| real != *path));
        if let Some(units) = payload.units() {
            match units.main_state().ok().and_then(|state| Process::from_pid(state.pid)) {
                Some(_) if has_links => {}
                Some(main) if is_interpreter(&main.program) => {
                    paths.extend(main.script.filter(is_unpackaged_code));
                }
                Some(main) => {
                    if let Some(directory) = main.program.parent()
                        && is_unpackaged_code(&main.program)
                    {
                        paths.extend(
                            mapped_code(main.pid)
                                .into_iter()
                                .filter(|file| file.starts_with(directory)),
                        );
                    }
                }
                // The service does not run here, so the programs that the previous definition lists are kept.
                None => paths
                    .extend(self.observed.programs.keys().filter(|path| path.is_file()).cloned()),
            }
        }

        self.observed.programs = programs::read(&paths);
        if let Some(first) = paths.first() {
            self.notes.push(format!(
                "no package owns {}, so a machine is a standby only while it has the same file",
                first.display()
            ));
        } else if payload.units().is_some() && self.observed.packages.is_empty() && self.is_new {
            self.notes.push("no Debian package has it, so you have to keep its version the same on all machines".into());
        }
    }

    /// Records the users, settings files, ports and packages of systemd units, and the files that they write outside
    /// the places.
    fn observe_units(&mut self, units: &Units, settings: &Settings, places: &[Place]) {
        let evidence = evidence(units, &self.processes);
        let data_paths: Vec<_> = places.iter().filter_map(|place| place.original.clone()).collect();
        let is_replicated = |path: &Path| {
            path.starts_with(&settings.mount) || data_paths.iter().any(|top| path.starts_with(top))
        };

        // Users and groups are recorded by name, because their numbers differ between machines.
        let observed = &mut self.observed;
        let users = Accounts::users().names_of(evidence.uids.iter().copied());
        observed.users.extend(users.iter().cloned());
        observed
            .groups
            .extend(Accounts::groups().names_of(self.processes.iter().map(|process| process.gid)));

        // The "roots" are the paths in `/etc` that seem to be the service's configuration. Decided paths are left out.
        observed.settings_roots.extend(evidence.settings_roots(&data_paths));
        observed.settings_files = settings_files(
            &observed.settings_roots,
            &[&data_paths[..], &settings.choices.local].concat(),
        );

        if !self.pids.is_empty() {
            self.observe_running_units(units, settings, users);
        } else if observed.ports.is_empty() {
            self.notes.push("it is not running here, so its ports are unknown; app update on its active machine records them".into());
        }
        self.observe_packages(units, &is_replicated);

        // The files that the service writes outside the places, such as logs, stay on each machine.
        let written = self.processes.iter().flat_map(|process| &process.written);
        let unreplicated = written.filter(|path| {
            path.is_file()
                && !is_replicated(path)
                && !path.starts_with("/dev")
                && !path.starts_with("/run")
        });
        self.local = unreplicated.map(|file| local_path_for(file)).collect();

        if !self.observed.settings_roots.is_empty() {
            let roots = list(self.observed.settings_roots.iter().map(|root| root.display()));
            self.notes.push(format!(
                "each machine needs the settings in {roots}; app list says where they differ"
            ));
        }
    }

    /// Records what only a running service shows: its ports, and which of its units have processes. The *needs*, which
    /// each machine has to meet, are replaced by these `users` and by those ports being free.
    fn observe_running_units(
        &mut self,
        units: &Units,
        settings: &Settings,
        users: BTreeSet<String>,
    ) {
        let observed = &mut self.observed;
        let ports =
            listening_ports(&self.pids, &possible_fixed_ports(&self.pids, settings, observed));
        observed.needs = users.into_iter().map(Need::User).collect();
        // A port that is bound to one of this machine's own addresses cannot be checked on another machine.
        let on_any_machine = ports.iter().filter(|port| port.ip.is_none_or(|ip| ip.is_loopback()));
        observed.needs.extend(on_any_machine.copied().map(Need::FreePort));
        // The key is the name of a project's service. All units share the empty one.
        observed.ports = [(String::new(), ports)].into();
        let with_processes =
            units.all().filter(|unit| unit.is_active() && !unit.processes().is_empty());
        observed.lasting = with_processes.map(|unit| unit.0.clone()).collect();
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
        self.observed.packages.extend(packages_of(&files));
        // The path of a packaged program is not required, because it may change with the package's version.
        if let Some(program) = main_program
            && packages_of(std::slice::from_ref(&program)).is_empty()
            && !is_replicated(&program)
            && self.processes.iter().any(|process| process.program == program)
        {
            self.observed.needs.push(Need::Path(program));
        }
    }

    /// Records the ports and the host names of a project's services, and which of them are unhealthy already.
    fn observe_services(&mut self, model: &Model, application: &str) {
        let observed = &mut self.observed;
        observed.ports.extend(self.started.ports(&observed.port_numbers()));
        observed.ports.retain(|service, _| model.config.services.contains_key(service));
        if !self.pids.is_empty() {
            observed.unhealthy = self
                .started
                .running()
                .filter(|container| container.is_unhealthy())
                .map(|container| container.service().to_owned())
                .collect();
        }
        let earlier_hostnames = std::mem::take(&mut observed.hostnames);
        for (name, service) in &model.config.services {
            let container = self.started.container_of(name);
            // Docker gives each new container a random host name, which an application may store in its data. So the
            // name is fixed: to the recorded one, or else the present container's, or else 12 hexadecimal digits like
            // Docker's.
            if service.keeps_hostname() {
                let present = container.map(|container| container.config.hostname.clone());
                let made_up = || {
                    let hash =
                        <sha2::Sha256 as sha2::Digest>::digest(format!("{application}/{name}"));
                    hex(&hash[..6])
                };
                observed.hostnames.insert(
                    name.clone(),
                    earlier_hostnames.get(name).cloned().or(present).unwrap_or_else(made_up),
                );
            }
            if service.network_mode.as_deref() == Some("host") && service.hostname.is_none() {
                self.notes.push(format!(
                    "{name} has the host name of its machine, which changes at a move"
                ));
            }
            if !self.pids.is_empty() && service.replicas() > 0 && container.is_none() {
                self.notes.push(format!("{name} has no container now, and will be started"));
            }
        }
        self.notes.extend(
            observed
                .unhealthy
                .iter()
                .map(|name| format!("the health check of {name} fails already, so it is ignored")),
        );
    }

    /// Warns about containers outside the project that use its data or its networks.
    async fn observe_neighbours(
        &mut self,
        project: &Project,
        model: &Model,
        layout: &Layout,
    ) -> Result<(), GuardError> {
        let places = layout.places();
        for neighbour in project.neighbours().await? {
            let name = neighbour.name();
            for (mount, place) in neighbour
                .mounts
                .iter()
                .flat_map(|mount| places.iter().map(move |place| (mount, place)))
            {
                // The guard will mount the replicated data over the place's path. A container that binds a directory
                // above that path sees such a later mount only with shared or slave propagation.
                let binds_parent =
                    place.original.as_ref().is_some_and(|path| path.starts_with(&mount.source));
                if is_mount_of_place(mount, place) {
                    self.notes.push(format!(
                        "the container {name} uses {}, and is restarted to see the live data",
                        place.label
                    ));
                } else if binds_parent
                    && !mount.propagation.contains("slave")
                    && !mount.propagation.contains("shared")
                {
                    let source = mount.source.display();
                    self.notes.push(format!("the container {name} sees the live data in {source} only if you bind that with rslave"));
                }
            }
            // No warning is needed for a container of another added application, or for one of `docker compose run`.
            let is_shared =
                |network: &&String| model.config.named_networks().any(|(ours, _)| ours == *network);
            if let Some(network) = neighbour.networks().find(is_shared)
                && !neighbour.is_guarded()
                && !neighbour.is_one_off()
            {
                self.notes.push(format!("the container {name} is in its network {network}, and will not move along unless you add it too"));
            }
        }
        self.notes.dedup();
        Ok(())
    }
}

/// The containers of a Compose project, with the files that they have written outside their volumes. A failover would
/// lose those files. All methods block.
#[derive(Default)]
pub(super) struct ContainerLayers(Vec<ContainerFiles>);

/// One container, with the changed files in its writable layer.
struct ContainerFiles {
    container: Container,
    layer: Layer,
    files: Vec<ChangedFile>,
}

/// The files in the containers' writable layers, sorted by what becomes of them.
#[derive(Default)]
pub(super) struct LayerReport {
    /// The directories with data for which the user still has to give `--replicate` or `--local`.
    pub undecided: BTreeSet<PathBuf>,
    /// Logs, caches, temporary files and what the user has left local, each with its service.
    pub local: BTreeSet<String>,
    pub notes: Vec<String>,
}

impl ContainerLayers {
    /// Reads the writable layers. While the project runs, it skips one-shot containers that have succeeded, because no
    /// other container could read their files.
    pub fn read(started: &ProjectContainers) -> Result<Self, GuardError> {
        let is_running = started.running().next().is_some();
        let read = |container: &Container| {
            let layer = Layer::for_container(container);
            let files =
                layer.files().map_err(GuardError::system("read the layer of a container"))?;
            Ok(ContainerFiles { container: container.clone(), layer, files })
        };
        let containers =
            started.0.iter().filter(|container| !(is_running && container.has_succeeded()));
        containers.map(read).collect::<Result<_, _>>().map(Self)
    }

    /// A path of `--replicate` can mean a directory of the machine, or one inside containers. This moves the second kind
    /// from `choices.replicate` to `choices.in_containers`, once for each service. `previous` are those that the
    /// previous definition has.
    pub fn split_off_container_paths(
        &self,
        model: &Model,
        choices: &mut Choices,
        previous: &BTreeSet<ContainerPath>,
    ) {
        let has_bind_source = |path: &Path| {
            let mut sources = model.config.mounts().filter_map(|(_, entry)| entry.bind_source());
            sources.any(|source| source.starts_with(path))
        };
        for path in std::mem::take(&mut choices.replicate) {
            // Find the services whose containers have written below the path, or for which it was replicated before.
            let is_below = |file: &ChangedFile| {
                file.path.parent().is_some_and(|parent| parent.starts_with(&path))
            };
            let writers = self.0.iter().filter(|entry| entry.files.iter().any(is_below));
            let earlier =
                previous.iter().filter(|old| old.path == path).map(|old| old.service.as_str());
            let services: BTreeSet<_> =
                writers.map(|entry| entry.container.service()).chain(earlier).collect();
            // `/`, and a path from which the project binds something, always mean the machine.
            if services.is_empty() || has_bind_source(&path) || path.parent().is_none() {
                choices.replicate.push(path);
            } else {
                let inside = |service: &str| ContainerPath {
                    service: service.to_owned(),
                    path: path.clone(),
                };
                choices.in_containers.extend(services.into_iter().map(inside));
            }
        }
    }

    /// The container of the service that `directory` names, with the size of what it has written below that path.
    pub fn container_with(&self, directory: &ContainerPath) -> Option<(&Container, TreeSize)> {
        let ContainerFiles { container, files, .. } =
            self.0.iter().find(|entry| entry.container.serves(&directory.service))?;
        let below = || files.iter().filter(|file| file.path.starts_with(&directory.path));
        Some((
            container,
            TreeSize {
                files: below().count() as u64,
                bytes: below().map(ChangedFile::bytes).sum(),
            },
        ))
    }

    /// Sorts the files in the writable layers by what becomes of them. `decided` are the paths in the containers that
    /// the user has given to `--replicate` or `--local`, and `local` are only those of `--local`.
    pub fn classify(&self, decided: &[PathBuf], local: &[PathBuf]) -> LayerReport {
        let mut report = LayerReport::default();
        for ContainerFiles { container, layer, files } in &self.0 {
            let service = container.service();
            // A file "matters" unless it is below a decided path, or is "disposable": a log, a cache or a temporary
            // file. Of those that matter, a new container writes again what this one wrote during its last start, and
            // the settings from its first start. Any other file may be data.
            let ready_time = None;
            let is_written_at_start = |file: &&ChangedFile| {
                layer.is_of_last_start(file, ready_time)
                    || (file.path.starts_with("/etc") && layer.is_of_first_start(file))
            };
            let (written_at_start, data): (Vec<_>, Vec<_>) =
                files.iter().filter(|file| file.matters(decided)).partition(is_written_at_start);
            report.undecided.extend(directories_of(data.into_iter()));

            // List for the user what stays behind: the `--local` path above a file, or else its disposable directory.
            let staying = files.iter().filter_map(|file| {
                let local_path =
                    local.iter().find(|top| file.path.starts_with(top)).map(PathBuf::as_path);
                let is_worth_listing = |path: &&Path| {
                    !path.ends_with("__pycache__")
                        && !decided.iter().any(|top| path.starts_with(top))
                };
                local_path.or_else(|| file.disposable_path().filter(is_worth_listing))
            });
            report.local.extend(staying.map(|path| format!("{} of {service}", path.display())));
            if !written_at_start.is_empty() {
                let directories = directories_of(written_at_start.into_iter());
                report.notes.push(format!(
                    "{service} has written to {} as it started, and its next container has to do that again",
                    list(directories.iter().map(|directory| directory.display()))
                ));
            }
        }
        report
    }
}
