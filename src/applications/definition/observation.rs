//! Inspects an application on this machine through `/proc`, systemd and Docker, to learn what other machines need to
//! run it.
//!
//! `app add` and `app update` use it while they plan, and it changes nothing on the machine. [`Observation::begin`]
//! finds the processes and proposes the *places*, the directories and files that will be kept on the replicated mount.
//! Once the caller has resolved the settings to a [`Payload`] (the command, units or Compose project with its places),
//! [`Observation::complete`] records the users, ports, packages and programs. The resulting [`Observed`] goes into the
//! stored *definition*, and the *guard* that supervises the application on each machine checks that machine against it.
//!
//! # Rules
//!
//! - **All data are accounted for.** The plan covers each path at which the application has files: it is replicated, or
//!   it is *local*, which means that each machine has its own. Otherwise the plan is refused, and no planned move
//!   leaves known data behind. Afterwards the guard lets a service or a command write only to the mount, to those
//!   paths, and to the directories for temporary files, logs, caches and outgoing mail. Without this, the uploads could
//!   be in `/srv`, the cluster would report `safe`, and a failover would leave all of them behind.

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
use litefs_py_guard::places::{Choices, ContainerPath, Place, belongs_to_the_machine, undecided};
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
    pub containers: ContainerLayers,
    /// The paths that stay in the containers' writable layers, as text for the user that also names the service.
    pub local_in_containers: BTreeSet<String>,
    /// The paths in the containers that are replicated or local.
    pub decided: Vec<PathBuf>,
    /// What the user has given to `--replicate`.
    given: Vec<PathBuf>,
    /// Whether this is an addition, and not an update.
    is_new: bool,
    /// Remarks for the user.
    pub notes: Vec<String>,
    processes: Vec<Process>,
}

/// Collects the clues from which a service's directories are derived: its processes, its units' names, and its users
/// other than root.
fn evidence<'a>(units: &Units, processes: &'a [Process]) -> Evidence<'a> {
    let users = Accounts::users();
    let named = units
        .all()
        .filter_map(|unit| Some(users.named(unit.show("User").ok()?.get("User"))?.number));
    let uids =
        processes.iter().map(|process| process.uid).chain(named).filter(|uid| *uid != 0).collect();
    Evidence { processes, names: units.all().map(|unit| unit.stem().to_owned()).collect(), uids }
}

/// The numbers that may be fixed ports of a service: its known ports, and all numbers in its command lines, environment
/// and settings files. This blocks.
fn named_numbers(pids: &[u32], settings: &Settings, observed: &Observed) -> BTreeSet<u16> {
    let of_process = |pid| ["cmdline", "environ"].map(|name| format!("/proc/{pid}/{name}").into());
    // Only top-level processes count. One may choose a random port for its child and pass it on, as `JupyterHub` does.
    let is_top = |pid: &&u32| Stat::read(pid).is_some_and(|it| !pids.contains(&it.parent()));
    let files = pids
        .iter()
        .filter(is_top)
        .flat_map(of_process)
        .chain(observed.settings_files.iter().cloned());
    let mut numbers = observed.port_numbers();
    numbers.extend(settings.to.iter().map(std::net::SocketAddr::port));
    for content in files.filter_map(|file: PathBuf| std::fs::read(file).ok()) {
        numbers.extend(numbers_in(&String::from_utf8_lossy(&content)));
    }
    numbers
}

/// The owner of a new command's data, as whom the command runs by default. Returns `None` if that is the current user,
/// or if there is no data yet.
fn owner_of_data(settings: &Settings) -> Result<Option<String>, GuardError> {
    let own = [settings.data()];
    let tops =
        if settings.choices.replicate.is_empty() { &own[..] } else { &settings.choices.replicate };
    let owners: BTreeSet<_> =
        tops.iter().filter_map(|top| Some(top.metadata().ok()?.uid())).collect();
    let ask =
        |why: String| GuardError::Usage(format!("{why}; say with --user whom the command runs as"));
    match Vec::from_iter(owners)[..] {
        [] => Ok(None),
        [uid] if uid == User::current().uid => Ok(None),
        [uid] => match User::named(&uid.to_string()) {
            Ok(user) => Ok(Some(user.name)),
            Err(_) => Err(ask(format!("its data belongs to the number {uid}, which no user has"))),
        },
        _ => Err(ask(format!(
            "{} belong to different users",
            list(tops.iter().map(|top| top.display()))
        ))),
    }
}

impl Observation {
    /// Fails if a service or a command has data at a path that is neither replicated nor local. Also records the
    /// caches, and the directories that the guard is to watch because they are still empty.
    fn account_for_machine(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        let mut open = BTreeSet::new();
        if let Some(writable) = payload.confinement.writable() {
            let written = self.processes.iter().flat_map(|process| &process.written);
            let refused = written.filter(|path| path.is_file() && !writable.includes(path));
            open.extend(refused.map(|path| directory_to_choose(path).to_owned()));
            let units = if self.is_new { payload.units() } else { None };
            let mailboxes = units.map_or_default(|units| mailboxes_of(units.main.stem()));
            open.extend(mailboxes.into_iter().filter(|path| !writable.includes(path)));
            self.note_arguments(settings, writable);
        }
        let choices = &settings.choices;
        self.observed.watched.retain(|it| !choices.is_local(it) && !choices.is_replicated(it));
        // Only an addition searches the machine. Afterwards, the guard keeps the application from writing anywhere else.
        if self.is_new && !settings.shares_machine {
            let units = payload.units();
            let users = units.map_or_else(|| Vec::from_iter(payload.user.clone()), Units::users);
            let caches = units.map_or_default(Units::caches);
            let hints =
                units.map_or_default(|units| evidence(units, &self.processes).named_directories());
            let derived =
                payload.own_paths().filter(|path| !self.given.iter().any(|it| it == path));
            let found = Survey::new(settings, payload, &self.processes, &users, &caches)
                .search_machine(derived.map(Path::to_owned).collect(), &hints);
            open.extend(found.with_data);
            let is_unused_cache =
                |it: &PathBuf| !it.exists() || it.is_symlink() || choices.is_replicated(it);
            self.local
                .extend(caches.into_iter().filter(|it| !is_unused_cache(it)).chain(found.unneeded));
            // Anybody may have created such a directory, and a line break in its name would add a setting to a systemd
            // drop-in.
            let is_plain =
                |path: &PathBuf| path.to_str().is_some_and(|it| !it.contains(char::is_control));
            self.observed.watched =
                units.map_or_default(|_| found.empty.into_iter().filter(is_plain).collect());
        }
        undecided(&settings.name, outermost(open))
    }

    /// Fails if a new Compose project has data in its containers that are neither replicated nor local.
    fn account_for_containers(
        &mut self,
        settings: &Settings,
        payload: &Payload,
    ) -> Result<(), GuardError> {
        let chosen = &settings.choices.in_containers;
        self.observed.in_containers.clone_from(chosen);
        self.notes.extend(chosen.iter().map(|it| {
            format!(
                "{} of {} becomes a volume, so a later image changes no file there",
                it.path.display(),
                it.service
            )
        }));
        self.decided =
            chosen.iter().map(|it| it.path.clone()).chain(payload.accepted.clone()).collect();
        if !self.is_new {
            return Ok(());
        }
        let report = self.containers.classify(&self.decided, &payload.accepted);
        self.local_in_containers = report.local;
        self.notes.extend(report.notes);
        undecided("outside its volumes, the project", outermost(report.undecided))
    }

    /// Hashes the programs that no package owns, so that only machines with the same files take over. They are those on
    /// the command line, the main process's script, and the code that it has mapped from its program's directory.
    fn observe_programs(&mut self, settings: &Settings, payload: &Payload) {
        if payload.project().is_some() || settings.shares_machine {
            return;
        }
        let is_unowned = |path: &PathBuf| {
            let is_data = path.starts_with(&settings.mount)
                || payload.own_paths().any(|it| path.starts_with(it))
                || belongs_to_the_machine(path);
            !is_data
                && !path.starts_with("/etc")
                && path.canonicalize().is_ok_and(|real| packages_of(&[real]).is_empty())
        };
        let named = Code::read(settings, payload).paths.into_keys();
        let mut paths: BTreeSet<_> = named.filter(|it| it.is_file() && is_unowned(it)).collect();
        // Behind a symbolic link, each release has paths of its own, so the paths of the running process are not
        // recorded.
        let has_links = paths.iter().any(|path| path.canonicalize().is_ok_and(|it| it != *path));
        match payload.units().map(|units| Process::from_pid(units.main_state().ok()?.pid)) {
            Some(Some(main)) if !has_links => {
                if is_interpreter(&main.program) {
                    paths.extend(main.script.filter(is_unowned));
                } else if let Some(top) = main.program.parent()
                    && is_unowned(&main.program)
                {
                    paths
                        .extend(mapped_code(main.pid).into_iter().filter(|it| it.starts_with(top)));
                }
            }
            // The service does not run here, so the programs that were recorded on its active machine are kept.
            Some(None) => {
                paths.extend(self.observed.programs.keys().filter(|it| it.is_file()).cloned());
            }
            Some(Some(_)) | None => {}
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

    /// Warns about the directories and databases that a command names in its arguments, but will not be able to write.
    fn note_arguments(&mut self, settings: &Settings, writable: &Writable) {
        if let Workload::Command(words) = &settings.workload {
            let named = words.iter().skip(1).filter_map(|word| path_in(word.as_encoded_bytes()));
            let closed = named
                .filter(|path| !writable.includes(path) && (path.is_dir() || is_database(path)));
            self.notes.extend(closed.map(|path| {
                format!(
                    "it can only read {}; if it writes there, give --replicate or --local",
                    path.display()
                )
            }));
        }
    }

    /// Finds the application's processes and containers, and completes `settings` with its user, its units and the
    /// paths to replicate. For an update, `last` is the observation in the current definition, if that has one.
    pub async fn begin(
        settings: &mut Settings,
        last: Option<&Observed>,
        is_new: bool,
    ) -> Result<Self, GuardError> {
        let mut observation = Self {
            observed: last.cloned().unwrap_or_default(),
            given: settings.choices.replicate.clone(),
            is_new,
            ..Self::default()
        };
        match &mut settings.workload {
            Workload::Command(_) if is_new && settings.user.is_none() => {
                settings.user = owner_of_data(settings)?;
            }
            Workload::Command(_) => {}
            Workload::Units { units, is_derived } => {
                units.all().try_for_each(|unit| unit.check(DropIn::Lasting))?;
                *units =
                    units.with_members().map_err(|error| units.main.failure(error.to_string()))?;
                observation.pids = units.processes();
                observation.processes =
                    observation.pids.iter().filter_map(|pid| Process::from_pid(*pid)).collect();
                // On a machine where the service does not run, the files that its packages have made would look like
                // data.
                if *is_derived && (is_new || !observation.pids.is_empty()) {
                    let proposed = evidence(units, &observation.processes)
                        .propose(&settings.choices, &settings.mount);
                    settings.choices.replicate.extend(proposed);
                }
            }
            Workload::Compose { invocation, .. } => {
                let docker = Docker::find().await?;
                docker.has_systemd_driver().await?;
                if is_new {
                    *invocation = ProjectContainers::invocation(&docker, invocation).await?;
                }
                let model = Model::read(invocation).await?;
                model.config.check_keys()?;
                choose_written_files(&model, &mut settings.choices);
                observation.started = ProjectContainers::find(&docker, &model.config.name).await?;
                observation.pids = observation.started.processes().concat();
                // An update skips stopped containers, which only have what an earlier run on this machine has left.
                if is_new || !(observation.pids.is_empty() || settings.choices.replicate.is_empty())
                {
                    observation.containers = ContainerLayers::read(&observation.started)?;
                }
                observation.containers.choose(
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
        let files = payload.places.iter().filter(|place| place.is_file);
        self.observed.files = files.filter_map(|place| place.original.clone()).collect();
        if let Some(units) = payload.units() {
            self.observe_units(units, settings, &payload.places);
        }
        self.observe_programs(settings, payload);
        let project = payload.project().and_then(|project| project.directories().last());
        let directories = payload.own_paths().filter_map(Path::parent).chain(project);
        self.observed.parents = Parents::observe(directories, &self.observed.parents);
        if project.is_some() {
            self.account_for_containers(settings, payload)?;
        } else {
            self.account_for_machine(settings, payload)?;
        }
        self.notes.extend(payload.confinement.gap());
        if let Some(note) = payload.confinement.note()
            && !settings.shares_machine
        {
            self.notes.push(note);
        }
        if let Some((project, (model, layout))) = payload.planned_project() {
            self.observed.needs = observe_needs(&project.docker, model, layout).await?;
            self.observe_services(model, &settings.name);
            self.observe_neighbours(project, model, layout).await?;
        }
        Ok(())
    }

    /// Records the users, settings files, ports and packages of systemd units, and the files that they write outside
    /// the places.
    fn observe_units(&mut self, units: &Units, settings: &Settings, places: &[Place]) {
        let evidence = evidence(units, &self.processes);
        let data: Vec<_> = places.iter().filter_map(|place| place.original.clone()).collect();
        let is_replicated = |path: &Path| {
            path.starts_with(&settings.mount) || data.iter().any(|it| path.starts_with(it))
        };
        let observed = &mut self.observed;
        let users = Accounts::users().names_of(evidence.uids.iter().copied());
        observed.users.extend(users.iter().cloned());
        observed
            .groups
            .extend(Accounts::groups().names_of(self.processes.iter().map(|process| process.gid)));
        let programs: BTreeSet<_> =
            self.processes.iter().map(|process| process.program.clone()).collect();
        observed.settings_roots.extend(evidence.settings_roots(&data));
        observed.settings_files = settings_files(
            &observed.settings_roots,
            &[&data[..], &settings.choices.local].concat(),
        );
        if self.pids.is_empty() {
            if observed.ports.is_empty() {
                self.notes.push("it is not running here, so its ports are unknown; app update on its active machine records them".into());
            }
        } else {
            let ports = listening_ports(&self.pids, &named_numbers(&self.pids, settings, observed));
            observed.needs = users.into_iter().map(Need::User).collect();
            observed.needs.extend(
                ports
                    .iter()
                    .filter(|port| port.ip.is_none_or(|ip| ip.is_loopback()))
                    .copied()
                    .map(Need::FreePort),
            );
            observed.ports = [(String::new(), ports)].into();
            let is_lasting = |unit: &&litefs_py_guard::systemd::Unit| {
                unit.is_active() && !unit.processes().is_empty()
            };
            observed.lasting = units.all().filter(is_lasting).map(|unit| unit.0.clone()).collect();
        }
        let files = units.all().filter_map(|unit| {
            Some(PathBuf::from(unit.show("FragmentPath").ok()?.get("FragmentPath")))
        });
        let main = units
            .main
            .show("MainPID")
            .ok()
            .and_then(|shown| Process::from_pid(shown.get("MainPID").parse().ok()?));
        let main = main.map(|process| process.program).filter(|it| !is_interpreter(it));
        observed.packages.extend(packages_of(
            &files.filter(|file| file.is_absolute()).chain(main.clone()).collect::<Vec<_>>(),
        ));
        // The path of a program that a package has may change with its version.
        let unpackaged =
            main.filter(|program| packages_of(std::slice::from_ref(program)).is_empty());
        observed.needs.extend(
            unpackaged
                .filter(|program| !is_replicated(program) && programs.contains(program))
                .map(Need::Path),
        );
        let written = self.processes.iter().flat_map(|process| &process.written);
        let stays = written.filter(|path| {
            path.is_file()
                && !is_replicated(path)
                && !path.starts_with("/dev")
                && !path.starts_with("/run")
        });
        self.local = stays
            .map(|path| match path.parent() {
                Some(parent) if belongs_to_the_machine(parent) && parent.iter().count() > 3 => {
                    parent.to_owned()
                }
                _ => path.clone(),
            })
            .collect();
        if !observed.settings_roots.is_empty() {
            let roots = list(observed.settings_roots.iter().map(|root| root.display()));
            self.notes.push(format!(
                "each machine needs the settings in {roots}; app list says where they differ"
            ));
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
                .filter(|one| one.is_unhealthy())
                .map(|one| one.service().to_owned())
                .collect();
        }
        let earlier = std::mem::take(&mut observed.hostnames);
        for (name, service) in &model.config.services {
            let container = self.started.container_of(name);
            if service.keeps_hostname() {
                let present = container.map(|one| one.config.hostname.clone());
                let made_up = || {
                    hex(&<sha2::Sha256 as sha2::Digest>::digest(format!("{application}/{name}"))
                        [..6])
                };
                observed.hostnames.insert(
                    name.clone(),
                    earlier.get(name).cloned().or(present).unwrap_or_else(made_up),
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
                let is_above =
                    place.original.as_ref().is_some_and(|path| path.starts_with(&mount.source));
                if is_mount_of_place(mount, place) {
                    self.notes.push(format!(
                        "the container {name} uses {}, and is restarted to see the live data",
                        place.label
                    ));
                } else if is_above
                    && !mount.propagation.contains("slave")
                    && !mount.propagation.contains("shared")
                {
                    let source = mount.source.display();
                    self.notes.push(format!("the container {name} sees the live data in {source} only if you bind that with rslave"));
                }
            }
            let is_shared =
                |network: &&String| model.config.named_networks().any(|(own, _)| own == *network);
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
        let holders = started.0.iter().filter(|it| !(is_running && it.has_succeeded()));
        holders.map(read).collect::<Result<_, _>>().map(Self)
    }

    /// Moves the paths of `--replicate` that mean directories inside containers to `choices.in_containers`. `known` are
    /// those of the previous definition.
    pub fn choose(&self, model: &Model, choices: &mut Choices, known: &BTreeSet<ContainerPath>) {
        let is_bound = |path: &Path| {
            model
                .config
                .mounts()
                .filter_map(|(_, it)| it.bind_source())
                .any(|it| it.starts_with(path))
        };
        for path in std::mem::take(&mut choices.replicate) {
            let is_below =
                |file: &ChangedFile| file.path.parent().is_some_and(|it| it.starts_with(&path));
            let holders = self.0.iter().filter(|holder| holder.files.iter().any(is_below));
            let earlier = known.iter().filter(|it| it.path == path).map(|it| it.service.as_str());
            let services: BTreeSet<_> =
                holders.map(|holder| holder.container.service()).chain(earlier).collect();
            if services.is_empty() || is_bound(&path) || path.parent().is_none() {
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

    /// The container that has a chosen directory, with how much it has added there.
    pub fn holder_of(&self, chosen: &ContainerPath) -> Option<(&Container, TreeSize)> {
        let ContainerFiles { container, files, .. } =
            self.0.iter().find(|holder| holder.container.serves(&chosen.service))?;
        let below = || files.iter().filter(|file| file.path.starts_with(&chosen.path));
        Some((
            container,
            TreeSize {
                files: below().count() as u64,
                bytes: below().map(ChangedFile::bytes).sum(),
            },
        ))
    }

    /// Sorts the files. `decided` are the paths in the containers that are replicated or local, and `local` are the
    /// latter.
    pub fn classify(&self, decided: &[PathBuf], local: &[PathBuf]) -> LayerReport {
        let mut report = LayerReport::default();
        for ContainerFiles { container, layer, files } in &self.0 {
            let service = container.service();
            // A new container recreates the files that the last start has written, and the settings that the first
            // start has made. Any other file may be data.
            let is_of_start = |file: &&ChangedFile| {
                layer.is_of_last_start(file, None)
                    || (file.path.starts_with("/etc") && layer.is_of_first_start(file))
            };
            let (of_start, data): (Vec<_>, Vec<_>) =
                files.iter().filter(|file| file.matters(decided)).partition(is_of_start);
            report.undecided.extend(directories_of(data.into_iter()));
            let stays = files.iter().filter_map(|file| {
                let chosen =
                    local.iter().find(|it| file.path.starts_with(it)).map(PathBuf::as_path);
                let is_listed = |path: &&Path| {
                    !path.ends_with("__pycache__") && !decided.iter().any(|it| path.starts_with(it))
                };
                chosen.or_else(|| file.disposable_path().filter(is_listed))
            });
            report.local.extend(stays.map(|path| format!("{} of {service}", path.display())));
            if !of_start.is_empty() {
                let directories = directories_of(of_start.into_iter());
                report.notes.push(format!(
                    "{service} has written to {} as it started, and its next container has to do that again",
                    list(directories.iter().map(|it| it.display()))
                ));
            }
        }
        report
    }
}
